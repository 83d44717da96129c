"""A run that a release left within a round ends in that release's model."""

from pathlib import Path

import pytest
from safetensors.torch import load_file

from murmur import load_shared

from ..fixtures.interrupted_run import SITES, finish, stored_file
from ..scripts import largest_difference

pytestmark = pytest.mark.slow


def distance_to_stored_model(release: str, model: Path) -> float:
    return largest_difference(load_file(model), load_file(stored_file(release, "final.safetensors")))


def read_rates(site_files: Path) -> list[float]:
    return [*map(float, (site_files / "rates.txt").read_text().split())]


def test_upgraded_agents_finish_the_run_with_their_kept_updates(tmp_path: Path):
    final = finish("0.5.0", tmp_path)

    assert distance_to_stored_model("0.5.0", final) < 0.2  # its last rounds have today's passes
    assert load_shared(final)["scaler"].mean_ == pytest.approx([49.5])
    trained_epochs = {name: (tmp_path / "files" / name / "epochs.txt").read_text().split() for name in SITES}
    assert trained_epochs == {"a": ["4"], "b": ["4"], "c": ["3", "4"]}


def test_upgraded_trainers_continue_their_schedule_within_an_epoch(tmp_path: Path):
    final = finish("0.6.0", tmp_path)

    assert distance_to_stored_model("0.6.0", final) < 0.01
    for name, rounds_left in {"a": 1, "b": 1, "c": 2}.items():
        _discarded, *rates = read_rates(tmp_path / "files" / name)
        assert rates[0] == pytest.approx(0.05 * rounds_left / 6, abs=0.004)
        assert rates[-1] < 0.005
        assert 23 * rounds_left <= len(rates) <= 30 * rounds_left  # a third of 4,100 rows in batches of 50 is 27


def test_a_script_with_two_changed_lines_continues_without_a_new_approval(tmp_path: Path):
    final = finish("0.7.0", tmp_path)

    assert distance_to_stored_model("0.7.0", final) < 1e-4
    for name, rounds_left in {"a": 10, "b": 10, "c": 11}.items():  # a and b have kept their updates
        rates = read_rates(tmp_path / "files" / name)
        assert len(rates) == pytest.approx(41 * rounds_left, rel=0.08)  # a quarter of 8,200 rows in batches of 50
        assert rates[-1] < 1e-4

"""A run that a release left within a round ends in that release's model."""

from pathlib import Path

import pytest
from safetensors.torch import load_file

from murmur import load_shared

from ..fixtures.interrupted_run import finish, stored_file
from ..scripts import largest_difference

pytestmark = pytest.mark.slow


def distance_to_stored_model(release: str, model: Path) -> float:
    return largest_difference(load_file(model), load_file(stored_file(release, "final.safetensors")))


def read_rates(site_files: Path) -> list[float]:
    return [*map(float, (site_files / "rates.txt").read_text().split())]


@pytest.mark.release
def test_a_stopped_run_of_0_5_0_continues_with_the_command_in_its_reason(tmp_path: Path):
    final = finish("0.5.0", tmp_path, is_cloned=True)

    assert load_shared(final)["scaler"].mean_ == pytest.approx([49.5])
    assert distance_to_stored_model("0.5.0", final) < 2  # the clone trains all epochs again


@pytest.mark.release
def test_a_stopped_trainer_of_0_6_0_continues_with_the_command_in_its_reason(tmp_path: Path):
    final = finish("0.6.0", tmp_path, is_cloned=True)

    assert distance_to_stored_model("0.6.0", final) < 0.05


def test_a_script_with_two_changed_lines_continues_without_a_new_approval(tmp_path: Path):
    final = finish("0.7.0", tmp_path)

    assert distance_to_stored_model("0.7.0", final) < 2e-4  # that release has stretched the rates in steps
    for name in "abc":  # each reads the second epoch from its start
        rates = read_rates(tmp_path / "files" / name)
        assert len(rates) == pytest.approx(41 * 12, rel=0.08)  # a quarter of 8,200 rows in batches of 50
        assert rates[-1] < 1e-4

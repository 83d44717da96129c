"""Simulated tasks and scripts get one value of `murmur.shared`, and the model's file has it."""

from pathlib import Path

import pytest
import torch

import murmur
from murmur.commands.model.export import compress
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.privacy import Dp
from murmur.protocol.site_files import EACH_OPTION, find_paths
from murmur.simulation import CentralTest
from tests.command import murmur as command
from tests.scripts import WHOLE_JOB, write, write_patients


class Ages:
    criterion = torch.nn.MSELoss()

    def __init__(self, age: float = 40) -> None:
        self.ages = age + torch.arange(-10.0, 11)[:, None]

    def model(self):
        return torch.nn.Linear(1, 1)

    def data(self, split: str):
        mean = murmur.shared(self.ages.mean())
        self.used = float(mean)
        return torch.utils.data.TensorDataset((self.ages - mean) / 10, self.ages / 100)


class TooEarly(Ages):
    def __init__(self) -> None:
        self.classes = murmur.shared(["a"])


def mean_of(history) -> float:
    return float(murmur.load_shared(history.model)["mean"])


@pytest.mark.parametrize(
    "settings", [{}, {"secure": True}, {"strategy": {"name": "scaffold"}}, {"strategy": {"name": "ditto"}}]
)
def test_tasks_use_the_pooled_value_and_versions_keep_it(settings: dict):
    tasks = [Ages(age) for age in (30, 40, 80)]
    assert mean_of(murmur.simulate(tasks, rounds=2, **settings)) == 50
    assert [task.used for task in tasks] == [50] * 3


def test_divided_data_has_the_value_of_the_whole():
    assert mean_of(murmur.simulate(Ages, clients=7, rounds=1)) == 40


def test_a_run_from_a_version_keeps_its_values():
    first = murmur.simulate([Ages(30), Ages(50)], rounds=1)
    later = Ages(90)
    assert mean_of(murmur.simulate([later], rounds=1, init=first.model)) == later.used == 40


def test_a_central_test_baselines_and_a_smaller_file_have_the_runs_values(tmp_path: Path):
    central = Ages(90)
    tasks = [Ages(30), Ages(50)]
    history = murmur.simulate(tasks, rounds=1, test=CentralTest(task=central), baselines=True)
    assert [task.used for task in (central, *tasks)] == [40] * 3
    compress(history.model, tmp_path / "small", bf16=True)
    assert murmur.load_shared(tmp_path / "small") == {"mean": 40}


def private_run(*, public_sample: bool):
    return murmur.simulate(
        [Ages(age) for age in (30, 40, 80)],
        rounds=1,
        strategy={"weighting": "uniform"},
        dp=Dp(mode="central", clip_norm=1, noise_multiplier=1, public_sample=public_sample),
    )


def test_differential_privacy_uses_no_sums(caplog):
    murmur.simulate([Ages(age) for age in (30, 40, 80)], rounds=1)

    assert mean_of(private_run(public_sample=True)) == 30
    assert "get mean from the data of client-0, because the privacy budget" in caplog.text


def test_differential_privacy_takes_values_only_from_a_public_sample():
    with pytest.raises(OperatorError, match=r"dp\.public_sample = true"):
        private_run(public_sample=False)


def test_a_call_before_the_run_is_refused():
    with pytest.raises(OperatorError, match=r"in __init__\(\): move that to data"):
        murmur.simulate([TooEarly()], rounds=1)


@pytest.mark.matrix(at_most=1)
@pytest.mark.slow
@pytest.mark.parametrize("words", [("sites/*",), ("sites/*/patients.csv", "--", "{}")])
def test_each_site_of_a_script_gets_its_own_files(words: tuple[str, ...], tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_patients(tmp_path / "sites")
    done = command("simulate", write(tmp_path, WHOLE_JOB), "--no-store", "--out", "model", "--each", *words)
    assert done.code == 0 and "warning" not in done.err, done.err
    assert "Computed from all sites' sums: classes, scaler." in done.err

    values = murmur.load_shared("model")
    assert (values["classes"], values["scaler"].mean_) == (["middle", "old", "young"], pytest.approx([49.5]))


@pytest.mark.release
def test_a_script_in_a_package_shares_values_and_gets_a_warning_if_it_ignores_the_sites_folders(
    tmp_path: Path, monkeypatch, caplog
):
    monkeypatch.chdir(tmp_path)
    write_patients(tmp_path / "sites")
    (tmp_path / "src").mkdir()
    script = write(tmp_path / "src", "import src.job")
    fixed_path = WHOLE_JOB.replace('"patients.csv"', 'Path(__file__).parents[1] / "sites/a/patients.csv"')
    for source, mean in ((WHOLE_JOB, 49.5), (fixed_path, 39.5)):
        write(tmp_path / "src", source, "job.py")
        history = murmur.simulate(script, options={EACH_OPTION: find_paths(["sites/*"])}, rounds=1)
        assert murmur.load_shared(history.model)["scaler"].mean_ == pytest.approx([mean])
        assert ("may train on the same files" in caplog.text) == (source is fixed_path)

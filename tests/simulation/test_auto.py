"""`auto` equals a plain loop, and reaches the optimum of the pooled data."""

from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import murmur
from murmur import simulate
from murmur.simulation.worlds.settings import World
from tests.auto import ROUNDS, SIZES, TRAIN, Line, plain_auto
from tests.scripts import largest_difference

SETTINGS = {"strategy": {"name": "auto"}, "train": TRAIN, "rounds": ROUNDS}


def sites(task: type[Line] = Line) -> dict[str, Line]:
    return {f"site-{site}": task(site) for site in range(len(SIZES))}


@pytest.mark.parametrize(
    "way", [{}, {"secure": True}, pytest.param({"backend": "processes", "workers": 2}, marks=pytest.mark.slow)]
)
def test_a_task_equals_a_plain_loop_and_its_versions_are_ordinary_models(way: dict, caplog):
    history = simulate(sites(), **SETTINGS, **way)
    assert largest_difference(history.state_dict(), plain_auto()) < 1e-5
    assert b"control/" not in history.model.read_bytes()
    (warning,) = caplog.messages
    assert warning.startswith("auto has only 3 rounds")


def test_an_interrupted_run_continues(tmp_path: Path):
    def interrupt(_) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        simulate(sites(), store=tmp_path, on_round=interrupt, **SETTINGS)
    resumed = simulate(sites(), store=tmp_path, resume=murmur.interrupted_history().run, **SETTINGS)
    assert largest_difference(resumed.state_dict(), plain_auto()) < 1e-5


class Mean(Line):
    """Its bias estimates the mean target, which is 0."""

    def data(self, split: str):
        examples = super().data(split)
        examples.tensors[0].zero_()
        return examples


@pytest.mark.parametrize(("world", "tolerance"), [(None, 0.15), (World(dropout=0.15), 0.3)])
def test_a_large_site_does_not_count_twice(world: World | None, tolerance: float):
    """Counting twice gives -0.6. Sites that drop out move the result by 0.1 on average, and by up to 0.27."""
    settings = {"train": {"batch_size": 8, "lr": 0.02}, "rounds": 16, "world": world}
    assert simulate(sites(Mean), strategy={"name": "fedavg"}, **settings).state_dict()["bias"] < -0.4
    assert abs(simulate(sites(Mean), **settings).state_dict()["bias"]) < tolerance


class Normalized(Line):
    def model(self) -> nn.Module:
        return nn.BatchNorm1d(1)


def test_counts_are_those_of_one_pass_so_that_they_show_no_sites_size():
    history = simulate(sites(Normalized), **SETTINGS)
    fedavg = simulate(
        sites(Normalized), **SETTINGS | {"strategy": {"name": "fedavg"}, "rounds": 2}
    )  # auto freezes in round 3
    assert [round.trained for round in history.rounds] == [sum(SIZES)] * ROUNDS
    assert torch.equal(history.state_dict()["num_batches_tracked"], fedavg.state_dict()["num_batches_tracked"])


class Rows(Line):
    """It writes the rows that it trains to a file."""

    def data(self, split: str):
        rows = torch.arange((400.0, 2500.0, 4000.0)[self.site])[:, None]
        return TensorDataset(torch.zeros_like(rows), rows) if split == "train" else None

    def criterion(self, output: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
        with Path(f"rows-{self.site}").open("a") as file:
            print(*rows.int().flatten().tolist(), file=file)
        return (output - self.site).square().mean()


def test_a_tasks_epoch_is_divided_into_as_many_large_rounds_as_its_data_allows(tmp_path: Path, monkeypatch):
    def end_round(finished) -> None:
        for site in range(3):
            Path(f"rows-{site}").rename(f"rows-{site}-{finished.n}")

    monkeypatch.chdir(tmp_path)
    settings = {"strategy": {"name": "auto"}, "train": {"total_epochs": 1, "batch_size": 100}, "backend": "sequential"}
    history = simulate(sites(Rows), **settings, on_round=end_round, store="store")
    assert len(history.rounds) == history.recipe.rounds == 5
    for site, size in enumerate((400, 2500, 4000)):
        rounds = [[*map(int, Path(f"rows-{site}-{n}").read_text().split())] for n in range(1, 6)]
        later_rounds = rounds[1:]  # checks of the task precede the first
        assert all(len(set(rows)) >= min(size, 1000) for rows in later_rounds)
        assert {row for rows in rounds for row in rows} == {*range(size)}
        assert 5000 < sum(map(len, later_rounds)) < 6900 - 400


class Overfits(Line):
    """Its test data has the targets that the model reaches halfway through its training."""

    def data(self, split: str):
        return TensorDataset(torch.zeros(8, 1), torch.full((8, 1), 1.0 if split == "train" else 0.3))


@pytest.mark.release
def test_a_model_that_gets_worse_names_the_best_version_and_early_stopping_ends_there(caplog):
    settings = {"strategy": {"name": "auto"}, "train": {"batch_size": 8, "lr": 0.03}, "rounds": 6}
    simulate(sites(Overfits), **settings)
    assert "clearly worse than version 2: its loss" in caplog.text

    caplog.clear()
    recipe = murmur.Recipe(name="run", task="task", stop={"metric": "loss", "patience": 1}, secure={"on": False})
    assert "at version 2" in simulate(sites(Overfits), recipe=recipe, **settings).ended
    assert "clearly worse" not in caplog.text


class Scheduled(Line):
    """It has a schedule for the 10 steps of its own epoch, and writes the rate of each step to a file."""

    def data(self, split: str):
        return TensorDataset(torch.zeros(40, 1), torch.zeros(40, 1)) if split == "train" else None

    def optimizer(self, model: nn.Module):
        def write_rate(optimizer, *_) -> None:
            with Path(f"rates-{self.site}").open("a") as file:
                print(optimizer.param_groups[0]["lr"], file=file)

        optimizer = torch.optim.Adam(model.parameters(), 1.0)
        optimizer.register_step_post_hook(write_rate)
        return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 10)


def test_a_tasks_schedule_by_steps_spans_all_rounds_of_its_epoch(tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    simulate(sites(Scheduled), strategy={"name": "auto"}, train={"total_epochs": 1, "batch_size": 4})
    rates = [*map(float, Path("rates-1").read_text().split())]
    assert rates[-20::9] == pytest.approx([0.7, 0.4, 0.1])

"""Comparisons of algorithms over seeds, in Python and as a command."""

import csv
import json
import time
from argparse import Namespace
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.parse import parse_qsl, urlsplit

import numpy as np
import pytest
import torch

from murmur import Algorithm, Ask, Server, Tensors, compare, fedadam, simulate
from murmur.coordinator.service.service import Service
from murmur.coordinator.store import Store
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.views import RunView
from murmur.simulation import AlgorithmComparison, Federation, from_arrays
from murmur.simulation.partitioning import iid
from murmur.simulation.search.experiment_folder import claim_folder, read_record
from murmur.simulation.search.trial_store import TrialStore
from murmur.web.pages.tagged_runs import compare_tagged

from ...command import murmur
from . import blobs

pytestmark = pytest.mark.slow
SETTINGS: dict[str, Any] = {"rounds": 3, "cohort": 2, "train": {"lr": 0.5}, "backend": "sequential"}
COMMAND = ("compare", f"{blobs.__file__}:federation", "--clients", "4", "--rounds", "2", "--backend", "sequential")


class Unchanged(Algorithm):
    """FedAvg, but not the engine's."""


class Broken(Algorithm):
    def step(self, server: Server, mean: Tensors) -> None:
        raise KeyError("momentum")


def quick(algorithms: Any, federation: Any = blobs.federation, **changes: Any) -> AlgorithmComparison:
    defaults: dict[str, Any] = {"seeds": 2, "test": blobs.test, "progress": False}
    return compare(federation, algorithms, **defaults | SETTINGS | changes)


def histories(comparison: AlgorithmComparison, name: str) -> list[Any]:
    return [result.history for result in comparison.results if result.params["algorithm"] == name]


def stored_runs(data: Path) -> list[RunView]:
    with closing(Store(f"sqlite:///{data / 'murmur.db'}", clock=time.time)) as store:
        return store.runs.all()


@pytest.fixture(scope="module")
def comparison() -> AlgorithmComparison:
    return quick(["fedavg", Unchanged(), "scaffold"])


@pytest.mark.release
def test_a_seed_decides_partition_cohorts_and_first_model_for_all_algorithms(comparison: AlgorithmComparison) -> None:
    def draws(history: Any) -> tuple[Any, ...]:
        """The cohorts, their numbers of examples, and the test of the first model."""
        rounds = history["rounds"]
        return [r["cohort"] for r in rounds], [r["trained"] for r in rounds], history["tests"]["0"]

    fedavg, unchanged, scaffold = ([*map(draws, histories(comparison, name))] for name in comparison.algorithms)
    assert fedavg == unchanged == scaffold
    assert all(first != second for first, second in zip(*fedavg, strict=True))
    difference = comparison.by("loss").algorithms["Unchanged"].difference
    assert difference and difference.interval == pytest.approx((0, 0), abs=1e-5)
    assert "data varies with the seed" in repr(comparison)


@pytest.mark.release
def test_the_figures_are_those_of_a_plain_loop(comparison: AlgorithmComparison) -> None:
    inputs, targets = torch.tensor(blobs.test[0]).float(), torch.tensor(blobs.test[1])
    losses: list[float] = []
    worst_losses: list[float] = []
    for seed in range(2):
        torch.manual_seed(seed)
        history = simulate(blobs.federation(seed=seed), seed=seed, by_client=True, **SETTINGS)
        model = torch.nn.Linear(3, 3)
        model.load_state_dict(history.state_dict())
        losses.append(torch.nn.functional.cross_entropy(model(inputs), targets).item())
        worst_losses.append(max(metrics["loss"] for metrics in history.by_client.values()))

    fedavg = comparison.by("loss").algorithms["fedavg"]
    assert fedavg.value and fedavg.value.mean == pytest.approx(np.mean(losses))
    assert fedavg.worst_tenth and fedavg.worst_tenth.mean == pytest.approx(np.mean(worst_losses))
    first_round = histories(comparison, "fedavg")[0]["rounds"][0]
    round_bytes = first_round["sent_bytes"] + first_round["received_bytes"]
    assert [point.bytes for point in comparison.runs[0].curve] == [n * round_bytes for n in range(4)]


@pytest.mark.release
def test_a_fixed_partition_and_an_algorithms_own_cohorts_are_pointed_out() -> None:
    comparison = quick(["fedavg", "power_of_choice:candidates=4,chosen=1"], options={"seed": 7}, test=None)
    assert [list(summary.curve) for summary in comparison.algorithms.values()] == [[0, 1, 2, 3]] * 2
    assert "same for all seeds" in repr(comparison) and "trained with other cohorts" in repr(comparison)


def test_a_federation_that_changes_by_itself_is_refused() -> None:
    def unseeded() -> Federation:
        return blobs.federation(shift=np.random.default_rng().normal())

    with pytest.raises(OperatorError, match=r"other data each time.* parameter `seed`"):
        quick(["fedavg"], unseeded)


@pytest.mark.release
def test_failures_are_shown_and_the_others_run(tmp_path: Path) -> None:
    comparison = quick({"=broken": Broken(), "diverging": blobs.Diverging(), "fedavg": "fedavg"}, seeds=1)
    assert [run.algorithm for run in comparison.failures] == ["=broken", "diverging"]
    assert "KeyError: &#39;momentum&#39;" in comparison._repr_html_() and comparison.algorithms["fedavg"].value
    comparison.save(tmp_path)
    first_row, *_ = csv.DictReader((tmp_path / "table.csv").read_text().splitlines())
    assert (first_row["algorithm"], first_row["finished"], first_row["final"]) == ("'=broken", "0", "")


@pytest.mark.release
@pytest.mark.parametrize("last_commit", [2, 5], ids=["first run", "second run"])
def test_an_interrupted_comparison_continues_within_its_run(
    last_commit: int, comparison: AlgorithmComparison, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commits: list[int] = []
    commit = TrialStore.commit

    def commit_and_interrupt_once(self: TrialStore, round: Any, progress: Any) -> None:
        commit(self, round, progress)
        commits.append(round.n)
        if len(commits) == last_commit:
            raise KeyboardInterrupt

    monkeypatch.setattr(TrialStore, "commit", commit_and_interrupt_once)
    with pytest.raises(KeyboardInterrupt):
        quick(["fedavg", "scaffold"], seeds=1, folder=tmp_path)
    reasons = {run.reason for run in stored_runs(tmp_path / "murmur-data")}
    assert "interrupted (Ctrl-C): repeat the comparison to continue" in reasons
    continued = quick(["fedavg", "scaffold"], folder=tmp_path)  # with one more seed

    assert commits == [1, 2, 3] * 4
    assert "first=fedavg" in continued.dashboard_path
    assert [run.state for run in stored_runs(tmp_path / "murmur-data")] == ["finished"] * 4
    assert continued.by("loss").algorithms["scaffold"] == comparison.by("loss").algorithms["scaffold"]


@pytest.mark.release
@pytest.mark.parametrize("test", [blobs.test, None], ids=["central test", "cohorts"])
def test_the_dashboard_has_the_same_table(test: Any, tmp_path: Path) -> None:
    comparison = quick(["fedavg", "scaffold"], store=tmp_path, test=test, metric="loss")
    reached_by_all = max(run.curve[-1].value for run in comparison.runs) + 1e-9
    comparison = comparison.by("loss", target=reached_by_all)
    query = dict(parse_qsl(urlsplit(comparison.dashboard_path).query))
    with closing(Store(f"sqlite:///{tmp_path / 'murmur.db'}", clock=time.time)) as store:
        console = Service(store, Mock(), Mock(), Mock(), invitation_s=60)
        page = compare_tagged(console, **query, best=False)

    for shown, exported in zip(page.section.records, comparison.section.records, strict=True):
        assert exported["bytes_to_target"] and exported["worst_tenth"]
        assert shown == pytest.approx({**exported, "metric": query["metric"]})


@pytest.mark.release
def test_a_folder_refuses_other_settings_and_data(tmp_path: Path) -> None:
    def shifted(seed: int) -> Federation:
        return blobs.federation(seed=seed, shift=1.0)

    first = quick(["fedavg"], seeds=[1], folder=tmp_path)
    refusals: list[tuple[dict[str, Any], str]] = [
        ({"train": {"lr": 0.1}}, "train.lr was 0.5 and is 0.1"),
        ({"clients": 3}, "the clients changed"),
        ({"federation": shifted, "seeds": [2]}, "the data changed"),
        ({"test": (blobs.X[:40], blobs.Y[:40])}, "the test data changed"),
    ]
    for changes, message in refusals:
        with pytest.raises(OperatorError, match=f"{message}.*use another folder"):
            quick(["fedavg"], folder=tmp_path, **changes)
    with claim_folder(tmp_path, read_record(tmp_path)), pytest.raises(OperatorError, match="another comparison"):
        quick(["fedavg"], folder=tmp_path)

    by_loss = quick(["fedavg"], seeds=[1], folder=tmp_path, metric="loss", target=1.0)
    assert by_loss.runs[0].run == first.runs[0].run


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"seeds": 0}, "give their number"),
        ({"seeds": [1, 1]}, "different whole numbers"),
        ({"metric": "dice"}, "no metric 'dice'"),
        ({"test": (blobs.X, blobs.Y[:3])}, "160 inputs and 3 targets"),
        ({"train": {"optimizer": "Adam"}}, "SGD"),
    ],
)
def test_mistakes_are_refused_before_the_first_run(changes: dict[str, Any], message: str, tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match=message):
        quick(["fedavg", "scaffold"], folder=tmp_path / "results", **changes)
    assert not (tmp_path / "results").exists()


@pytest.mark.release
def test_the_command_prints_the_table_and_fails_if_a_run_does(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    test = ("--test-task", f"{blobs.__file__}:test", "--target", "0.1", "--seeds", "1")
    done = murmur(*COMMAND, "fedavg", f"{blobs.__file__}:Diverging", *test)
    assert done.code == 1 and "Rounds to 0.1" in done.out and "seed 0, has no result" in done.out
    assert "/runs/compare?tag=compare-" in done.out and "fedavg &" in Path("murmur-compare/table.tex").read_text()

    again = murmur(*COMMAND, "fedavg", *test)
    assert again.code == 0 and "1 of 1 runs were already finished" in again.err


@pytest.mark.release
def test_processes_give_the_same_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    command = (*COMMAND, "fedavg", "fedavg:train.lr=0.5", "--seeds", "1", "--metric", "loss", "--json")
    here, in_processes = (json.loads(murmur(*command, "--jobs", jobs, "--dir", jobs).out) for jobs in "12")
    assert here["algorithms"] == in_processes["algorithms"] and here["algorithms"][1]["difference"]


ARGUMENTS = Namespace(lr=0.5)


class ReadsArguments(Algorithm):
    def ask(self, server: Server) -> Ask:
        return Ask(train={"lr": ARGUMENTS.lr})


@pytest.mark.release
def test_an_algorithm_is_run_again_if_the_arguments_that_it_reads_have_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def final_loss(folder: Path | None) -> float:
        return quick([ReadsArguments()], seeds=1, metric="loss", folder=folder).runs[0].curve[-1].value

    before = final_loss(tmp_path)
    monkeypatch.setattr(ARGUMENTS, "lr", 0.001)
    assert final_loss(tmp_path) == final_loss(None) != before
    assert len({run.description for run in stored_runs(tmp_path / "murmur-data")}) == 2  # the dashboard's groups


@pytest.mark.release
def test_a_run_whose_round_fails_in_a_world_has_no_result() -> None:
    recipe = parse_recipe({"name": "t", "task": "t", "secure": {"on": False}, "cohort": {"min": 4, "attempts": 1}})
    comparison = quick(["fedavg"], recipe=recipe, cohort=4, world={"dropout": 0.9})
    assert len(comparison.failures) == 2
    assert comparison.algorithms["fedavg"].value is None


@pytest.mark.release
def test_a_central_test_warns_that_it_does_not_measure_personal_models(caplog: pytest.LogCaptureFixture) -> None:
    warning = "ditto gives each client a model of its own, but the central test measures only the shared one"
    assert quick(["fedavg", "ditto"], seeds=1).section.warnings.count(f"{warning}.") == 1
    assert warning in caplog.text
    assert f"{warning}." not in quick(["ditto"], seeds=1, test=None).section.warnings


def test_a_guessed_direction_is_shown_and_never_decides_a_target() -> None:
    def missed(output: torch.Tensor, target: torch.Tensor) -> dict[str, Any]:
        return {"missed": ((output.argmax(1) != target).sum(), len(target))}

    def federation() -> Federation:
        return from_arrays(blobs.X, blobs.Y, torch.nn.Linear(3, 3), by=iid(len(blobs.Y), 2), metrics=missed)

    with pytest.raises(OperatorError, match='name it "missed:max" or "missed:min"'):
        quick(["fedavg"], federation, metric="missed", target=0.1)
    guessed = quick(["fedavg"], federation, seeds=1, metric="missed")
    assert "A higher missed is assumed to be better" in str(guessed)
    with pytest.raises(OperatorError, match="should rise or fall"):
        str(guessed.by("missed", best=True))

    stated = guessed.by("missed:min", best=True)
    assert "is assumed" not in str(stated)
    assert stated.to_json()["runs"][0]["best"] == min(point.value for point in stated.runs[0].curve)


@pytest.mark.release
def test_classes_in_a_column_are_tested_like_those_in_a_vector() -> None:
    inputs, classes = blobs.test
    in_column = quick(["fedavg"], seeds=1, test=(inputs, classes[:, None].astype(np.int32)))
    assert in_column.runs[0].curve == quick(["fedavg"], seeds=1).runs[0].curve


@pytest.mark.release
def test_the_table_says_what_each_algorithm_was() -> None:
    comparison = quick(["fedavg", fedadam(0.1), "fedadam:train.lr=0.05"], seeds=1, rounds=1)
    assert list(comparison.algorithms)[:2] == ["fedavg", "fedavg:server=Adam"]
    assert "fedadam:train.lr=0.05 has lr = 0.01" in repr(comparison)


@pytest.mark.release
def test_epochs_of_one_algorithm_are_not_ignored_for_shared_steps() -> None:
    with pytest.raises(OperatorError, match=r"also give this algorithm train\.steps=0"):
        quick(["fedavg:train.epochs=1"], train={"steps": 30})
    [history] = histories(quick({"one": "fedavg:train.epochs=1,train.steps=0"}, train={"steps": 30}, seeds=1), "one")
    assert not parse_recipe(history["recipe"]).train.steps


@pytest.mark.release
def test_a_central_test_takes_classes_as_floats_like_the_clients(comparison: AlgorithmComparison) -> None:
    inputs, classes = blobs.test
    as_floats = quick(["fedavg"], test=(inputs, classes.astype(float)))
    assert as_floats.algorithms["fedavg"].value == comparison.algorithms["fedavg"].value


def test_a_target_that_nobody_measures_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    without_test_data = from_arrays(blobs.X, blobs.Y, torch.nn.Linear(3, 3), by=iid(len(blobs.X), 3))
    stop = {"metric": "accuracy", "target": 0.1}
    settings = {"name": "t", "task": "t", "rounds": 2, "metrics": ["accuracy"], "secure": {"on": False}, "stop": stop}
    simulate(without_test_data, parse_recipe(settings), backend="sequential")
    assert "no client has measured accuracy" in caplog.text

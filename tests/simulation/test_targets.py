"""Runs that end at a target value, and rounds that only measure."""

from pathlib import Path
from typing import Any

import pytest
from stored_runs import Cut, recipe, stored_as

import tasks
from murmur import Algorithm, Ask, Server
from murmur.algorithms.power_of_choice import PowerOfChoice
from murmur.protocol.errors import OperatorError
from murmur.simulation import CentralTest, Round, simulate
from murmur.simulation.run_store import RunStore
from tests.command import murmur

pytestmark = pytest.mark.slow

TESTED = tasks.Line(0, 6)


class MeasuresFirst(Algorithm):
    """Odd rounds only measure. Like an algorithm of an earlier release, it does not say so."""

    def ask(self, server: Server) -> Ask:
        return Ask(measure=server.round % 2 == 1)


class Declared(MeasuresFirst):
    measuring_rounds = 1


@pytest.mark.release
def test_a_central_test_ends_the_run_with_the_first_version_at_its_target() -> None:
    whole = simulate(tasks.lines(), recipe(), test=CentralTest(task=TESTED))
    target = whole.tests[2]["loss"]
    stopped = simulate(tasks.lines(), recipe(), test=CentralTest(task=TESTED, target=target))
    assert stopped.tests == {n: whole.tests[n] for n in range(3)}
    assert stopped.ended.startswith("loss reached its target of ") and stopped.ended.endswith("at version 2")


@pytest.mark.parametrize(("metric", "rounds"), [("loss", 1), ("loss:max", 4)])
def test_the_recipes_target_follows_the_metrics_direction(metric: str, rounds: int) -> None:
    assert len(simulate(tasks.lines(), recipe(stop={"metric": metric, "target": 1000})).rounds) == rounds


def test_a_target_needs_a_metric_that_is_measured_and_has_a_direction() -> None:
    with pytest.raises(OperatorError, match="is not measured: add it to metrics"):
        recipe(stop={"metric": "auc", "target": 0.9})
    with pytest.raises(OperatorError, match='name it "ece:max" or "ece:min"'):
        recipe(metrics=["ece"], stop={"metric": "ece", "target": 0})
    with pytest.raises(OperatorError, match='name it "ece:max" or "ece:min"'):
        simulate(tasks.lines(), recipe(), test=CentralTest(task=TESTED, metric="ece", target=0))
    with pytest.raises(OperatorError, match="the test measures no 'ece' to wait for"):
        simulate(tasks.lines(), recipe(), test=CentralTest(task=TESTED, metric="ece:min", target=0))
    assert recipe(metrics=["ece"], stop={"metric": "ece:min", "target": 0}).model_dump()["stop"]["target"] == 0


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(("algorithm", "rounds"), [(Declared(), 4), (MeasuresFirst(), 8)])
def test_tests_and_curves_count_training_rounds(algorithm: Algorithm, rounds: int) -> None:
    test = CentralTest(task=TESTED, every=2)
    history = simulate(tasks.lines(), recipe(rounds=rounds), algorithm=algorithm, test=test)
    assert (len(history.rounds), history.training_rounds[-1]) == (8, 4)
    assert list(history.tests) == [0, 4, 8]
    assert [n for n, _ in history.curves()["test loss"]] == [0, 2, 4]
    assert [n for n, _ in history.curves()["loss"]] == [0, 1, 2, 3, 4]


def test_patience_counts_training_rounds() -> None:
    worsening = recipe(rounds=9, stop={"metric": "loss:max", "patience": 2})
    history = simulate(tasks.lines(), worsening, algorithm=Declared())
    assert history.training_rounds[-1] == 2 and history.ended.startswith("no better loss in 2 rounds")


def test_rounds_that_only_measure_spend_no_privacy() -> None:
    private = recipe(rounds=2, dp={"mode": "central"}, cohort={"size": 4}, strategy={"weighting": "uniform"})
    assert len(simulate(tasks.lines(), private, algorithm=Declared()).ledger) == 2


@pytest.mark.release
@pytest.mark.parametrize(("began_with", "trained"), [(1, 4), (0, 2)])
def test_a_stored_run_keeps_its_number_of_rounds(
    began_with: int, trained: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cut(_: Round) -> None:
        raise Cut

    store = RunStore(tmp_path)
    with monkeypatch.context() as patch, pytest.raises(Cut):
        patch.setattr(PowerOfChoice, "measuring_rounds", began_with)
        simulate(tasks.lines(), recipe(), algorithm=PowerOfChoice(), store=store, on_round=cut)
    store.close()

    history = simulate(tasks.lines(), rounds=4, store=tmp_path, resume=store.id)
    assert history.training_rounds[-1] == stored_as(tmp_path, store.id).run.round == trained


@pytest.mark.release
def test_the_command_ends_at_a_target() -> None:
    command: list[Any] = ["simulate", f"{tasks.__file__}:federation", "--clients", 4, "--no-store"]
    assert "use --set stop.target=VALUE" in " ".join(murmur(*command, "--test-target", 1000).err.split())
    assert "at version 0" in murmur(*command, "--set", "stop.target=1000").out
    assert "at version 0" in murmur(*command, "--test-target", 1000, "--test-clients", 1).out
    measuring = murmur(*command, "--rounds", 1, "--set", "strategy.name=power_of_choice")
    assert "1 training round and 1 that only measured" in measuring.out


class EndsAfterOne(Algorithm):
    def ask(self, server: Server) -> Ask | None:
        return Ask() if server.round == 1 else None


@pytest.mark.parametrize("how", [{"recipe": recipe(stop={"target": 1000})}, {"algorithm": EndsAfterOne()}])
def test_the_final_version_is_tested_if_a_run_ends_between_two_tests(how: dict[str, Any]) -> None:
    history = simulate(tasks.lines(), **{"recipe": recipe()} | how, test=CentralTest(task=TESTED, every=3))
    assert list(history.tests) == [0, 1]

"""Simulations stored as runs in a coordinator's database, and resuming interrupted ones."""

from contextlib import closing
from pathlib import Path
from random import SystemRandom
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from stored_runs import Headed, cut_in, recipe, stored_as

import tasks
from murmur.aggregation.strategies import fedavgm, flower, scaffold
from murmur.coordinator.blobs import FolderBlobs
from murmur.coordinator.store.simulations import Simulations
from murmur.protocol.errors import Conflict, NotFound, OperatorError, StorageDenied, Unavailable
from murmur.simulation import Round, simulate
from murmur.simulation.run_store import RunStore

pytestmark = pytest.mark.release

CASES: dict[str, tuple[type[tasks.Line], dict[str, Any], dict[str, Any]]] = {
    "the server's momentum": (tasks.Line, {}, {"strategy": fedavgm()}),
    "integers and a bound on the weights": (tasks.Normed, {}, {"secure": "ideal"}),
    "ideal sums in groups": (
        tasks.Line,
        {"secure": {"on": True, "groups": 3}, "strategy": {"combine": "median"}, "cohort": {"min": 9, "size": 9}},
        {"secure": "ideal"},
    ),
    "what clients keep": (Headed, {}, {}),
    "control variates": (tasks.Line, {"cohort": {"size": 3}}, {"strategy": scaffold()}),
    "derived control variates": (tasks.Line, {"cohort": {"size": 3}}, {"strategy": scaffold(), "secure": "ideal"}),
    "auto with one sum": (tasks.Line, {}, {"strategy": {"name": "auto"}}),
}


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("case", CASES)
def test_an_interrupted_run_ends_with_the_model_of_an_uninterrupted_one(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kind, values, given = CASES[case]
    clients, settled = tasks.lines(kind, 9 if "groups" in case else 4), recipe(**values)
    whole = simulate(clients, settled, store=tmp_path / "whole", **given)
    run = cut_in(3, tmp_path / "data", monkeypatch, clients, settled, **given)
    told: list[Round] = []
    again = simulate(clients, store=tmp_path / "data", resume=run, on_round=told.append)
    assert [r.n for r in told] == [3, 4]  # the first two are not trained again
    assert again.model.read_bytes() == whole.model.read_bytes()
    assert again.versions == whole.versions
    assert [(r.cohort, r.train_loss) for r in again.rounds] == [(r.cohort, r.train_loss) for r in whole.rounds]
    assert not (tmp_path / "data" / "simulations" / run).exists()


def test_a_run_resumes_only_once_its_data_is_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = cut_in(3, tmp_path, monkeypatch, tasks.lines(), recipe())
    other_rows = tasks.lines() | {"site-2": lambda: tasks.Line(seed=9, rows=8)}
    with pytest.raises(OperatorError, match=r"the data has changed since .*: restore it, or start a new run"):
        simulate(other_rows, store=tmp_path, resume=run)
    assert len(simulate(tasks.lines(), store=tmp_path, resume=run).rounds) == 4


def test_a_run_with_unseeded_augmentation_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Noisy(tasks.Line):
        def data(self, split: str) -> Any:
            inputs, target = super().data(split).tensors
            return torch.utils.data.TensorDataset(inputs + SystemRandom().random(), target)

    run = cut_in(3, tmp_path, monkeypatch, tasks.lines(Noisy), recipe())
    assert len(simulate(tasks.lines(Noisy), store=tmp_path, resume=run).rounds) == 4


def test_ledgers_continue_after_resuming(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Noise is always new, so only the spent privacy is compared, not the model."""
    terms = {"noise_multiplier": 2.0, "clip_norm": 1.0, "delta": 1e-3}
    uniform = {"weighting": "uniform", "max_weight": 1}
    for dp in ({"mode": "central", "adaptive": True, "bit_noise": 5.0, **terms}, {"mode": "local", **terms}):
        settled = recipe(dp=dp, strategy=uniform, cohort={"size": 3})
        run = cut_in(3, tmp_path, monkeypatch, tasks.lines(clients=3), settled)
        again = simulate(tasks.lines(clients=3), store=tmp_path, resume=run)
        whole = simulate(tasks.lines(clients=3), settled)
        assert again.ledger == whole.ledger and len(again.ledger) == (4 if dp["mode"] == "central" else 0)
        assert again.spent == whole.spent and (dp["mode"] == "central" or len(again.spent["site-0"]) == 4)
        privacy = stored_as(tmp_path, run).run.privacy
        assert (privacy.spent if privacy else 0) == len(whole.ledger)
        bounds = [r.clip_norm for r in again.rounds]
        assert len(set(bounds)) == (4 if dp["mode"] == "central" else 1)  # adaptive


def test_a_simulation_is_a_run_with_its_rounds_versions_and_metrics(tmp_path: Path) -> None:
    settled = recipe(cohort={"size": 3})
    history = simulate(tasks.lines(), settled, store=tmp_path, secure="ideal", backend="sequential")
    found = stored_as(tmp_path, history.run)
    assert found.run.state == "finished" and (found.run.round, found.run.version) == (4, 4)
    assert found.run.simulation is not None
    assert found.run.simulation.model_dump() == {"clients": 4, "backend": "sequential", "secure": "ideal"}
    assert [r.kind for r in found.rounds] == ["train"] * 4 + ["evaluate"]
    assert [tuple(a.client for a in r.assignments) for r in found.rounds[:4]] == [r.cohort for r in history.rounds]
    values = {(m.version, m.name): m.value for m in found.metrics}
    for n, metrics in enumerate(history.versions):
        assert {name: values[n, name] for name in metrics} == metrics
    assert [values[r.n, "train_loss"] for r in history.rounds] == pytest.approx([r.train_loss for r in history.rounds])
    assert found.rounds[0].assignments[0].state == "counted"


@pytest.mark.parametrize(("versions", "kept"), [("newest", [0, 4]), ("all", [0, 1, 2, 3, 4])])
def test_the_first_and_the_newest_version_are_kept_or_all(tmp_path: Path, versions: Any, kept: list[int]) -> None:
    stored = RunStore(tmp_path, versions=versions)
    simulate(tasks.lines(), recipe(), strategy=fedavgm(), store=stored)
    made = stored._store.runs.versions(stored.id)  # pyright: ignore[reportPrivateUsage]
    blobs = stored._blobs  # pyright: ignore[reportPrivateUsage]
    assert [v.n for v in made[::-1] if blobs.has(v.sha256)] == kept
    stored.close()


def test_an_interrupted_run_shows_its_cause_and_an_impossible_one_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = cut_in(2, tmp_path, monkeypatch, tasks.lines(), recipe())
    held = stored_as(tmp_path, run).run
    assert held.state == "paused"
    assert held.reason == f"interrupted (Cut): continue with murmur simulate --resume {run}"
    stored = RunStore(tmp_path)
    with pytest.raises(OperatorError, match="NaN or infinity"):
        simulate(tasks.lines(), recipe(train={"lr": 1000.0, "epochs": 100}), store=stored)
    assert "NaN or infinity" in stored_as(tmp_path, stored.id).run.reason
    stored.close()
    with pytest.raises(Conflict, match="is failed and cannot be resumed"):
        simulate(tasks.lines(), store=tmp_path, resume=stored.id)


def test_a_folder_whose_database_is_elsewhere_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setenv("MURMUR_DATABASE", f"sqlite:///{tmp_path}/elsewhere.db")
        RunStore(tmp_path / "data").close()
    with pytest.raises(OperatorError, match="don't belong together: the database is new"):
        RunStore(tmp_path / "data")
    assert not (tmp_path / "data" / "murmur.db").exists()


@pytest.mark.parametrize("fault", ["database error", "denied", "not mounted"])
def test_a_passing_fault_at_a_resume_keeps_the_clients_state(
    fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = cut_in(2, tmp_path, monkeypatch, tasks.lines(Headed), recipe())
    state_files = sorted((tmp_path / "simulations" / run).glob("*/*"))
    assert state_files

    with closing(RunStore(tmp_path)) as stored, monkeypatch.context() as patch:
        if fault == "database error":
            patch.setattr(Simulations, "resume", Mock(side_effect=Unavailable("the database is unavailable")))
        elif fault == "denied":
            patch.setattr(FolderBlobs, "path", Mock(side_effect=StorageDenied("no permission")))
        else:
            (tmp_path / "blobs").rename(tmp_path / "volume")
        with pytest.raises((Unavailable, StorageDenied, NotFound)):
            simulate(tasks.lines(Headed), store=stored, resume=run)
    if fault == "not mounted":
        (tmp_path / "volume").rename(tmp_path / "blobs")

    assert any(path.exists() for path in state_files)
    assert len(simulate(tasks.lines(Headed), store=tmp_path, resume=run).rounds) == 4


def test_a_simulation_deletes_nothing_from_a_replaced_store(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path / "blobs")
    simulate(tasks.lines(), recipe(), store=tmp_path, on_round=lambda _: blobs.set_id("another", replace=True))
    assert len(blobs.stored()) == 5


def test_settings_that_cannot_work_leave_no_run_and_no_folder(tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match="no backend"):
        simulate(tasks.lines(), recipe(), store=tmp_path, backend="quantum")  # pyright: ignore[reportArgumentType]
    assert list((tmp_path / "simulations").iterdir()) == []


def test_a_run_is_gone_on_with_by_one_process_with_its_own_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = cut_in(2, tmp_path, monkeypatch, tasks.lines(), recipe())
    with pytest.raises(OperatorError, match="is a run of 4 clients, the federation has 5"):
        simulate(tasks.lines(clients=5), store=tmp_path, resume=run)
    with pytest.raises(NotFound, match="no simulated run"):
        simulate(tasks.lines(), store=tmp_path, resume="lines-0")
    with pytest.raises(OperatorError, match="resume needs store"):
        simulate(tasks.lines(), resume=run)

    def second(_: Round) -> None:
        with pytest.raises(Conflict, match="is being simulated by another process"):
            simulate(tasks.lines(), store=tmp_path, resume=run)

    assert len(simulate(tasks.lines(), store=tmp_path, resume=run, on_round=second).rounds) == 4


def test_a_run_that_an_admin_stops_ends_after_the_round(tmp_path: Path) -> None:
    stored = RunStore(tmp_path)

    def stop(done: Round) -> None:
        if done.n == 2:
            stored._store.runs.stop(stored.id, by="admin")  # pyright: ignore[reportPrivateUsage]

    with pytest.raises(Conflict, match="has ended in the meantime: stopped by admin"):
        simulate(tasks.lines(), recipe(), store=stored, on_round=stop)
    found = stored_as(tmp_path, stored.id).run
    assert (found.state, found.version) == ("stopped", 2)
    stored.close()


def test_a_resumed_run_needs_the_strategy_that_was_passed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The class may have been edited since, so the earlier one must not run."""
    from flwr.serverapp.strategy import FedYogi

    class Mine(FedYogi):
        def __init__(self) -> None:
            super().__init__(eta=0.1)

    clients, settled = tasks.lines(), recipe()
    whole = simulate(clients, settled, strategy=flower(Mine))
    run = cut_in(2, tmp_path, monkeypatch, clients, settled, strategy=flower(Mine))
    with pytest.raises(OperatorError, match=r"no Flower strategy 'mine' is installed .* pass the strategy again"):
        simulate(clients, store=tmp_path, resume=run)
    again = simulate(clients, store=tmp_path, resume=run, strategy=flower(Mine))
    assert all(torch.equal(t, whole.state_dict()[name]) for name, t in again.state_dict().items())

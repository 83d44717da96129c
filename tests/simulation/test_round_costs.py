"""What a history says about the cost of its rounds, and about each client."""

from pathlib import Path
from typing import Any

import pytest
from stored_runs import Cut, recipe

import tasks
from murmur.algorithms.power_of_choice import PowerOfChoice
from murmur.engine.task.masked_upload import MaskedUpload
from murmur.privacy.terms import context_of
from murmur.simulation import History, Round, masking, simulate
from murmur.simulation.measuring import measure_version
from murmur.simulation.run_store import RunStore


class Untested(tasks.Line):
    def data(self, split: str) -> Any:
        return super().data(split) if split == "train" else None


def work_of(history: History) -> list[tuple[bool, int, int]]:
    return [(round.trains, round.sent_bytes, round.received_bytes) for round in history.rounds]


@pytest.mark.parametrize(
    "settings",
    [
        {"train": {"wire": "bf16"}, "strategy": {"name": "fedavg"}},
        pytest.param({"secure": {"on": True}, "strategy": {"name": "scaffold"}}, marks=pytest.mark.slow),
    ],
)
def test_bytes_are_those_of_the_files(
    settings: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes: list[int] = []
    unlink = Path.unlink

    def record_and_unlink(path: Path, missing_ok: bool = False) -> None:
        if path.parent.name.startswith("sum-"):
            sizes.append(path.stat().st_size)
        unlink(path, missing_ok)

    def record_agents_file(session: Any, assignment: Any, layout: Any, *others: Any) -> Any:
        """A masked simulation writes no upload, so measure what an agent would."""
        no_masks = masking._NoMasks(context_of(assignment, layout, assignment.secure))
        sizes.append(sum(map(len, MaskedUpload(no_masks, assignment, layout, *others).file_pieces())))
        return MaskedUpload(session, assignment, layout, *others)

    monkeypatch.setattr(Path, "unlink", record_and_unlink)
    monkeypatch.setattr(masking, "MaskedUpload", record_agents_file)
    history = simulate(tasks.lines(clients=3), recipe(rounds=2, **settings), secure=None, backend="sequential")
    assert [round.sent_bytes for round in history.rounds] == [sum(sizes[:3]), sum(sizes[3:6])]
    assert {round.received_bytes for round in history.rounds} == {3 * history.model.stat().st_size}


def test_rounds_that_only_measure_are_not_training_rounds() -> None:
    history = simulate(tasks.lines(), recipe(rounds=2), algorithm=PowerOfChoice(candidates=3, chosen=2))
    size = history.model.stat().st_size
    assert work_of(history) == [
        (False, 0, 4 * size),
        (True, 2 * size, 2 * size),
        (False, 0, 3 * size),
        (True, 2 * size, 2 * size),
    ]
    assert history.training_rounds == (0, 0, 1, 1, 2)
    assert history.to_json()["training_rounds"] == [0, 0, 1, 1, 2]


@pytest.mark.release
@pytest.mark.parametrize("earlier_release", [False, True])
@pytest.mark.parametrize(
    "given",
    [{"algorithm": PowerOfChoice(candidates=3, chosen=2)}, {"secure": "ideal"}, {"world": {"dropout": 0.2}}],
    ids=["measuring", "masks", "world"],
)
def test_a_resumed_run_knows_the_work_of_its_earlier_rounds(
    given: dict[str, Any], earlier_release: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cut(round: Round) -> None:
        if round.n == 3:
            raise Cut

    settings = recipe(strategy={})
    store = RunStore(tmp_path)
    with monkeypatch.context() as patch, pytest.raises(Cut):
        if earlier_release:
            patch.setattr("murmur.simulation.run_store.WORK", ())
        simulate(tasks.lines(), settings, store=store, on_round=cut, **given)
    store.close()

    resumed = simulate(tasks.lines(), settings, store=tmp_path, resume=store.id, **given)
    whole = simulate(tasks.lines(), settings, **given)
    assert work_of(resumed) == work_of(whole)
    if whole.world:
        assert sum(round.sent_bytes for round in whole.rounds) == whole.world.bytes[1]


@pytest.mark.parametrize(
    "given",
    [
        {},
        pytest.param({"secure": "ideal"}, marks=pytest.mark.slow),
        pytest.param({"backend": "processes", "workers": 1}, marks=pytest.mark.slow),
    ],
)
def test_every_client_with_test_data_has_its_own_metrics(given: dict[str, Any]) -> None:
    tested = {f"site-{k}": tasks.Line(k, 6) for k in range(4)}
    history = simulate(tested | {"untested": Untested(4, 6)}, rounds=1, cohort=3, by_client=True, **given)
    expected = {client: pytest.approx(measure_version(task, history.model)) for client, task in tested.items()}
    assert history.by_client == expected
    assert history.to_json()["by_client"] == expected

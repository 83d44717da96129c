"""A site keeps the files that a run can still use, and frees the others."""

from types import SimpleNamespace

import numpy as np
import pytest

from murmur.clients.agent import ended_runs
from murmur.clients.agent.agent_state import AgentState
from murmur.clients.agent.ended_runs import EndedRuns
from murmur.clients.agent.jobs import make_job
from murmur.clients.agent.work_folders import WorkStore
from murmur.clients.offers.run_folders import create_run_folder
from murmur.engine.task import local_state
from murmur.protocol.errors import MurmurError, NotFound, Unavailable, from_problem
from murmur.protocol.messages import Assignment, Kind, OpenRound
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout, TensorSpec, write_file

from ..conftest import Party

FIELDS = parse_recipe({"name": "t", "task": "digits"}).assignment_fields
FINISHED = OpenRound(is_finished=True, state_round=5)  # the final evaluation
DELETED = from_problem(NotFound("no run", deleted=True).problem())


@pytest.fixture
def site(party: Party, monkeypatch: pytest.MonkeyPatch) -> AgentState:
    monkeypatch.setattr(ended_runs, "FIRST_ASK_S", 0.0)
    return party.site("alpha")


def train(site: AgentState, run: str, tensor: str = "kept/moment") -> Assignment:
    """Leave the states of four rounds and a model, and return an assignment with that model."""
    for round in range(1, 5):
        state = site.settings.workdir / "state"
        write_file(state, {tensor: np.zeros(1, np.float32)}, Layout((TensorSpec(tensor, "F32", (1,)),)))
        site.local_state.adopt(run, round, state)

    place = {"id": f"{run}.4", "fence": 1, "run": run, "round": 4, "attempt": 1}
    assignment = Assignment(**place, kind=Kind.TRAIN, model=run * 64, model_bytes=1, secure=None, **FIELDS)
    site.record.add_assignment(assignment)
    site.models.path(assignment).touch()
    return assignment


def hear(site: AgentState, answers: dict[str, OpenRound | MurmurError]) -> list[str]:
    """Let a new agent ask once, and return the runs that it has asked about."""
    asked: list[str] = []

    def open_round(run: str) -> OpenRound:
        asked.append(run)
        if isinstance(answers[run], MurmurError):
            raise answers[run]
        return answers[run]

    EndedRuns(site).free_disk(SimpleNamespace(open_round=open_round), busy_runs=())
    return asked


def stored_rounds(site: AgentState, run: str) -> list[int]:
    return sorted(int(path.name.split(".")[1]) for path in site.settings.workdir.glob(f"own/{run}.*.safetensors"))


@pytest.mark.parametrize(
    ("answer", "rounds", "has_model"),
    [
        (OpenRound(round=4, attempt=1, state_round=3), [1, 2, 3, 4], True),
        (OpenRound(round=5, attempt=1, state_round=4), [1, 2, 3, 4], True),  # a restore must give the same sums
        (OpenRound(round=2, attempt=1, state_round=1), [1, 2, 3, 4], True),  # a restored coordinator
        (OpenRound(state_round=3), [3, 4], False),
        (OpenRound(is_finished=True, state_round=3), [3, 4], False),  # the last update has not counted
        (FINISHED, [4], False),
        (NotFound("a coordinator with an older database"), [1, 2, 3, 4], True),
        (Unavailable("an outage"), [1, 2, 3, 4], True),
        (DELETED, [], False),
    ],
)
def test_states_and_models_stay_while_their_run_can_use_them(
    site: AgentState, answer: OpenRound | MurmurError, rounds: list[int], has_model: bool
) -> None:
    assignment = train(site, "a")
    other = train(site, "b")
    hear(site, {"a": answer, "b": OpenRound(round=5, attempt=1)})

    assert stored_rounds(site, "a") == rounds
    assert site.models.path(assignment).exists() == has_model
    assert stored_rounds(site, "b") == [1, 2, 3, 4] and site.models.path(other).exists()


@pytest.mark.parametrize("tensor", ["local/head", "state/of_an_algorithm", "control/of_scaffold"])
def test_states_that_nothing_replaces_stay_until_the_run_is_deleted(site: AgentState, tensor: str) -> None:
    train(site, "a", tensor=tensor)
    hear(site, {"a": FINISHED})
    assert stored_rounds(site, "a") == [1, 2, 3, 4]

    hear(site, {"a": DELETED})
    assert stored_rounds(site, "a") == []
    assert hear(site, {}) == []


def test_an_older_state_stays_while_an_evaluation_reads_it(site: AgentState) -> None:
    train(site, "a")
    with site.local_state.holding(site.local_state.before("a", 3)):
        hear(site, {"a": FINISHED})
        site.local_state.give_up_spare_states(1 << 40)
    assert stored_rounds(site, "a") == [2, 4]


def test_the_states_before_a_jobs_own_only_go_for_lack_of_space(site: AgentState) -> None:
    assignment = train(site, "a").model_copy(update={"round": 5, "state_round": 4})
    work = WorkStore(site.settings.workdir, resume=True).create(assignment, "digest")
    assert make_job(assignment, site, work, site.models.path(assignment)).own.name == "a.4.safetensors"
    assert stored_rounds(site, "a") == [1, 2, 3, 4]
    site.local_state.give_up_spare_states(1 << 40)
    assert stored_rounds(site, "a") == [4]


@pytest.mark.parametrize(("tensor", "rounds"), [("kept/moments", [3, 4]), ("local/head", [1, 2, 3, 4])])
def test_only_an_optimizers_large_states_go_during_their_run(site, monkeypatch, tensor: str, rounds: list[int]) -> None:
    monkeypatch.setattr(local_state, "LARGE_STATE_BYTES", 1)
    train(site, "a", tensor=tensor)
    assert stored_rounds(site, "a") == rounds


def test_a_training_without_its_state_has_other_noise(site: AgentState) -> None:
    assignment = train(site, "a").model_copy(update={"round": 5, "state_round": 4})
    work = WorkStore(site.settings.workdir, resume=True).create(assignment, "digest")
    first, again = (make_job(assignment, site, work, site.models.path(assignment)) for _ in range(2))

    site.local_state.forget("a", [4])
    without_state = make_job(assignment, site, work, site.models.path(assignment))
    assert first.secret == again.secret != without_state.secret


def test_the_states_of_a_deleted_run_count_as_lost_from_its_first_round(site: AgentState) -> None:
    train(site, "a")
    site.local_state.forget("a", [1, 2])  # as for a large model
    hear(site, {"a": DELETED})
    assert site.local_state.lost_before("a", 2)


def test_a_freed_state_counts_as_lost_after_a_restore(site: AgentState) -> None:
    train(site, "a")
    hear(site, {"a": FINISHED})
    assert site.local_state.lost_before("a", 3)
    assert site.local_state.lost_before("a", 5) is None


def test_the_files_of_an_offered_script_stay_until_its_run_is_deleted(site: AgentState) -> None:
    checkpoint = create_run_folder(site.settings, "a") / "final.pt"
    checkpoint.touch()
    hear(site, {"a": FINISHED})
    assert checkpoint.exists()
    hear(site, {"a": DELETED})
    assert not checkpoint.parent.exists()

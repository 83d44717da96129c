"""A worker on a machine of a Ray cluster. It shares no files with the simulation, and keeps none between requests."""

import shutil
import socket
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

from murmur.engine.compute.devices import default_device
from murmur.engine.task.check_result import CheckResult
from murmur.engine.task.local_state import LocalState
from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import Assignment
from murmur.protocol.recipe import Recipe
from murmur.protocol.tensors import read_layout

from ..blame import blame_client
from ..federation import Federation
from ..workdir import memory_disk
from .base import CohortJob
from .jobs import make_job
from .kept_attributes import why_not_movable
from .workers import Message, WorkerTrainer, error_message

ActorSetup = tuple[Federation, str, str]  # federation, recipe as JSON, and the simulation's folder


@dataclass(frozen=True, kw_only=True, slots=True)
class Request:
    """The work of some clients in one round.

    Attributes:
        states: The file with the local state of each client that has one.
        together: Whether to train the clients in one computation.
        moved: Those of the clients that were with a lost actor, and have not been checked since.
        training: The newest assignment that trains, with which they are checked.
        controls: The file of `CohortJob.controls`.
    """

    assignment: Assignment
    clients: list[str]
    states: dict[str, bytes]
    together: bool
    moved: list[str]
    training: Assignment | None
    controls: bytes | None = None


@dataclass(frozen=True, kw_only=True, slots=True)
class Reply:
    """The outcome of a request.

    Attributes:
        value: What the actor's method describes.
        states: The file of each client that has a new local state.
        error: An exception instead, as `error_message` writes it.
        findings: What the actor's checks have found so far.
    """

    value: Any = None
    states: dict[str, bytes] = field(default_factory=dict[str, bytes])
    error: Message | None = None
    findings: tuple[CheckResult, ...] = ()


class Actor:
    """Trains the clients of a request. `version` and `training_version` are the files of its two assignments."""

    def __init__(self, setup: ActorSetup) -> None:
        self._federation, recipe_json, folder = setup
        self._recipe = Recipe.model_validate_json(recipe_json)
        # If possible, work inside the simulation's folder, so that the files of a killed process are deleted with it.
        parent = folder if Path(folder).is_dir() else memory_disk()
        self._home = Path(mkdtemp(prefix="murmur-ray-", dir=parent))
        self._version_path = self._home / "version.safetensors"
        self._local_state = LocalState(self._home / "clients")
        self._trainer: WorkerTrainer | None = None
        self._delete_home = weakref.finalize(self, shutil.rmtree, self._home, ignore_errors=True)

    def ready(self) -> None:
        """Do nothing. The call returns once this actor runs."""

    def uses_gpu(self) -> bool:
        return default_device().type == "cuda"

    def clean_up(self) -> None:
        """Delete this actor's folder."""
        self._delete_home()

    def part(self, request: Request, version: bytes, training_version: bytes | None) -> Reply:
        """Train the clients, and reply with their `PartialSum`."""

        def sum_clients(trainer: WorkerTrainer, work: CohortJob) -> Any:
            return trainer.part(work, together=request.together)

        return self._answer(sum_clients, request, version, training_version)

    def each(self, request: Request, version: bytes, training_version: bytes | None) -> Reply:
        """Train one client, and reply with its `Result` and the bytes of its update, or None if it has none."""

        def run_client(trainer: WorkerTrainer, work: CohortJob) -> Any:
            ((_, result),) = trainer.each(work)
            update = result.update.read_bytes() if result.update is not None else None
            return replace(result, update=None), update

        return self._answer(run_client, request, version, training_version)

    def _answer(
        self,
        action: Callable[[WorkerTrainer, CohortJob], Any],
        request: Request,
        version: bytes,
        training_version: bytes | None,
    ) -> Reply:
        """Write the request's files, and reply with the result of `action`, or with its exception."""
        round_number = request.assignment.round
        try:
            self._version_path.write_bytes(version)
            if self._trainer is None:
                layout = read_layout(self._version_path)
                self._trainer = WorkerTrainer(
                    self._federation, self._recipe, layout, self._home, local_state=self._local_state
                )

            for client, state in request.states.items():
                store_state(self._local_state, client, round_number - 1, state, self._home)
            if request.training is not None and training_version is not None:
                self._check_moved_clients(request, request.training, training_version)

            work = CohortJob(assignment=request.assignment, cohort=request.clients, version=self._version_path)
            if request.controls:
                controls = self._home / "controls.safetensors"
                controls.write_bytes(request.controls)
                work = replace(work, controls=controls)
            value = action(self._trainer, work)
            return Reply(value=value, states=self._read_new_states(request), findings=tuple(self._trainer.findings))
        except Exception as error:
            error.add_note(f"on the Ray worker's machine {socket.gethostname()}")
            return Reply(error=error_message(error))
        finally:
            for client in request.clients:
                self._local_state.forget(client, [round_number - 1, round_number])

    def _read_new_states(self, request: Request) -> dict[str, bytes]:
        round_number = request.assignment.round
        states: dict[str, bytes] = {}
        for client in request.clients:
            self._local_state.forget(client, [round_number - 1])  # the state that came with the request
            if path := self._local_state.before(client, round_number + 1):
                states[client] = path.read_bytes()
        return states

    def _check_moved_clients(self, request: Request, training: Assignment, version: bytes) -> None:
        """Raise OperatorError if a client from a lost actor keeps state in memory, which it has therefore lost."""
        with TemporaryDirectory(dir=self._home) as folder:
            work = CohortJob(assignment=training, cohort=request.moved, version=Path(folder, "version.safetensors"))
            work.version.write_bytes(version)
            for client in request.moved:
                state_file = self._local_state.before(client, request.assignment.round)
                job = make_job(client, work, Path(folder, "update.safetensors"), self._federation.algorithm, state_file)
                with blame_client(client, request.assignment):
                    reason = why_not_movable(self._federation.task(client), job)
                if reason:
                    raise OperatorError(
                        f"Ray lost the worker of {client}, and with it state that the client keeps in memory: "
                        f"{reason}. The run stops, because its model would differ. To survive such a loss, keep that "
                        "state in a buffer of the model, and name it in the task's `local`"
                    )


def store_state(local_state: LocalState, client: str, round_number: int, state: bytes, folder: Path) -> None:
    """Store these bytes as the client's state after this round. They are first written to a file in `folder`."""
    path = folder / "received-state.safetensors"
    path.write_bytes(state)
    local_state.adopt(client, round_number, path)

"""Simulated sites, each of which has a session and runs its jobs with the same code as an agent.

Without `take_turns`, this is the reference with which every faster way is compared: see `trial`.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from murmur.engine.checks.checklist import claims_known_of, loss_checks_of
from murmur.engine.compute.snapshot import Snapshot, mutable_parts
from murmur.engine.compute.undo import Memory, untraced
from murmur.engine.loss.state import loss_parts
from murmur.engine.model.side_effects import kept_parts
from murmur.engine.model.tensor_roles import local_of
from murmur.engine.parallel.whole_model import WholeModel
from murmur.engine.session import Session
from murmur.engine.task.job import Job, Result
from murmur.engine.task.kind import kind_of
from murmur.engine.task.local_state import LocalState
from murmur.engine.task.task import Task, task_imports
from murmur.engine.training.loop import run_job

from ..blame import blame_client
from ..federation import Federation
from .base import CohortJob
from .common import Common
from .jobs import make_job
from .script_threads import Stop, in_parallel


@dataclass(kw_only=True)
class _Site:
    session: Session
    shares_model: bool = False
    loss_memory: Memory = field(default_factory=lambda: Memory(keeps_constants=True))
    model_memory: Memory = field(default_factory=lambda: Memory(keeps_constants=False))


class Sites:
    """Runs the jobs of a federation's clients, one after the other. Those of one script share the cores."""

    def __init__(
        self,
        federation: Federation,
        folder: Path,
        *,
        common: Common,
        take_turns: bool = False,
        local_state: LocalState | None = None,
        on_client: Callable[[int], None] = lambda _: None,
    ) -> None:
        """Start without sessions. A client gets one for its first job.

        Args:
            folder: Where an update is stored until it has been read.
            common: The clients' data.
            take_turns: Save memory and time with many clients. They share one model if their models seem to be equal,
                and otherwise build theirs again for each job, unless it has stored something. Only the first client's
                task is checked before training.
            local_state: Where clients keep their state between jobs; by default in `folder`/clients.
            on_client: Called before each client, with its index in the cohort.
        """
        self._federation = federation
        self._update_path = folder / "update.safetensors"
        self._take_turns = take_turns
        self._local_state = local_state or LocalState(folder / "clients")
        self._on_client = on_client
        self._sites: dict[str, _Site] = {}
        self._common = common
        self._spare = Session(findings=federation.findings)  # also has a shared model between two jobs

    def each(self, work: CohortJob) -> Iterator[tuple[str, Result]]:
        """Run the cohort's jobs, and yield each client's result. The next job overwrites the file of its update."""
        room = self._federation.room
        for index, client in enumerate(work.cohort):
            workers = min(room.workers(), len(work.cohort) - index) if self._federation.shared_start else 1
            if workers > 1:
                with task_imports(self._federation.task(client)):
                    rest = {place: work.cohort[place] for place in range(index, len(work.cohort))}
                    run = partial(self._run_client, work)
                    yield from in_parallel(run, rest, workers, self._update_path, work.assignment.model_bytes)
                return
            yield client, self._run_client(work, index, self._update_path)

    def _run_client(self, work: CohortJob, index: int, update: Path, stop: Stop | None = None) -> Result:
        self._on_client(index)
        client = work.cohort[index]
        state_file = self._local_state.before(client, work.assignment.round)
        job = make_job(client, work, update, self._federation.algorithm, state_file)
        with blame_client(client, work.assignment):
            result = self._run(self._federation.task(client), job, stop)

        if job.own_after.exists():
            self._local_state.adopt(client, work.assignment.round, job.own_after)
        if self._federation.let_rest(client, has_trained=job.kind == "train"):
            self._sites.pop(client).session.release_model()
            self._common.forget(client)
        return result

    def close(self) -> None:
        with suppress(RuntimeError):  # an error may have left the GPU unusable, and must not be hidden
            for session in (self._spare, *(site.session for site in self._sites.values())):
                session.release_model()
        self._sites.clear()

    def _run(self, task: Task, job: Job, stop: Stop | None) -> Result:
        if job.client not in self._sites:
            self._sites[job.client] = self._create_site(job.client, task)
        site = self._sites[job.client]

        with self._visiting(site, task, job) if kind_of(task).has_module else nullcontext():
            return run_job(task, job, session=site.session, stop=stop)

    def _create_site(self, client: str, task: Task) -> _Site:
        # The parts that stay at a site may have other shapes at each one.
        is_like_others = self._take_turns and not local_of(task)
        session = self._spare.for_another_site(checked_alike=is_like_others)
        session.adopt(self._common.loaded(client, task, session.ranks.device))

        # These checks take several passes over a few examples, and any share's examples serve equally well.
        is_another_share = self._federation.is_divided and self._federation.same_model and bool(self._sites)
        if is_another_share and not is_like_others and not local_of(task):
            first_site = next(iter(self._sites.values()))
            session.checked = loss_checks_of(first_site.session.checked)

        session.checked.done |= claims_known_of(task)  # on a CPU, these checks can take as long as a short run
        return _Site(session=session, shares_model=is_like_others and self._federation.same_model)

    @contextmanager
    def _visiting(self, site: _Site, task: Task, job: Job) -> Generator[None]:
        """Give a site its model and the state of its earlier jobs, and put both away afterwards."""
        session = site.session
        if site.shares_model and not session.checked.traits.reads_weights:
            session.take_model(self._spare)

        with task_imports(task):
            session.open(task, job)
            session.loaded.read_splits()
        model = session.model
        assert isinstance(model, WholeModel), "a simulated site has one process"

        with site.loss_memory.recalled(loss_parts(task)):
            model.move_to_device()
            # Another task may return the same module, and must find its local parts as `model()` made them.
            with untraced(Snapshot(model.local.values())), site.model_memory.recalled(kept_parts(model.module)):
                yield

            if site.shares_model and not session.checked.traits.reads_weights:
                self._spare.take_model(session)
            elif self._take_turns and not site.model_memory and not _holds_weights(task, model):
                session.release_model()
            else:
                model.release()  # only one site's model is on the GPU at a time


def _holds_weights(task: Task, model: WholeModel) -> bool:
    """Return whether the task refers to the model's parameters, as it does if it keeps an optimizer."""
    parameter_ids = {*map(id, model.module.parameters())}
    return any(id(part) in parameter_ids for part in mutable_parts([getattr(task, "__dict__", {})]))

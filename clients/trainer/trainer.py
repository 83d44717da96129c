"""Runs jobs in training processes and restarts these after failures. Imports no torch.

    agent ── fork server (torch preloaded) ── rank 0 .. rank n-1

The agent has one socket pair to each rank. Jobs go in one direction, progress and results in the other, and closing it
ends the rank.

Ranks are reused for the jobs of a run. A new run gets new ones, so that it reads the site's current data. If one dies
or fails, all are killed and the next job starts new ones, which only takes a fork and no import of torch.

Ranks may also span the site's machines (`clients.machines`), come from torchrun or Slurm (`multi_node`), or from a
command that the trainer starts when it has a job (`clients.launcher`).
"""

import atexit
import contextlib
import logging
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, NamedTuple, Self

from murmur.engine.machine.fork_server import start_fork_server
from murmur.engine.machine.gpus import gpu_count, rank_environment
from murmur.engine.processes import RANK_MODULES
from murmur.engine.task.job import Cancelled, Job, JobProgress, RankDevice, RankState, Result
from murmur.engine.task.micro_batch_size import MicroBatchSize
from murmur.engine.task.plan_check import check_plan, check_plan_settings
from murmur.protocol.errors import MurmurError, OperatorError, from_problem
from murmur.protocol.preparation import first_run_of, prepared_run
from murmur.protocol.task_references import names_script

from ..launcher.launcher import Launcher
from ..launcher.ranks import LauncherRanks
from ..machines.group import MachineRanks
from ..machines.roster import Roster
from .liveness import Liveness
from .multi_node import NodeRanks, Nodes
from .processes import RankProcesses

log = logging.getLogger(__name__)

CANCEL_GRACE_S = 5.0  # how long cancelled ranks may take to reach the next batch; slower ones are killed
CAUSE_WAIT_S = 1.0  # how long to wait for a lost peer to report its error

_Group = RankProcesses | NodeRanks | LauncherRanks


class TrainerFailed(MurmurError):
    """A rank died or raised an error that is not Murmur's. The job has no result; the next one starts new ranks.

    The error's detail ends with the end of the traceback, or with how the rank died.

    Attributes:
        rank: The rank that failed.
        kind: The name of the error's class, "died", or "gone" for a rank that died before it accepted the job.
        killed: Whether the rank was ended by a signal, not by an error in the task.
        headline: The error in one line, for users at the site.
        public: The part that the coordinator may read.
    """

    code = "trainer_failed"
    status = 500
    title = "The task failed"

    def __init__(
        self,
        rank: int = 0,
        kind: str = "",
        detail: str = "",
        *,
        killed: bool = False,
        headline: str = "",
        public: str = "",
    ) -> None:
        super().__init__(f"rank {rank}: {kind}: {detail}")
        self.rank = rank
        self.kind = kind
        self.killed = killed
        self.headline = headline or self.detail
        self.public = f"{self.title}: {public or kind}"


class OutOfMemory(TrainerFailed):
    """The GPU or the machine ran out of memory; the next job starts with new ranks."""

    code = "out_of_memory"
    title = "Training ran out of memory: a smaller train.micro_batch needs less of it"

    def __init__(
        self, rank: int = 0, kind: str = "", detail: str = "", *, headline: str = "", public: str = ""
    ) -> None:
        super().__init__(rank, kind, f"{detail}\n{self.title}", headline=headline, public=public)


class WaitingScript(NamedTuple):
    """A script that waits for the next round of its run.

    Attributes:
        peak_bytes: The most main memory that its processes have taken; None if they are not all on this machine.
    """

    run: str
    peak_bytes: int | None


def script_run_of(job: Job) -> str:
    """Return the run whose script does a job. That of a training also computes its shared values."""
    return prepared_run(job.run) or job.run


class Trainer:
    """Runs the jobs of one task in separate processes, one at a time. Any thread may call `cancel` and `close`.

    Attributes:
        devices: Where each rank computed the last finished job, rank 0 first. Of several machines, only rank 0's.
        waiting_script: The one that the last job has left in the ranks, if any.
    """

    def __init__(
        self,
        reference: str,
        options: Mapping[str, Any],
        *,
        processes: int | Literal["auto"] = 1,
        workdir: Path,
        log_file: Path | None = None,
        nodes: Nodes | None = None,
        launcher: Launcher | None = None,
        machines: Roster | None = None,
    ) -> None:
        """Set up the trainer. Its ranks start with the first job or with `warm`.

        Args:
            reference: Names the task, as for `load_task`.
            options: The task's arguments.
            processes: How many processes train together. "auto" is one per GPU, or one without GPUs.
            workdir: An existing folder of this agent.
            log_file: A file for the ranks' output. By default, they use the agent's output.
            nodes: Accepts ranks that a launcher has started on several machines. These are then used for every job
                instead of forked ones.
            launcher: Starts the ranks when there is a job, instead of forking them. It must be able to use `workdir`.
            machines: Further machines, each of which forks `processes` ranks too.

        Raises:
            OperatorError: `processes` is less than 1.
        """
        self.reference = reference
        self.options = dict(options)
        self.processes = (gpu_count() or 1) if processes == "auto" else processes
        if self.processes < 1:
            raise OperatorError(f"processes = {processes}: a trainer needs at least one")

        self.devices: tuple[RankDevice, ...] = ()
        self.waiting_script: WaitingScript | None = None
        self._workdir = workdir.resolve()
        self._log_file = log_file.resolve() if log_file else None
        self._nodes = nodes
        self._launcher = launcher
        self._machines = machines
        self._forks = nodes is None and launcher is None and machines is None
        self._wanted_processes: int | Literal["auto"] = processes  # "auto" is decided where the ranks run
        self._group: _Group | None = None
        self._busy = threading.Lock()  # held while ranks are started or a job runs
        self._job: Job | None = None
        self._runs_with_jobs = {""}  # jobs without a run have the empty id
        self._micro_batch = MicroBatchSize()  # remembers the size that fits into memory, for "auto"
        self._cancelled_at: float | None = None
        self._closed = False

        if self._forks or machines:
            start_fork_server(RANK_MODULES)
        # End the ranks and delete their rendezvous file, also if the program never closes the trainer.
        self._at_exit = _exit_handler(weakref.ref(self))
        atexit.register(self._at_exit)

    def warm(self) -> None:
        """Start the ranks in the background, so that the first job does not wait for imports."""
        if self._forks:
            threading.Thread(target=self._warm, name="warm trainer", daemon=True).start()

    def run(self, job: Job, on_progress: Callable[[JobProgress], None] | None = None) -> Result:
        """Run a job and return its result. `on_progress` is called in this thread about once a second.

        After an error, the next job starts new ranks; after a cancellation, they are reused if they stopped in time.
        With train.micro_batch "auto", a job that runs out of memory starts over on new ranks with half the size.

        Raises:
            Cancelled: The job was cancelled, or the trainer was closed.
            MurmurError: The plan is invalid, or the engine raised one of Murmur's errors, such as OperatorError.
            TrainerFailed: A rank died, or raised any other error.
        """
        with self._busy:
            self._cancelled_at = None
            self._job = job
            try:
                if self._launcher is None:
                    check_plan(job, gpu_count())  # refuses a parallel plan that can't train this job here
                else:
                    check_plan_settings(job)
                if (run := first_run_of(job.run)) not in self._runs_with_jobs and self._nodes is None:
                    self._runs_with_jobs.add(run)
                    self._end_ranks()  # the ranks have the task and its data as they were before this run
                outcomes = self._run_within_memory(job, on_progress)
            finally:
                self._job = None

            cancellations = [outcome["cancelled"] for outcome in outcomes if "cancelled" in outcome]
            if cancellations:
                raise Cancelled(cancellations[0])
            self.devices = tuple(RankDevice(**outcome["device"]) for outcome in outcomes if "device" in outcome)
            result = Result.from_json(outcomes[0]["done"])
            self.waiting_script = self._script_after(job, result) if result.has_paused_script else None
            return result

    def _script_after(self, job: Job, result: Result) -> WaitingScript:
        is_local = self._forks or (self._launcher is not None and not self._launcher.command)
        peak_bytes = int(result.script_peak_bytes) * self.processes  # the result is the first rank's
        return WaitingScript(script_run_of(job), peak_bytes if is_local else None)

    def _run_within_memory(self, job: Job, on_progress: Callable[[JobProgress], None] | None) -> list[dict[str, Any]]:
        """Return each rank's final message, retrying with smaller micro-batches while memory runs out."""
        world = self._count_processes(job)
        while True:
            try:
                return self._attempt(world, self._micro_batch.fit(job, world), on_progress)
            except OutOfMemory:
                if not self._micro_batch.shrink(job, world):
                    raise

    def _count_processes(self, job: Job) -> int:
        """Return the number of processes for this job. If they aren't forked, the plan must match them."""
        if self._forks:
            return job.parallel.world(self.processes)

        if isinstance(self._group, LauncherRanks) and self._group.plan != job.parallel:
            self._end_ranks()
        started = self._live_group().world
        planned = job.parallel.world(started)
        if planned != started:
            raise OperatorError(
                f"the plan asks for {planned} processes, and {started} were started on this client's nodes: start as "
                "many, or set parallel.data = 0"
            ).without_data()
        return started

    def _attempt(self, world: int, job: Job, on_progress: Callable[[JobProgress], None] | None) -> list[dict[str, Any]]:
        """Run a job on `world` ranks and return their final messages. After any error, the ranks are ended.

        If reused ranks turn out to have died before the job, it is tried once more on new ones.
        """
        keep_ranks = False
        try:
            reuses_ranks = self._group is not None and self._group.world == world
            try:
                outcomes = self._run_on(self._live_group(world), job, on_progress)
            except TrainerFailed as failure:
                died_while_idle = reuses_ranks and failure.kind == "gone"
                if not died_while_idle:
                    raise
                self._end_ranks()
                outcomes = self._run_on(self._live_group(world), job, on_progress)
            keep_ranks = True
            return outcomes
        except MurmurError:
            if self._closed:  # closing kills the ranks, which caused this error
                raise Cancelled("the trainer is closed") from None
            raise
        finally:
            if not keep_ranks:
                self._end_ranks()

    def cancel(self) -> None:
        """End the current job, if any, with Cancelled: at its next batch, or by force after 5 s."""
        job = self._job
        group = self._group
        if job is not None:
            self._cancelled_at = self._cancelled_at or time.monotonic()
            if group is not None:
                group.send({"cancel": job.id})

    def free_memory(self) -> None:
        """End idle ranks that have GPUs, a launcher's allocation, or a script, unless that waits for its next round."""
        has_script = names_script(self.reference) and len(self._runs_with_jobs) > 1
        if self._launcher is not None or gpu_count() > 0 or has_script:
            self._end_idle_ranks(with_waiting_script=False)

    def end_script(self) -> None:
        """End the script that waits for its next round, if there is one and no job runs."""
        self._end_idle_ranks(with_waiting_script=True)

    def _end_idle_ranks(self, *, with_waiting_script: bool) -> None:
        if not self._busy.acquire(blocking=False):
            return
        try:
            if (self.waiting_script is not None) != with_waiting_script:
                return
            self.waiting_script = None
            if self._nodes is None:  # nothing would start the ranks of torchrun again; their next job ends the script
                self._end_ranks()
        finally:
            self._busy.release()

    def close(self) -> None:
        """End the ranks; a running job ends with Cancelled. Can be called twice, from any thread."""
        self._closed = True
        if group := self._group:
            group.kill()
        with self._busy:
            self._end_ranks()
        if self._nodes is not None:
            self._nodes.close()
        atexit.unregister(self._at_exit)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    @property
    def pids(self) -> tuple[int, ...]:
        """The process ids of the ranks, rank 0 first. There are none before the first job or `warm`."""
        group = self._group
        return group.pids if group else ()

    def _warm(self) -> None:
        with self._busy, contextlib.suppress(MurmurError, OSError):  # the first job gets the same error and reports it
            self._live_group(self.processes)

    def _live_group(self, world: int = 0) -> _Group:
        """Return the existing ranks, or new ones if they have died or their number differs from `world`.

        A `world` of 0 accepts whatever number a launcher has started.
        """
        if self._closed:
            raise Cancelled("the trainer is closed")
        if self._group is None or not self._group.alive or world not in (0, self._group.world):
            self._end_ranks()
            self._group = self._new_group(world)
            log.info("ranks started", extra={"task": self.reference, "pids": self._group.pids})
        return self._group

    def _new_group(self, world: int) -> _Group:
        """Fork `world` ranks, start the launcher, or wait for the ranks of several nodes to connect."""
        if self._launcher is not None:
            group = self._launch(self._launcher)
        elif self._machines is not None:
            members = self._machines.wait_for_all(self._has_given_up)
            task = {"reference": self.reference, "options": self.options}
            group = MachineRanks(members, self._wanted_processes, task, self._workdir)
        elif self._nodes is not None:
            group = self._nodes.meet(self.reference, self.options, self._has_given_up)
        else:
            group = RankProcesses(world, self.reference, self.options, self._workdir, self._log_file)
            group.start(rank_environment(world))

        if world not in (0, group.world):
            group.end()
            raise OperatorError(f"this client's nodes had {world} ranks, but {group.world} reconnected").without_data()
        return group

    def _launch(self, launcher: Launcher) -> LauncherRanks:
        """Start the launcher for the current job, and wait until its ranks are there."""
        job = self._job
        assert job is not None, "a launcher is only started for a job"
        task = {"reference": self.reference, "options": self.options}
        request = {
            "task": task,
            "folder": str(self._workdir),
            "processes": self._wanted_processes,
            "parallel": job.parallel.model_dump(),
        }
        process, hello = launcher.start({"train": request}, job.run, self._has_given_up)
        try:
            return LauncherRanks(process, hello, task, job.parallel)
        except BaseException:
            process.end()
            raise

    def _has_given_up(self) -> bool:
        return self._closed or self._cancelled_at is not None

    def _end_ranks(self) -> None:
        self.waiting_script = None
        if self._group is not None:
            self._group.end()
            self._group = None

    def _run_on(
        self, group: _Group, job: Job, on_progress: Callable[[JobProgress], None] | None
    ) -> list[dict[str, Any]]:
        """Send a job to the ranks, and return their final messages, each of which has "done" or "cancelled".

        Raises:
            Cancelled: The trainer was closed, or the ranks did not stop in time after `cancel`.
            MurmurError: A rank failed or died. Of several errors, the original cause is raised.
        """
        group.send({"job": job.to_json()})
        replies = _JobReplies(job.id, on_progress)
        sent_cancel = False
        # Forked ranks each report. Of a launcher's ranks, only rank 0 does, for all.
        while len(replies.final) < group.reporting_ranks:
            for rank, message in group.receive(timeout_s=0.25):
                replies.handle(rank, message)
            replies.raise_if_cause_is_overdue()

            if self._cancelled_at is not None:
                if not sent_cancel:  # `cancel` may have been called before the ranks were ready
                    group.send({"cancel": job.id})
                    sent_cancel = True
                if time.monotonic() > self._cancelled_at + CANCEL_GRACE_S:
                    raise Cancelled("the ranks did not stop in time and were killed")
            if self._closed:
                raise Cancelled("the trainer is closed")
        return [replies.final[rank] for rank in sorted(replies.final)]


class _JobReplies:
    """What the ranks have reported during one job.

    When a rank fails, its peers fail, too, because they lose their connection to it. Their reports are marked "echo".
    An echo is held back for CAUSE_WAIT_S, so that the original error can arrive and be raised instead.

    Attributes:
        final: The last message of each rank that has finished the job.
    """

    def __init__(self, job_id: str, on_progress: Callable[[JobProgress], None] | None) -> None:
        self.final: dict[int, dict[str, Any]] = {}
        self._job_id = job_id
        self._on_progress = on_progress
        self._liveness = Liveness()
        self._started: set[int] = set()
        self._failed: set[int] = set()
        self._echo: MurmurError | None = None
        self._echo_deadline = 0.0

    def handle(self, rank: int, message: dict[str, Any]) -> None:
        """Record a rank's message and pass on its progress, or raise the error that it reports."""
        if "failed" in message:
            self._handle_failure(rank, message["failed"])
        elif "died" in message:
            if rank not in self._failed:  # a rank exits after it has reported an error
                kind = "died" if rank in self._started else "gone"
                cause = message["died"]
                raise TrainerFailed(rank, kind, cause, killed=bool(message.get("signal")), public=cause)
        elif message.get("job") == self._job_id:
            self._started.add(rank)
            if "done" in message or "cancelled" in message:
                self.final[rank] = message
            elif "progress" in message and self._on_progress:
                progress = JobProgress.from_json(message["progress"])
                state = progress.rank_state
                self._on_progress(self._liveness.note(RankState(**state)) if state else progress)

    def raise_if_cause_is_overdue(self) -> None:
        """Raise the first echo if the error that caused it has not arrived in time."""
        if self._echo is not None and time.monotonic() > self._echo_deadline:
            raise self._echo

    def _handle_failure(self, rank: int, report: dict[str, Any]) -> None:
        self._failed.add(rank)
        if not report.get("echo"):
            raise _error_from_report(rank, report)
        if self._echo is None:
            self._echo = _error_from_report(rank, report)
            self._echo_deadline = time.monotonic() + CAUSE_WAIT_S


def _error_from_report(rank: int, report: dict[str, Any]) -> MurmurError:
    """Rebuild a rank's error: as itself if it is one of Murmur's, otherwise as TrainerFailed or OutOfMemory."""
    if "problem" in report:
        return from_problem(report["problem"])
    error_class = OutOfMemory if report.get("memory") else TrainerFailed
    headline = report.get("headline", "")
    public = report.get("public", "")
    return error_class(rank, report["kind"], report["detail"], headline=headline, public=public)


def _exit_handler(reference: weakref.ref[Trainer]) -> Callable[[], None]:
    """Return a function that closes the trainer if it still exists, without keeping it alive."""

    def close() -> None:
        if trainer := reference():
            trainer.close()

    return close

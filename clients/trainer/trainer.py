"""Runs jobs in training processes and restarts these after failures. Imports no torch.

    agent ── fork server (torch preloaded) ── rank 0 .. rank n-1
      └──── one socket pair to each rank: jobs in one direction, progress and results in the other; closing it ends the
      rank

Ranks are reused for the jobs of a run. A new run gets new ones, so that it reads the site's current data. If one dies
or fails, all are killed and the next job starts new ones, which only takes a fork and no import of torch.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import re
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, Self

from murmur.protocol.errors import MurmurError, OperatorError, from_problem

from ..checks.plan_check import check_plan
from ..job import Cancelled, Job, JobProgress, Result
from .micro_batches import MicroBatchSize
from .multi_node import NodeRanks, Nodes
from .processes import RankProcesses, start_fork_server

log = logging.getLogger(__name__)

CANCEL_GRACE_S = 5.0  # for reaching the next batch; slower ranks are killed
CAUSE_WAIT_S = 1.0  # between the loss of a peer and the report of its cause


class TrainerFailed(MurmurError):
    """A rank died or raised an error that is not Murmur's. The job has no result; the next one starts new ranks.

    kind: the error's class, "died", or "gone" for a rank that died before it accepted the job. The detail ends with the
    end of the traceback, or with how the rank died.
    killed: it was ended by a signal, not by an error in the task.
    headline: the error in one line, for users at the site. public: the part for the coordinator.
    """

    code = "trainer_failed"
    status = 500
    title = "Training failed"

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


class Trainer:
    """Runs jobs of one task in separate processes; `run` one at a time, `cancel` and `close` from any thread.

    processes: how many train together; "auto" is one per GPU, or one.
    workdir: an existing folder of this agent.
    log_file: for the ranks' output; by default they use the agent's.
    nodes: accepts ranks that a launcher has started on several machines; these are used for every job instead of forked
    ones.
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
    ) -> None:
        self.reference = reference
        self.options = dict(options)
        self.processes = (gpu_count() or 1) if processes == "auto" else processes
        if self.processes < 1:
            raise OperatorError(f"processes = {processes}: a trainer needs at least one")
        self._workdir = workdir.resolve()
        self._log_file = log_file.resolve() if log_file else None
        self._nodes = nodes
        self._group: RankProcesses | NodeRanks | None = None
        self._busy = threading.Lock()  # held while ranks are started or a job runs
        self._job: Job | None = None
        self._runs = {""}  # that have had a job
        self._pieces = MicroBatchSize()
        self._cancelled_at: float | None = None
        self._closed = False
        if nodes is None:
            start_fork_server()
        # Otherwise multiprocessing's exit handler would wait for ranks that wait for this process.
        self._at_exit = _closer(weakref.ref(self))
        atexit.register(self._at_exit)

    def warm(self) -> None:
        """Start the ranks in the background, so that the first job does not wait for imports."""
        if self._nodes is None:
            threading.Thread(target=self._warm, name="warm trainer", daemon=True).start()

    def run(self, job: Job, on_progress: Callable[[JobProgress], None] | None = None) -> Result:
        """Run a job and return its result; on_progress is called in this thread about once a second.

        Raises Cancelled; OperatorError and other Murmur errors as raised by the engine; TrainerFailed for others. After
        an error, the next job starts new ranks; after Cancelled they are reused if they stopped in time. With
        train.micro_batch "auto", running out of memory costs new ranks and halves the size.
        """
        with self._busy:
            self._cancelled_at = None
            self._job = job
            try:
                check_plan(job, gpu_count())
                if job.run not in self._runs and self._nodes is None:
                    self._runs.add(job.run)
                    self._end()  # the ranks have the task and its data as they were before this run
                outcomes = self._outcomes(job, on_progress)
            finally:
                self._job = None
            if words := [outcome["cancelled"] for outcome in outcomes if "cancelled" in outcome]:
                raise Cancelled(words[0])
            return Result.from_json(outcomes[0]["done"])

    def _outcomes(self, job: Job, on_progress: Callable[[JobProgress], None] | None) -> list[dict[str, Any]]:
        """The final message of each rank, of the last attempt if micro-batches had to get smaller."""
        world = self._world(job)
        while True:
            try:
                return self._try(world, self._pieces.fit(job, world), on_progress)
            except OutOfMemory:
                if not self._pieces.shrink(job, world):
                    raise

    def _world(self, job: Job) -> int:
        """Number of processes for this job."""
        if self._nodes is None:
            return job.parallel.world(self.processes)
        ranks = self._live_group().world
        if (asked := job.parallel.world(ranks)) != ranks:
            raise OperatorError(
                f"the plan asks for {asked} processes, and {ranks} were started on this client's nodes: start as many, "
                "or set parallel.data = 0"
            )
        return ranks

    def _try(self, world: int, job: Job, on_progress: Callable[[JobProgress], None] | None) -> list[dict[str, Any]]:
        keep = False
        try:
            warm = self._group is not None and self._group.world == world
            try:
                outcomes = self._ask(self._live_group(world), job, on_progress)
            except TrainerFailed as failed:
                if not (warm and failed.kind == "gone"):
                    raise
                self._end()  # it died while idle, which had not been reported yet: not caused by this job
                outcomes = self._ask(self._live_group(world), job, on_progress)
            keep = True
            return outcomes
        except MurmurError:
            if self._closed:
                raise Cancelled("the trainer is closed") from None
            raise
        finally:
            if not keep:
                self._end()

    def cancel(self) -> None:
        """End the current job, if any, with Cancelled: at its next batch, or by force after 5 s."""
        job = self._job
        group = self._group
        if job is not None:
            self._cancelled_at = self._cancelled_at or time.monotonic()
            if group is not None:
                group.send({"cancel": job.id})

    def free_gpu(self) -> None:
        """End idle ranks on a machine with GPUs, to free their memory for another task."""
        if self._nodes is None and gpu_count() and self._busy.acquire(blocking=False):
            try:
                self._end()
            finally:
                self._busy.release()

    def close(self) -> None:
        """End the ranks; a running job ends with Cancelled. Can be called twice, from any thread."""
        self._closed = True
        if group := self._group:
            group.kill()
        with self._busy:
            self._end()
        if self._nodes is not None:
            self._nodes.close()
        atexit.unregister(self._at_exit)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    @property
    def pids(self) -> tuple[int, ...]:
        """Process ids of the ranks, rank 0 first; none before the first job or `warm`."""
        group = self._group
        return group.pids if group else ()

    def _warm(self) -> None:
        with self._busy, contextlib.suppress(MurmurError, OSError):  # the first job gets the same error and reports it
            self._live_group(self.processes)

    def _live_group(self, world: int = 0) -> RankProcesses | NodeRanks:
        """The existing ranks, or new ones; world: 0 for the number that a launcher has started."""
        if self._closed:
            raise Cancelled("the trainer is closed")
        if self._group is None or not self._group.alive or world not in (0, self._group.world):
            self._end()
            self._group = self._new_group(world)
            log.info("ranks started", extra={"task": self.reference, "pids": self._group.pids})
        return self._group

    def _new_group(self, world: int) -> RankProcesses | NodeRanks:
        if self._nodes is None:
            group = RankProcesses(world, self.reference, self.options, self._workdir, self._log_file)
            group.start()
            return group
        came = self._nodes.meet(self.reference, self.options, lambda: self._closed or self._cancelled_at is not None)
        if world not in (0, came.world):
            came.end()
            raise OperatorError(f"this client's nodes had {world} ranks, but {came.world} reconnected")
        return came

    def _end(self) -> None:
        if self._group is not None:
            self._group.end()
            self._group = None

    def _ask(
        self, group: RankProcesses | NodeRanks, job: Job, on_progress: Callable[[JobProgress], None] | None
    ) -> list[dict[str, Any]]:
        """The final message of each rank; of several errors, the original cause is raised."""
        group.send({"job": job.to_json()})
        started: set[int] = set()
        ended: dict[int, dict[str, Any]] = {}
        echo: MurmurError | None = None
        echo_until = 0.0
        failed: set[int] = set()
        told_cancel = False
        while len(ended) < group.speakers:
            for rank, message in group.hear(timeout_s=0.25):
                if "failed" in message:
                    failed.add(rank)
                    if not message["failed"].get("echo"):
                        raise _failure(rank, message["failed"])
                    # This rank only lost a peer, whose own error will arrive soon.
                    if echo is None:
                        echo = _failure(rank, message["failed"])
                        echo_until = time.monotonic() + CAUSE_WAIT_S
                elif "died" in message:
                    if rank in failed:
                        continue
                    kind = "died" if rank in started else "gone"
                    killed = bool(message.get("signal"))
                    how = message["died"]
                    raise TrainerFailed(rank, kind, how, killed=killed, public=how)
                elif message.get("job") == job.id:
                    started.add(rank)
                    if "done" in message or "cancelled" in message:
                        ended[rank] = message
                    elif "progress" in message and on_progress:
                        on_progress(JobProgress.from_json(message["progress"]))
            if echo is not None and time.monotonic() > echo_until:
                raise echo
            if self._cancelled_at is not None:
                if not told_cancel:  # `cancel` may have been called before the ranks were ready
                    group.send({"cancel": job.id})
                    told_cancel = True
                if time.monotonic() > self._cancelled_at + CANCEL_GRACE_S:
                    raise Cancelled("the ranks did not stop in time and were killed")
            if self._closed:
                raise Cancelled("the trainer is closed")
        return [ended[rank] for rank in sorted(ended)]


def _failure(rank: int, failure: dict[str, Any]) -> MurmurError:
    if "problem" in failure:
        return from_problem(failure["problem"])
    kind = OutOfMemory if failure.get("memory") else TrainerFailed
    words = {name: failure.get(name, "") for name in ("headline", "public")}
    return kind(rank, failure["kind"], failure["detail"], **words)


def _closer(trainer: weakref.ref[Trainer]) -> Callable[[], None]:
    def close() -> None:
        if alive := trainer():
            alive.close()

    return close


MIG = Path("/proc/driver/nvidia/capabilities")  # lists the partitions of divided GPUs


def gpu_count() -> int:
    """Number of NVIDIA GPUs visible to CUDA in this process, without importing torch."""
    devices = sum(bool(re.fullmatch(r"nvidia\d+", entry)) for entry in os.listdir("/dev"))
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is None:
        return min(devices, 1) if any(MIG.glob("gpu*/mig/gi*")) else devices
    found = 0
    for part in map(str.strip, visible.split(",")):  # CUDA ignores entries after the first invalid one
        if part.startswith("MIG-"):
            return min(devices, 1)  # a process can only use one partition of a GPU
        if not part.startswith("GPU-") and not (part.isdecimal() and int(part) < devices):
            break
        found += 1
    return min(devices, found)

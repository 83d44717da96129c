"""The main loop of a rank: a process that runs jobs with its peers, and ends with the agent."""

import faulthandler
import json
import logging
import os
import queue
import re
import signal
import threading
from collections.abc import Mapping
from dataclasses import asdict
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from murmur.protocol.errors import MurmurError, PrivacyRefusal
from murmur.protocol.reasons import to_json
from murmur.protocol.studies import STUDY
from murmur.protocol.system.logs import buffer_stdout_by_line, show_each_warning_once, to_stderr
from murmur.protocol.system.threads import processors

from ..compute.ranks import Ranks, out_of_memory
from ..machine.gpu_check import log_unused_gpus
from ..task.error_text import headline, public_text, traceback_text
from ..task.job import Cancelled, Job, RankDevice
from ..task.offline import explaining_missing_downloads, switch_off_downloads
from .task_runner import TaskRunner

TRACEBACK_CHARS = 3000  # the end, which has the relevant line; a message's limit is 4096
_LOST_PEER = r"gloo|NCCL|[Cc]onnection (closed|reset|refused)|[Bb]roken pipe"  # in errors caused by another rank's end


def main(
    rank: int, world: int, reference: str, options: Mapping[str, Any], connection: Connection, rendezvous: Path
) -> None:
    """Run jobs until the connection closes or the agent dies; then this process ends.

    Messages are JSON objects. The agent sends {"job": Job} and {"cancel": id}. The rank answers with {"begun"}, any
    number of {"progress"}, and finally {"done": Result, "device": RankDevice} or {"cancelled": text}, each with
    {"job": id}. After any other error, it sends {"failed"} and exits.

    Args:
        rank: This process's number among the `world` processes that train together.
        reference: Names the task, which is created with the site's `options`.
        connection: The pipe to the agent.
        rendezvous: The file through which the ranks find each other.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches all processes of the terminal; the agent handles it
    faulthandler.enable()
    switch_off_downloads()
    buffer_stdout_by_line()
    start_logging()

    inbox = _Inbox(connection)
    try:
        if "OMP_NUM_THREADS" not in os.environ:
            torch.set_num_threads(max(1, processors() // world))
        if rank == 0 and not reference.startswith(STUDY):  # a study needs no GPU
            log_unused_gpus()
        os.environ["LOCAL_WORLD_SIZE"] = str(world)  # as with torchrun, for the libraries of custom loops
        ranks = Ranks.join(rank, world, rendezvous, starts_device=False)
        with explaining_missing_downloads():
            _run_jobs(ranks, reference, options, inbox)
    except BaseException as error:
        # Sent before this rank's sockets close, so that the agent gets the cause before the resulting errors of other
        # ranks.
        inbox.send({"failed": describe_failure(error, world)})
        os._exit(1)  # a normal exit would wait for collectives without other ranks


def start_logging() -> None:
    """Let a forked rank log Murmur's notes, and the warnings of other libraries."""
    to_stderr(logging.WARNING)
    show_each_warning_once()
    logging.getLogger("murmur").setLevel(logging.INFO)


def _run_jobs(ranks: Ranks, reference: str, options: Mapping[str, Any], inbox: _Inbox) -> NoReturn:
    """Load the task, and run the jobs that arrive in the inbox until one fails."""
    run_options: Mapping[str, Any] = {}  # the task's options from the recipe, in addition to the site's
    task = TaskRunner(ranks, reference, options, run_options)

    while True:
        job = inbox.jobs.get()
        inbox.send({"begun": True, "job": job.id})
        if job.task_options != run_options:
            run_options = job.task_options
            task = TaskRunner(ranks, reference, options, run_options)

        try:
            result = task.run(
                job,
                report=lambda progress, job=job: inbox.send({"progress": progress.to_json(), "job": job.id}),
                stop=lambda job=job: inbox.cancelled == job.id,
            )
        except Cancelled as cancellation:
            inbox.send({"cancelled": cancellation.detail, "job": job.id})
        else:
            device = describe_device(ranks.device)
            inbox.send({"done": result.to_json(), "device": asdict(device), "job": job.id})


def describe_device(device: torch.device) -> RankDevice:
    if device.type != "cuda":
        return RankDevice(name=str(device))
    peak_bytes = torch.cuda.max_memory_allocated(device)
    return RankDevice(name=str(device), gpu=torch.cuda.get_device_name(device), peak_bytes=peak_bytes)


class _Inbox:
    """Reads the connection in a thread, and kills this process when the agent is gone.

    A parent-death signal would not work, because a rank's parent is the fork server, which survives the agent.
    """

    def __init__(self, connection: Connection) -> None:
        self.jobs: queue.SimpleQueue[Job] = queue.SimpleQueue()
        self.cancelled = ""  # the id of the job to stop
        self._connection = connection
        self._lock = threading.Lock()
        threading.Thread(target=self._read, name="inbox", daemon=True).start()

    def send(self, message: dict[str, Any]) -> None:
        with self._lock:
            self._connection.send_bytes(json.dumps(message).encode())

    def _read(self) -> None:
        """Queue jobs and note cancellations, until the connection ends."""
        try:
            while True:
                message = json.loads(self._connection.recv_bytes())
                if "cancel" in message:
                    self.cancelled = str(message["cancel"])
                else:
                    self.cancelled = ""  # the same job may be requested again
                    self.jobs.put(Job.from_json(message["job"]))
        except BaseException:
            # Usually the connection was closed; after an unreadable message, there is nothing better to do.
            os.kill(os.getpid(), signal.SIGKILL)


def _has_lost_peer(error: BaseException | None, world: int) -> bool:
    may_be_communication_error = world > 1 and isinstance(error, (RuntimeError, dist.DistError))
    return may_be_communication_error and bool(re.search(_LOST_PEER, str(error)))


def describe_failure(error: BaseException, world: int) -> dict[str, Any]:
    """Describe an error for the agent: completely if it is Murmur's, otherwise by type and the end of its traceback.

    Only the agent can refuse an assignment, so a PrivacyRefusal raised here is described as an ordinary error.

    Returns:
        The content of a "failed" message. "public" is the part that the coordinator may see. "echo" is true if this
        rank only lost its connection to another one, whose own error is the cause. One of Murmur's errors is instead
        {"problem": its RFC 9457 document}, with "public" inside; from its "cause", the agent recognizes a missing file.
    """
    public = public_text(error)
    if isinstance(error, MurmurError) and not isinstance(error, PrivacyRefusal):
        problem = {"problem": error.problem() | {"public": to_json(public), "cause": type(error.__cause__).__name__}}
        return {**problem, "echo": True} if _has_lost_peer(error.__cause__, world) else problem

    traceback = traceback_text(error)
    description: dict[str, Any] = {
        "kind": type(error).__name__,
        "detail": traceback[-TRACEBACK_CHARS:],
        "echo": _has_lost_peer(error, world),
        "public": public,
        "headline": headline(error)[:TRACEBACK_CHARS],
    }
    if out_of_memory(error):
        description["memory"] = True
    return description

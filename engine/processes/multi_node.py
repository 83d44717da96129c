"""The ranks of a client with several nodes, started by torchrun, Slurm or `clients.machines`.

Rank 0 gets jobs from the agent and forwards each to the others, including the model's bytes for nodes that can't access
the agent's folder. If one rank fails, all end, because the others would wait for it forever; the launcher restarts
them.
"""

import contextlib
import faulthandler
import gc
import json
import logging
import os
import queue
import secrets
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, replace
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from murmur.protocol.errors import OperatorError
from murmur.protocol.preparation import first_run_of
from murmur.protocol.system.logs import buffer_stdout_by_line
from murmur.protocol.system.threads import processors

from ..compute.ranks import Ranks, Store
from ..machine.gpu_check import log_unused_gpus
from ..machine.launchers import LaunchedRank
from ..task.job import Cancelled, Job, JobProgress
from ..task.offline import explaining_missing_downloads, switch_off_downloads
from .agent_link import AgentAddress, AgentLink, ListeningAgent
from .rank_process import describe_device, describe_failure
from .rendezvous import Rendezvous
from .same_files import fingerprints
from .task_runner import TaskRunner

log = logging.getLogger(__name__)

HEARTBEAT_S = 10.0  # interval of empty messages from rank 0 while idle, to detect lost ranks
POLL_S = 0.5  # interval of the checks for failed ranks
CAUSE_WAIT_S = 5.0  # how long to wait for a lost peer to report its error
CHUNK_BYTES = 64 << 20  # size of each message in which a file is sent to other nodes
STATE_KEY = "state"  # followed by a rank: the newest report of its watchdog
FAILURE_KEY = "failed"  # the store's key for a rank's final error


class RankEnded(BaseException):
    """The launcher ends this rank. Not an Exception, which a task might catch."""


def serve(place: LaunchedRank, path: Path | None, *, wait_s: float = 600.0) -> int:
    """Run the agent's jobs on this rank until the agent ends.

    Args:
        place: This process's rank and node, as the launcher assigned them.
        path: The agent's socket. Only rank 0 uses it, and must be on the agent's machine.
        wait_s: How long to wait for an agent that has not started or has disconnected.

    Returns:
        The exit code 0, if the agent ended normally. After a failure among the ranks, the process exits with 1 instead.
    """
    return serve_agent(place, ListeningAgent(path, wait_s) if path and place.rank == 0 else None)


def serve_agent(place: LaunchedRank, address: AgentAddress | None) -> int:
    """Like `serve`, for an agent at any address. It is None on all ranks but rank 0."""
    faulthandler.enable()
    switch_off_downloads()
    buffer_stdout_by_line()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, _raise_rank_ended)
    os.environ |= {"RANK": str(place.rank), "WORLD_SIZE": str(place.world), "LOCAL_RANK": str(place.local)}
    os.environ["LOCAL_WORLD_SIZE"] = str(place.local_world)
    os.environ |= {"GROUP_RANK": str(place.node), "GROUP_WORLD_SIZE": str(place.nodes)}
    if "OMP_NUM_THREADS" not in os.environ:
        torch.set_num_threads(max(1, processors() // place.local_world))
    import_module("torch._dynamo")  # optimizers would import it later, and it would then keep the process group forever

    if place.local == 0:
        log_unused_gpus()

    rendezvous = Rendezvous(place)
    store = rendezvous.store
    agent = AgentConnection(address, replace(place, port=rendezvous.port), store) if address else None

    copies: JobFileCopies | None = None
    try:
        rendezvous.gather()
        ranks = Ranks.join_launched(place, store)
        copies = JobFileCopies(ranks, place, agent.folder if agent else None)
        with explaining_missing_downloads():
            _run_jobs(ranks, agent, copies, store)
    except BaseException as error:
        _report_failure(error, place, store, agent)
        if copies is not None:
            copies.remove()
        os._exit(1)  # a normal exit would wait for collectives without other ranks

    copies.remove()
    if agent is not None:
        agent.stop_watching()
    # DDP must not be the last holder of the process group. It would wait for Gloo's threads without releasing the GIL,
    # which they need to free their last tensors.
    gc.collect()
    dist.destroy_process_group()
    gc.collect()  # ends the threads of Gloo, which can abort the process while Python shuts down
    return 0


def _raise_rank_ended(signal_number: int, _: object) -> None:
    raise RankEnded(signal.Signals(signal_number).name)


def _report_failure(error: BaseException, place: LaunchedRank, store: Store, agent: AgentConnection | None) -> None:
    """Report why this rank ends: rank 0 tells the agent, and the others leave the error in the store for rank 0.

    A report marked "echo" is only the consequence of losing a peer, so it must not hide that peer's error.
    """
    report = describe_failure(error, place.world)
    if agent is not None:
        if isinstance(error, RankEnded):
            agent.report_lost_ranks("the launcher has ended the ranks")
        else:
            agent.report_error(report)
    elif not report.get("echo") and not isinstance(error, RankEnded):
        with contextlib.suppress(RuntimeError):  # the store ends with rank 0
            store.set(FAILURE_KEY, json.dumps({"rank": place.rank, "failed": report}))
            store.check([FAILURE_KEY])  # waits for the response

    if isinstance(error, OperatorError):
        log.error("this rank cannot go on", extra={"rank": place.rank, "why": error.detail})


def _run_jobs(ranks: Ranks, agent: AgentConnection | None, copies: JobFileCopies, store: Store) -> None:
    """Run each job that the agent sends, until it asks to end. `agent` is None on all ranks but rank 0.

    Raises:
        OperatorError: No agent connected in time.
    """
    untyped_store: Any = store  # torch's stubs lack clone()
    watchdogs_store = untyped_store.clone()  # another thread may wait in the first connection
    task: TaskRunner | None = None
    loaded_key = ""  # consecutive jobs with this key reuse the task
    for request in _agent_requests(ranks, agent):
        if "end" in request:
            ended_by_agent = request["end"]
            if not ended_by_agent:
                raise OperatorError("no agent connected: start `murmur client join` on rank 0's machine")
            return

        job = copies.localize(Job.from_json(request["job"]))
        task_key = json.dumps([request["task"], job.task_options, first_run_of(job.run)])  # for the current data
        if task is None or loaded_key != task_key:
            _require_same_files(ranks, request["task"])
            task = TaskRunner(ranks, request["task"]["reference"], request["task"]["options"], job.task_options)
            loaded_key = task_key

        try:
            result = task.run(
                job, _progress_sender(agent, job, watchdogs_store, ranks.rank), _cancellation_check(agent, job)
            )
        except Cancelled as cancellation:
            answer: dict[str, Any] = {"cancelled": cancellation.detail}
        else:
            answer = {"done": result.to_json(), "device": asdict(describe_device(ranks.device))}

        copies.release()
        if agent is not None:
            agent.answer(job, answer)


def _require_same_files(ranks: Ranks, task: Mapping[str, Any]) -> None:
    """Raise OperatorError on the first rank of a machine whose copy of a file differs from rank 0's."""
    options = task["options"] if task.get("has_copies_of_data") else {}
    own = fingerprints(task["reference"], options) if ranks.local == 0 else {}
    of_first_rank = json.loads(_broadcast(ranks, json.dumps(own).encode()))
    for name, fingerprint in own.items():
        if of_first_rank.get(name, fingerprint) != fingerprint:
            raise OperatorError(f"this machine and the agent's have different copies of {name}: copy it again")


def _progress_sender(agent: AgentConnection | None, job: Job, store: Store, rank: int) -> Callable[[JobProgress], None]:
    """Return what sends a report. The other ranks only have their watchdog's, and leave it in the store for rank 0."""

    def send(progress: JobProgress) -> None:
        message = {"progress": progress.to_json(), "job": job.id}
        if agent is not None:
            agent.send(message)
        else:
            with contextlib.suppress(RuntimeError):  # the store ends with rank 0
                store.set(f"{STATE_KEY}/{rank}", json.dumps(message))

    return send


def _cancellation_check(agent: AgentConnection | None, job: Job) -> Callable[[], bool] | None:
    if agent is None:
        return None
    return lambda: agent.cancelled_job_id == job.id


def _agent_requests(ranks: Ranks, agent: AgentConnection | None) -> Iterator[dict[str, Any]]:
    """Yield the agent's requests on every rank. They travel as JSON, because network data must not be unpickled."""
    while True:
        outgoing = b""  # stays empty for a heartbeat
        if agent is not None:
            with contextlib.suppress(queue.Empty):
                outgoing = json.dumps(agent.requests.get(timeout=HEARTBEAT_S)).encode()
        if message := _broadcast(ranks, outgoing):
            yield json.loads(message)


def _broadcast(ranks: Ranks, message: bytes) -> bytes:
    """Return rank 0's message on every rank."""
    size = torch.tensor([len(message)])
    ranks.broadcast(size)

    buffer = bytearray(message if ranks.rank == 0 else bytes(int(size)))
    payload = torch.frombuffer(buffer or bytearray(1), dtype=torch.uint8)  # torch refuses an empty buffer
    ranks.broadcast(payload)
    return payload.numpy().tobytes()[: int(size)]


class AgentConnection:
    """Rank 0's connection to the agent.

    Attributes:
        folder: The folder of the agent's trainer.
        requests: The agent's jobs in order, followed by a request to end.
        cancelled_job_id: The job that the agent has cancelled or abandoned; empty if there is none.
    """

    def __init__(self, address: AgentAddress, place: LaunchedRank, store: Store) -> None:
        """Start two threads: one connects to the agent and reads its messages, the other watches for failed ranks."""
        self.folder = address.folder
        self.requests: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        self.cancelled_job_id = ""
        self._address = address
        self._store = store
        self._hello = {"world": place.world, "nodes": place.nodes, "pid": os.getpid(), "port": place.port}
        self._link: AgentLink | None = None
        self._send_lock = threading.Lock()
        self._running_job_id = ""
        threading.Thread(target=self._read_messages, name="agent", daemon=True).start()

        untyped_store: Any = store  # torch's stubs lack clone()
        self._ended = threading.Event()
        self._watcher = threading.Thread(
            target=self._watch_ranks, args=(untyped_store.clone(),), name="ranks", daemon=True
        )
        self._watcher.start()

    def stop_watching(self) -> None:
        """End the thread that watches the other ranks; it must not be inside torch when Python shuts down."""
        self._ended.set()
        self._watcher.join()

    def send(self, message: Mapping[str, Any]) -> None:
        """Send a message to the agent, if it is connected."""
        with self._send_lock, contextlib.suppress(OSError):
            if self._link is not None:
                self._link.send(message)

    def answer(self, job: Job, message: Mapping[str, Any]) -> None:
        """Send the agent the outcome of a job, which is then no longer running."""
        self._running_job_id = ""
        self.send({**message, "job": job.id})

    def report_error(self, report: dict[str, Any]) -> None:
        """Report rank 0's error; if it was caused by a lost peer, report that peer's error instead."""
        if not report.get("echo"):
            self.send({"failed": report})
        else:
            # The coordinator reads the reason, so the error's text, which has addresses, is only logged.
            detail = report.get("problem", report)["detail"]
            log.warning("another rank is gone", extra={"why": detail.splitlines()[-1]})
            self.report_lost_ranks("a process on this client's nodes is gone")

    def report_lost_ranks(self, reason: str) -> None:
        """Report a failed rank's error, or else that the ranks are gone; the agent's next job needs new ones."""
        deadline = time.monotonic() + CAUSE_WAIT_S
        while time.monotonic() < deadline:
            with contextlib.suppress(RuntimeError):
                if self._store.check([FAILURE_KEY]):
                    self.send(json.loads(self._store.get(FAILURE_KEY)))
                    return
            time.sleep(0.1)
        self.send({"died": reason, "signal": int(signal.SIGTERM)})

    def _watch_ranks(self, store: Store) -> None:
        """End this process if another rank has failed, because NCCL would not notice for minutes.

        Also pass on the reports of the other ranks' watchdogs.
        """
        while not self._ended.wait(POLL_S):
            with contextlib.suppress(RuntimeError):
                if store.check([FAILURE_KEY]):
                    self.send(json.loads(store.get(FAILURE_KEY)))
                    os._exit(1)
                if self._running_job_id:
                    self._pass_on_states(store)

    def _pass_on_states(self, store: Store) -> None:
        for key in (f"{STATE_KEY}/{rank}" for rank in range(1, self._hello["world"])):
            if store.check([key]):
                self.send(json.loads(store.get(key)))
                store.delete_key(key)

    def _read_messages(self) -> None:
        """Handle the agent's messages until it asks to end, and wait for it to return whenever it disconnects."""
        while (link := self._address.connect()) is not None:
            with self._send_lock:
                self._link = link
            self.send({"hello": self._hello})
            with contextlib.suppress(OSError, EOFError):
                while self._handle_message(link.receive()):
                    pass
                return

            # The connection broke, so no one is waiting for the running job.
            self.cancelled_job_id = self._running_job_id
            with self._send_lock:
                self._link = None
                link.close()
            log.warning("the agent is gone")

        self.requests.put({"end": False})  # False: the agent did not ask for the end

    def _handle_message(self, message: dict[str, Any]) -> bool:
        """Handle a cancellation, a request to end, or a new job. Return whether more messages will follow."""
        if "cancel" in message:
            self.cancelled_job_id = str(message["cancel"])
        elif "end" in message:
            if self._running_job_id:
                os._exit(1)  # the others lose this peer and end, too
            self.requests.put({"end": True})
        else:
            job_id = str(message["job"]["id"])
            self.cancelled_job_id = ""
            self._running_job_id = job_id
            self.requests.put(message)
            self.send({"begun": True, "job": self._running_job_id})
        return "end" not in message


class JobFileCopies:
    """Copies of a job's files for nodes that can't access the agent's folder; unused if all can.

    All methods but `remove` are collectives.
    """

    def __init__(self, ranks: Ranks, place: LaunchedRank, folder: Path | None) -> None:
        """Find out whether all nodes can access `folder`, which is the agent's on rank 0 and None on the others."""
        self._ranks = ranks

        # The first rank of each node is its leader, which receives the files for the whole node.
        is_leader = torch.zeros(place.world, dtype=torch.int64)
        is_leader[place.rank] = place.local == 0
        dist.all_reduce(is_leader)
        self._leaders = [int(rank) for rank in is_leader.nonzero()]
        self._leader_group: Any = dist.new_group(self._leaders, backend="gloo")

        self._folder = place.copies_folder
        self._on_remote_node = place.node > 0  # the agent is on node 0
        self._writes_copies = place.node > 0 and place.local == 0

        self.shared = self._is_shared(folder)
        if not self.shared:
            log.info("the nodes do not share the agent's folder: models are sent", extra={"node": place.node})

    def localize(self, job: Job) -> Job:
        """Return the job with paths that this rank can read, after copying its files to the other nodes if needed."""
        if self.shared:
            return job

        if self._writes_copies:
            shutil.rmtree(self._folder, ignore_errors=True)  # files of a killed process
            self._folder.mkdir(mode=0o700, parents=True)
        model = self._copy_to_nodes(job.model, "model")
        local_state = self._copy_to_nodes(job.own, "own") if job.own is not None else None
        controls = self._copy_to_nodes(job.controls, "controls") if job.controls is not None else None
        self._ranks.minimum(0.0)  # a barrier: ranks that are not leaders wait here until the files are complete

        update = self._folder / "update" if self._on_remote_node else job.update
        # Each rank would look for its own checkpoint, and the agent could not delete those on other machines.
        return replace(job, model=model, own=local_state, controls=controls, update=update, checkpoint=None)

    def release(self) -> None:
        """Wait until all ranks have finished the job, then delete the copies."""
        if not self.shared:
            self._ranks.minimum(0.0)  # a barrier
            self.remove()

    def remove(self) -> None:
        """Delete this node's copies without waiting for other ranks."""
        if self._writes_copies:
            shutil.rmtree(self._folder, ignore_errors=True)

    def _copy_to_nodes(self, path: Path, name: str) -> Path:
        """Broadcast rank 0's file to the leaders of the other nodes, and return its path on this node."""
        # The job writes its own files beside these, such as its next local state.
        local_path = self._folder / f"received-{name}" if self._on_remote_node else path
        if self._ranks.rank in self._leaders:
            size = torch.tensor([path.stat().st_size if self._ranks.rank == 0 else 0])
            dist.broadcast(size, src=0, group=self._leader_group)
            if int(size):
                # On a remote node the mapping is shared, so receiving into it writes the file.
                mapped = torch.from_file(
                    str(local_path), shared=self._on_remote_node, size=int(size), dtype=torch.uint8
                )
                for chunk in mapped.split(CHUNK_BYTES):
                    dist.broadcast(chunk, src=0, group=self._leader_group)
        return local_path

    def _is_shared(self, folder: Path | None) -> bool:
        """Return whether all nodes can access the agent's folder, tested with a file that has a unique name."""
        marker = Path()
        if folder is not None:
            marker = folder / f"seen.{secrets.token_hex(8)}"
            marker.touch()

        marker_path = os.fsdecode(_broadcast(self._ranks, os.fsencode(marker)))
        visible_here = Path(marker_path).exists()
        visible_everywhere = bool(self._ranks.minimum(float(visible_here)))

        if folder is not None:
            marker.unlink()
        return visible_everywhere

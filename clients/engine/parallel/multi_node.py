"""Ranks of a client with several nodes, started by torchrun or Slurm.

They wait for jobs that rank 0 gets from the agent.

Rank 0 forwards each job to the others, including the model's bytes for nodes that can't access the agent's folder. If
one rank fails, all end, because the others would wait for it forever; the launcher restarts them.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import hashlib
import json
import logging
import os
import queue
import secrets
import shutil
import signal
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.threads import processors

from ...job import Cancelled, Job
from ...logs import by_lines
from ...task import Task, load_task
from ...trainer.launchers import LaunchedRank
from ..loop import run_job
from ..rank_process import failure
from ..session import Session
from .ranks import Ranks, Store

log = logging.getLogger(__name__)

BEAT_S = 10.0  # interval of empty messages from rank 0 while idle, to detect lost ranks
LOOK_S = 0.5  # between two checks for failed ranks and for the agent
CAUSE_S = 1.5  # between the loss of a peer and the report of its cause
COME_S = 600.0  # timeout for all ranks to join the store
CHUNK = 64 << 20  # bytes per message to other nodes
FAILED = "failed"  # the store's key for a rank's final error


class RankEnded(BaseException):
    """The launcher ends this rank. Not an Exception, which a task might catch."""


def serve(place: LaunchedRank, path: Path | None, *, wait_s: float = 600.0) -> int:
    """Run the agent's jobs until it ends; returns the exit code, 0 if the agent ended normally.

    path: of the agent's socket, on rank 0, which must be on the agent's machine. wait_s: how long to wait for an agent
    that has not started or has disconnected.
    """
    faulthandler.enable()
    by_lines()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _end)
    os.environ |= {"RANK": str(place.rank), "WORLD_SIZE": str(place.world), "LOCAL_RANK": str(place.local)}
    if "OMP_NUM_THREADS" not in os.environ:
        torch.set_num_threads(max(1, processors() // place.here))
    import_module("torch._dynamo")  # optimizers would import it later, and it would then keep the process group forever
    store = _store(place)
    agent = AgentConnection(path, place, store, wait_s) if path is not None and place.rank == 0 else None
    copies: JobFileCopies | None = None
    try:
        ranks = Ranks.gather(place, store)
        copies = JobFileCopies(ranks, place, agent.folder if agent else None)
        _work(ranks, agent, copies)
    except BaseException as error:
        report = failure(error, place.world)
        if agent is not None:
            agent.lost("the launcher has ended the ranks") if isinstance(error, RankEnded) else agent.failed(report)
        elif not report.get("echo") and not isinstance(error, RankEnded):
            with contextlib.suppress(RuntimeError):  # the store ends with rank 0
                store.set(FAILED, json.dumps({"rank": place.rank, "failed": report}))
                store.check([FAILED])  # waits for the response
        if isinstance(error, OperatorError):
            log.error("this rank cannot go on", extra={"rank": place.rank, "why": error.detail})
        if copies is not None:
            copies.remove()
        os._exit(1)  # a normal exit would wait for collectives without other ranks
    copies.remove()
    if agent is not None:
        agent.stop_watching()
    dist.destroy_process_group()
    gc.collect()  # ends the threads of Gloo, which can abort the process while Python shuts down
    return 0


def _end(number: int, _: object) -> None:
    raise RankEnded(signal.Signals(number).name)


def _store(place: LaunchedRank) -> Store:
    try:
        store = dist.TCPStore(  # pyright: ignore[reportPrivateImportUsage]: documented
            place.host,
            place.port,
            world_size=place.world,
            is_master=place.rank == 0 and not place.served,
            timeout=timedelta(seconds=COME_S),
            wait_for_workers=False,
        )
    except (RuntimeError, dist.DistError) as error:
        raise OperatorError(
            f"rank {place.rank} cannot reach the other ranks at {place.host}:{place.port}: "
            f"{str(error).splitlines()[0]}. Set --rendezvous host:port to rank 0's machine"
        ) from None
    return dist.PrefixStore(f"murmur/{place.start}", store)  # pyright: ignore[reportPrivateImportUsage]: documented


def _work(ranks: Ranks, agent: AgentConnection | None, copies: JobFileCopies) -> None:
    made: tuple[str, Task, Session] | None = None
    for word in _words(ranks, agent):
        if "end" in word:
            if not word["end"]:
                raise OperatorError("no agent connected: start `murmur client join` on rank 0's machine")
            return
        job = copies.fit(Job.from_json(word["job"]))
        named = json.dumps([word["task"], job.task_options, job.run])  # each run reads the current data
        if made is None or made[0] != named:
            task = load_task(word["task"]["reference"], word["task"]["options"], job.task_options)
            made = named, task, Session(ranks, enforce=True)
        _, task, session = made
        try:
            result = run_job(task, job, session=session, report=_reporter(agent, job), stop=_stopper(agent, job))
        except Cancelled as words:
            answer: dict[str, Any] = {"cancelled": words.detail}
        else:
            answer = {"done": result.to_json()}
        copies.drop()
        if agent is not None:
            agent.answer(job, answer)


def _reporter(agent: AgentConnection | None, job: Job) -> Callable[[Any], None] | None:
    return None if agent is None else lambda p: agent.send({"progress": p.to_json(), "job": job.id})


def _stopper(agent: AgentConnection | None, job: Job) -> Callable[[], bool] | None:
    return None if agent is None else lambda: agent.cancelled == job.id


def _words(ranks: Ranks, agent: AgentConnection | None) -> Iterator[dict[str, Any]]:
    """Yield the agent's requests on every rank, as JSON, because data from the network must not be unpickled."""
    while True:
        word = b""
        if agent is not None:
            with contextlib.suppress(queue.Empty):
                word = json.dumps(agent.asked.get(timeout=BEAT_S)).encode()
        if message := _broadcast(ranks, word):
            yield json.loads(message)


def _broadcast(ranks: Ranks, word: bytes) -> bytes:
    """Rank 0's bytes, on every rank."""
    size = torch.tensor([len(word)])
    ranks.tell(size)
    text = torch.frombuffer(bytearray(word if ranks.rank == 0 else bytes(int(size))) or bytearray(1), dtype=torch.uint8)
    ranks.tell(text)
    return text.numpy().tobytes()[: int(size)]


class AgentConnection:
    """Rank 0's connection to the agent, which may start later, disconnect, and return.

    asked: its messages. cancelled: the job that it has cancelled or abandoned.
    """

    def __init__(self, path: Path, place: LaunchedRank, store: Store, wait_s: float) -> None:
        self.folder = path.parent
        self.asked: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        self.cancelled = ""
        self._path = path
        self._wait_s = wait_s
        self._store = store
        self._hello = {"world": place.world, "nodes": place.nodes, "pid": os.getpid()}
        self._link: Connection | None = None
        self._sending = threading.Lock()
        self._busy = ""
        threading.Thread(target=self._read, name="agent", daemon=True).start()
        another: Any = store  # torch's stubs lack clone()
        self._ended = threading.Event()
        self._watcher = threading.Thread(target=self._watch, args=(another.clone(),), name="ranks", daemon=True)
        self._watcher.start()

    def stop_watching(self) -> None:
        """End the thread that watches the other ranks; it must not be inside torch when Python shuts down."""
        self._ended.set()
        self._watcher.join()

    def send(self, message: Mapping[str, Any]) -> None:
        """Send a message to the agent, if it is connected."""
        with self._sending, contextlib.suppress(OSError):
            if self._link is not None:
                self._link.send_bytes(json.dumps(message).encode())

    def answer(self, job: Job, message: Mapping[str, Any]) -> None:
        self._busy = ""
        self.send({**message, "job": job.id})

    def failed(self, report: dict[str, Any]) -> None:
        """Report rank 0's error; if it was caused by a lost peer, report that peer's error instead."""
        if not report.get("echo"):
            self.send({"failed": report})
        else:
            self.lost("a process on this client's nodes is gone: " + report["detail"].splitlines()[-1])

    def lost(self, words: str) -> None:
        """Report a failed rank's error, or else that the ranks are gone; the agent's next job needs new ones."""
        until = time.monotonic() + CAUSE_S
        while time.monotonic() < until:
            with contextlib.suppress(RuntimeError):
                if self._store.check([FAILED]):
                    return self.send(json.loads(self._store.get(FAILED)))
            time.sleep(0.1)
        self.send({"died": words, "signal": int(signal.SIGTERM)})

    def _watch(self, store: Store) -> None:
        """End this process if another rank has failed, because NCCL would not notice for minutes."""
        while not self._ended.wait(LOOK_S):
            with contextlib.suppress(RuntimeError):
                if store.check([FAILED]):
                    self.send(json.loads(store.get(FAILED)))
                    os._exit(1)

    def _read(self) -> None:
        while (link := self._connected()) is not None:
            with contextlib.suppress(OSError, EOFError):
                while self._take(json.loads(link.recv_bytes())):
                    pass
                return
            self.cancelled = self._busy
            with self._sending:
                self._link = None
                link.close()
            log.warning("the agent is gone", extra={"waits_s": self._wait_s})
        self.asked.put({"end": False})

    def _connected(self) -> Connection | None:
        """A new connection; None if no agent connected in time."""
        until = time.monotonic() + self._wait_s
        log.info("waiting for the agent", extra={"socket": str(self._path), "host": socket.gethostname()})
        while time.monotonic() < until:
            link = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            try:
                link.connect(str(self._path))
            except OSError:
                link.close()
                time.sleep(LOOK_S)
                continue
            with self._sending:
                self._link = Connection(link.detach())
            self.send({"hello": self._hello})
            return self._link
        return None

    def _take(self, message: dict[str, Any]) -> bool:
        """Handle a message; returns whether more will follow."""
        if "cancel" in message:
            self.cancelled = str(message["cancel"])
        elif "end" in message:
            if self._busy:
                os._exit(1)  # the others lose this peer and end, too
            self.asked.put({"end": True})
        else:
            self.cancelled, self._busy = "", str(message["job"]["id"])
            self.asked.put(message)
            self.send({"begun": True, "job": self._busy})
        return "end" not in message


class JobFileCopies:
    """Copies of a job's files for nodes that can't access the agent's folder; unused if all can.

    Methods are collectives.
    """

    def __init__(self, ranks: Ranks, place: LaunchedRank, folder: Path | None) -> None:
        """folder: the agent's, on rank 0."""
        self._ranks = ranks
        first = torch.zeros(place.world, dtype=torch.int64)
        first[place.rank] = place.local == 0
        dist.all_reduce(first)
        self._firsts = [int(rank) for rank in first.nonzero()]
        self._group: Any = dist.new_group(self._firsts, backend="gloo")
        name = hashlib.sha256(f"{place.host}:{place.port}/{place.start}/{place.node}".encode()).hexdigest()[:16]
        self._folder = Path(tempfile.gettempdir()) / f"murmur-{os.getuid()}-{name}"
        self._away = place.node > 0
        self._writes = place.node > 0 and place.local == 0
        self.shared = self._is_shared(folder)
        if not self.shared:
            log.info("the nodes do not share the agent's folder: models are sent", extra={"node": place.node})

    def fit(self, job: Job) -> Job:
        """The job with paths that this rank can read."""
        if self.shared:
            return job
        if self._writes:
            shutil.rmtree(self._folder, ignore_errors=True)  # files of a killed process
            self._folder.mkdir(mode=0o700)
        model = self._bring(job.model, "model")
        own = self._bring(job.own, "own") if job.own is not None else None
        self._ranks.least(0.0)  # ranks that are not the first on their node wait here until the files are complete
        update = self._folder / "update" if self._away else job.update
        # Each rank would look for its own checkpoint, and the agent could not delete those on other machines.
        return replace(job, model=model, own=own, update=update, checkpoint=None)

    def drop(self) -> None:
        """Delete the copies when they are no longer needed."""
        if not self.shared:
            self._ranks.least(0.0)
            self.remove()

    def remove(self) -> None:
        if self._writes:
            shutil.rmtree(self._folder, ignore_errors=True)

    def _bring(self, path: Path, name: str) -> Path:
        mine = self._folder / name if self._away else path
        if self._ranks.rank in self._firsts:
            size = torch.tensor([path.stat().st_size if self._ranks.rank == 0 else 0])
            dist.broadcast(size, src=0, group=self._group)
            if int(size):
                whole = torch.from_file(str(mine), shared=self._away, size=int(size), dtype=torch.uint8)
                for chunk in whole.split(CHUNK):
                    dist.broadcast(chunk, src=0, group=self._group)
        return mine

    def _is_shared(self, folder: Path | None) -> bool:
        """Whether all nodes can access the agent's folder, tested with a file that has a unique name."""
        mark = folder / f"seen.{secrets.token_hex(8)}" if folder is not None else Path()
        if folder is not None:
            mark.touch()
        sees = Path(os.fsdecode(_broadcast(self._ranks, os.fsencode(mark)))).exists()
        shared = bool(self._ranks.least(float(sees)))
        if folder is not None:
            mark.unlink()
        return shared

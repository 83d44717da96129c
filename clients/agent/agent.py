"""The agent: a small process that asks its coordinator for work and runs it in a trainer.

    python -m murmur.clients.agent.agent --dir DIR

It imports no torch and accepts no connections from the coordinator. SIGTERM and SIGINT end it and its trainers within
seconds; it reports current work as failed, so that the round does not wait for it. After a kill, a restarted agent gets
its assignments again and resumes plain rounds (see `work_folders`).
"""

from __future__ import annotations

import argparse
import fcntl
import logging
import os
import shlex
import signal
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import Protocol

from murmur.aggregation.algorithm.installed import digest, installed
from murmur.protocol.algorithms import stated
from murmur.protocol.errors import (
    BadRequest,
    MurmurError,
    NotApproved,
    NotAuthenticated,
    OperatorError,
    PrivacyRefusal,
    ProtocolMismatch,
    TooLate,
    Unavailable,
)
from murmur.protocol.messages import AgentInfo, Assignment, Poll
from murmur.protocol.system.folders import require_writable

from .. import logs
from ..flower.defaults import app_defaults
from ..identity import load_identity
from ..settings import Settings, TaskEntry, load_settings, with_tasks
from ..site.page_server import SitePage
from ..site.stop_switch import refusal
from ..task_code import task_code
from ..trainer.multi_node import Nodes
from ..trainer.trainer import Trainer
from .agent_state import AgentState, Trains
from .conversation import Conversation
from .coordinator_api import Link
from .enrolment import agent_info, enrol
from .first_start import enrol_once
from .studies import table_options

__all__ = ["Agent", "enrol", "main"]

log = logging.getLogger(__name__)

APPROVAL_S = 5.0  # between two checks whether an admin has approved the key
REFUSED_S = 60.0  # after a response that requires human action
SHORTEST_S = 0.05  # minimum between two polls
LONGEST_S = 3600.0
SWITCH_S = 0.5  # between two checks of the site's stop switch
IDLE_S = 60.0  # after its last job, a trainer gives its GPU memory back
FAREWELL_S = 3.0  # for reporting unfinished work at the end


class Keeps(Trains, Protocol):
    """A trainer with the methods for its whole lifetime."""

    def warm(self) -> None: ...

    def close(self) -> None: ...


MakeTrainer = Callable[[str, TaskEntry], Keeps]


class Agent:
    """One client's agent: `run` it in one thread, `stop` it from another."""

    def __init__(
        self, settings: Settings, *, link: Link | None = None, make_trainer: MakeTrainer | None = None
    ) -> None:
        """link, make_trainer: for tests, and for agents inside another process.

        Raises OperatorError if the directory does not belong to an enrolled client, or another agent uses it.
        """
        self.settings = settings
        identity = load_identity(settings.key_file)
        self._lock = _lock(settings.directory / "agent.lock")
        self._site = AgentState(settings, identity)
        self._link = link or Link(
            settings.coordinator,
            name=settings.name,
            identity=identity,
            ca=settings.ca_file if settings.ca_file.exists() else None,
            proxy=settings.proxy,
        )
        self._link.before_sending = self._site.before_sending
        files = installed(settings.algorithms)
        self._link.algorithms = ",".join(stated(name, digest(file)) for name, file in files.items())
        self._site.link = self._link
        self._site.use_policy(settings.policy)
        make = make_trainer or self._make_trainer
        self._trainers: Mapping[str, Keeps] = {name: make(name, entry) for name, entry in settings.tasks.items()}
        self._info = agent_info(settings)
        self._reports_code = True
        port = settings.site.port
        self.page = SitePage(self._site, port) if port != "off" else None
        self._conversations: dict[str, tuple[Conversation, threading.Thread]] = {}
        self._changing = threading.Lock()  # held while a conversation starts or ends, and while the agent stops
        self._stopped = threading.Event()
        self._waiting_for_approval = False

    def run(self) -> None:
        """Run until stopped; raises ProtocolMismatch if the coordinator needs another release."""
        facts = {"client": self.settings.name, "url": self.settings.coordinator}
        log.info("agent started", extra={**facts, "tasks": sorted(self._trainers)})
        try:
            for trainer in self._trainers.values():
                trainer.warm()
            if self.page is not None:
                self.page.start()
                log.info("site page", extra={"url": self.page.url, "link": "murmur client site prints it"})
            threading.Thread(target=self._watch_site, name="switch", daemon=True).start()
            self._site.reporter.send(self._link)  # before the first poll, so that no round asks a site that can't work
            threading.Thread(target=self._keep_reporting, name="availability", daemon=True).start()
            steward = self._site.steward.run
            threading.Thread(target=steward, args=(self._link, self._stopped), name="steward", daemon=True).start()
            self._info = self._info.model_copy(update={"defaults": app_defaults(self.settings.tasks, self._stopped)})
            while not self._stopped.is_set():
                self._stopped.wait(self._ask())
        finally:
            self._close()
            log.info("agent stopped", extra=facts)

    def stop(self) -> None:
        """End `run` from another thread; reports unfinished work if the coordinator can be reached."""
        self._site.reporter.shutting_down = True
        farewell = threading.Thread(target=self._site.reporter.send, args=(self._link,), daemon=True)
        farewell.start()
        farewell.join(FAREWELL_S / 2)
        with self._changing:
            self._stopped.set()
            talks = list(self._conversations.values())
        for conversation, _ in talks:
            conversation.cancel(Unavailable("the agent is stopping"))
        for _, thread in talks:
            thread.join(FAREWELL_S)
        self._link.abort()

    def _watch_site(self) -> None:
        """End current work soon after the site was stopped, pause it outside its hours, and free idle GPUs."""
        before = None
        while not self._stopped.wait(SWITCH_S):
            wait = self._site.reporter.site_wait()
            code = wait and wait.code
            if code != before and "stopped" in (code, before):
                log.warning("stopped by the site" if code == "stopped" else "resumed by the site")
            elif code != before and wait and code == "hours":
                log.info("outside the site's hours", extra={"until": wait.detail})
            before = code
            for conversation, _ in list(self._conversations.values()) if wait else ():
                if code == "stopped":
                    conversation.cancel(refusal())
                else:
                    conversation.pause()
            for task, trainer in self._trainers.items():
                if wait or self._site.turns.unused_s(task) > IDLE_S:
                    trainer.free_gpu()  # has no effect during a job

    def _keep_reporting(self) -> None:
        while not self._stopped.wait(SWITCH_S):
            self._site.reporter.send(self._link)

    def _ask(self) -> float:
        """Poll once and handle the response; returns the seconds until the next poll. A stopped site does not poll."""
        if self._site.switch.stopped():
            return SWITCH_S
        busy = {key: conversation.heartbeat for key, (conversation, _) in list(self._conversations.items())}
        try:
            work = self._link.poll(Poll(info=self._about(), busy=busy))
        except NotApproved:
            if not self._waiting_for_approval:
                self._waiting_for_approval = True
                fingerprint = self._site.identity.fingerprint
                log.warning("waiting for an admin to approve this client", extra={"fingerprint": fingerprint})
            return APPROVAL_S
        except ProtocolMismatch:
            raise
        except PrivacyRefusal:
            return SWITCH_S  # the site was stopped meanwhile
        except Unavailable:
            return SHORTEST_S  # only an aborted connection raises this here
        except NotAuthenticated as error:
            log.error("the coordinator does not accept this client", extra={"why": error.detail})
            return REFUSED_S
        except MurmurError as error:
            if isinstance(error, BadRequest) and self._reports_code:  # an older coordinator
                self._reports_code = False
                return SHORTEST_S
            if isinstance(error, BadRequest) and self._info.defaults:  # an older coordinator
                self._info = self._info.model_copy(update={"defaults": {}})
                return SHORTEST_S
            log.error("the coordinator refused a poll", extra={"code": error.code, "why": error.detail})
            return REFUSED_S
        if self._waiting_for_approval:
            self._waiting_for_approval = False
            log.info("this client was approved")
        for key in work.void:
            if (void := self._conversations.get(key)) is not None:
                void[0].cancel(TooLate("cancelled by the coordinator"))
        if work.assignment is not None:
            if work.model:
                self._site.models.keep(work.assignment, work.model)
            self._begin(work.assignment)
        return min(LONGEST_S, max(SHORTEST_S, work.next_poll_s))

    def _about(self) -> AgentInfo:
        studies = self._site.studies.look()
        tasks = self.settings.tasks if self._reports_code else {}
        codes = {name: code for name, entry in tasks.items() if (code := task_code(entry.reference))}
        return self._info.model_copy(update={"studies": studies, "code": codes})

    def _begin(self, assignment: Assignment) -> None:
        earlier = self._conversations.get(assignment.id)
        if earlier is not None and earlier[0].assignment.fence >= assignment.fence:
            return
        trainer = self._trainers.get(assignment.task)
        # Created before the earlier one ends, so that it can take over its files.
        conversation = Conversation(assignment, site=self._site, link=self._link, trainer=trainer)
        if earlier is not None:
            before, thread = earlier
            before.cancel(TooLate("it was assigned again"))
            thread.join(FAREWELL_S)

        def talk() -> None:
            try:
                with self._site.models.holding(assignment):
                    conversation.run()
            finally:
                with self._changing:
                    if self._conversations.get(assignment.id, (None,))[0] is conversation:
                        del self._conversations[assignment.id]

        thread = threading.Thread(target=talk, name=f"conversation {assignment.id}", daemon=True)
        with self._changing:
            if not self._stopped.is_set():
                self._conversations[assignment.id] = (conversation, thread)
                thread.start()

    def _make_trainer(self, name: str, entry: TaskEntry) -> Trainer:
        workdir = self.settings.workdir / "trainers" / name
        workdir.mkdir(parents=True, exist_ok=True)
        if name in self.settings.studies:
            return Trainer(entry.reference, table_options(self.settings, name), processes=1, workdir=workdir)
        start = shlex.join(("murmur", "client", "ranks", "--dir", str(self.settings.directory), "--task", name))
        nodes = Nodes(workdir, self.settings.nodes, start) if self.settings.nodes > 1 else None
        return Trainer(entry.reference, entry.options, processes=self.settings.ranks, workdir=workdir, nodes=nodes)

    def _close(self) -> None:
        self._stopped.set()
        for trainer in self._trainers.values():
            trainer.close()
        for _, thread in list(self._conversations.values()):
            thread.join(FAREWELL_S)
        self._link.close()
        if self.page is not None:
            self.page.close()
        self._site.record.close()
        os.close(self._lock)


def _lock(path: Path) -> int:
    """Lock a file as long as this process lives, because two agents of one client would compete for its work."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise OperatorError(f"another agent is already running in {path.parent}") from None
    return descriptor


def main(argv: Sequence[str] | None = None, *, tasks: Mapping[str, TaskEntry] | None = None) -> int:
    """Run a directory's agent until SIGTERM or SIGINT; returns the exit code. Raises OperatorError before it starts.

    tasks: in addition to those of its client.toml; their files are relative to the current folder.
    """
    parser = argparse.ArgumentParser(
        prog="murmur.clients.agent.agent", description="Run the agent of an enrolled client."
    )
    parser.add_argument("--dir", type=Path, required=True, help="the client's directory, made by enrolment")
    parser.add_argument("--verbose", action="store_true", help="log more")
    options = parser.parse_args(argv)
    logs.of_service(logging.DEBUG if options.verbose else logging.INFO)
    if options.dir.exists():
        require_writable(options.dir)
    enrol_once(options.dir)
    agent = Agent(with_tasks(load_settings(options.dir), tasks or {}))
    ended = threading.Event()
    failures = list[MurmurError]()

    def run() -> None:
        try:
            agent.run()
        except MurmurError as error:
            failures.append(error)
        finally:
            ended.set()

    def on_signal(number: int, _: FrameType | None) -> None:
        log.info("stopping", extra={"signal": signal.Signals(number).name})
        signal.signal(number, signal.SIG_DFL)  # a second signal ends the process immediately
        ended.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, on_signal)
    thread = threading.Thread(target=run, name="agent")
    thread.start()
    if agent.page is not None and sys.stderr.isatty():  # only for a person at the terminal, not for logs
        sys.stderr.write(f"this site's own page (the link logs in once): {agent.page.link()}\n")
    while not ended.wait(0.5):  # a signal that reaches another thread does not wake this one, which runs its handler
        pass
    agent.stop()
    thread.join()
    for failure in failures:
        log.error("the agent cannot continue", extra={"code": failure.code, "why": failure.detail})
    return 1 if failures else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except MurmurError as problem:
        sys.exit(f"error: {problem.detail}")

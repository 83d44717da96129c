"""The agent: a small process that asks its coordinator for work and runs it in a trainer.

    python -m murmur.clients.agent.agent --dir DIR

It imports no torch and accepts no connections from the coordinator. SIGTERM and SIGINT end it and its trainers within
seconds; it reports current work as failed, so that the round does not wait for it. A restarted agent continues the
trainings of rounds that are still open (see `trainings`).
"""

import argparse
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from murmur.aggregation.algorithm.installed import digest, installed
from murmur.engine.machine.fork_server import ForkServer, use_fork_server
from murmur.protocol.algorithms import short_digest
from murmur.protocol.errors import (
    MurmurError,
    NotApproved,
    NotAuthenticated,
    OperatorError,
    PrivacyRefusal,
    Replayed,
    TooLate,
    Unavailable,
)
from murmur.protocol.messages import AnnouncedPolicy, Assignment, Poll, Progress, Work
from murmur.protocol.system import logs
from murmur.protocol.system.commands import command_line
from murmur.protocol.system.folders import require_writable
from murmur.protocol.system.locks import try_lock, unlock
from murmur.protocol.task_references import OFFERS

from ..flower_defaults import app_runs
from ..identity import load_identity
from ..launcher.launcher import Launcher
from ..machines.roster import Roster
from ..machines.secret import secret_of_agent
from ..offers.trainer import OfferTrainer
from ..offers.workplace import remove_workplaces
from ..settings import Settings, TaskEntry, load_settings, with_tasks
from ..site.page_server import SitePage
from ..site.prepared_data import cache_option
from ..site.stop_switch import refusal
from ..trainer.multi_node import Nodes
from ..trainer.trainer import Trainer
from .agent_state import AgentState
from .catching_up import CatchingUp
from .conversation import Conversation
from .coordinator_api import Link
from .ended_runs import EndedRuns
from .enrolment import agent_info, enrol
from .first_start import enrol_once
from .last_rounds import LastRounds
from .moving import Moving
from .studies import table_options
from .task_reports import installed_codes, open_arguments
from .task_trainer import MakeTrainer, TaskTrainer
from .totals_answers import OwnAnswer
from .trainers import ManagedTrainer
from .trainings import ASK_S, Trainings
from .work_folders import work_digest
from .workdir import claim_workdir

__all__ = ["Agent", "enrol", "main"]

log = logging.getLogger(__name__)

APPROVAL_S = 5.0  # between two checks whether an admin has approved the key
REFUSED_S = 60.0  # after a response that requires human action
MIN_POLL_PAUSE_S = 0.05  # limits of the pause between two polls, whatever the coordinator asks for
MAX_POLL_PAUSE_S = 3600.0
OUTPUT_REQUESTS_S = 15.0  # between two questions whether an admin asks for a script's output
SWITCH_S = 0.5  # between two checks of the site's stop switch
IDLE_S = 60.0  # after its last job, a trainer gives its memory back, unless a script waits for its next round
FAREWELL_S = 3.0  # for reporting unfinished work at the end


class _ActiveConversation(NamedTuple):
    """A conversation and the thread that runs it."""

    conversation: Conversation
    thread: threading.Thread


class Agent:
    """One client's agent: `run` it in one thread, `stop` it from another."""

    def __init__(
        self, settings: Settings, *, link: Link | None = None, make_trainer: MakeTrainer | None = None
    ) -> None:
        """Lock the client's folders, and prepare its connection, its trainers and the site's page.

        `link` and `make_trainer` replace the defaults in tests, and for agents inside another process.

        Raises:
            OperatorError: The directory does not belong to an enrolled client, or another agent uses it or its working
                folder.
        """
        identity = load_identity(settings.key_file)
        self._lock = _lock(settings.directory / "agent.lock")
        self._workdir_lock = claim_workdir(settings)
        self._site = AgentState(settings, identity)
        self._trainings = Trainings(self._site)
        self._ended_runs = EndedRuns(self._site)
        remove_workplaces(settings)

        self._link = link or Link.of_site(settings)
        # This writes each request to the site's record, and blocks most requests while the site is stopped.
        self._link.before_sending = self._site.before_sending
        self._site.link = self._link
        self._catching_up = CatchingUp(self._site, self._link)

        self._machines: Roster | None = None
        if settings.machines:
            secret = secret_of_agent(settings.directory)
            self._machines = Roster(settings.machines, settings.machines_port, settings.workdir, secret=secret)
        self._create_trainer = make_trainer or self._make_trainer
        self._trainers: Mapping[str, TaskTrainer] = {}  # it is replaced when it grows, because threads loop over it
        self._add_trainers()
        algorithms = {name: short_digest(digest(file)) for name, file in installed(settings.algorithms).items()}
        self._info = agent_info(settings).model_copy(update={"algorithms": algorithms})
        self._polled_settings: dict[str, Any] | None = None  # what the current poll says about them
        port = settings.site.port
        self.page = SitePage(self._site, port) if port != "off" else None

        self._conversations: dict[str, _ActiveConversation] = {}  # by assignment id
        # Held while a conversation starts or ends, and while the agent stops.
        self._conversations_lock = threading.Lock()
        self._last_rounds = LastRounds(self._site.switch, self._site.reporter)
        self._stopped = threading.Event()
        self._waiting_for_approval = False
        self._tidying_errors = set[str]()

    @property
    def settings(self) -> Settings:
        """The current settings, with the edits of client.toml."""
        return self._site.settings

    def run(self) -> None:
        """Start the trainers, the site's page and the background threads, then poll for work until `stop`."""
        facts = {"client": self.settings.name, "url": self.settings.coordinator}
        log.info("agent started", extra={**facts, "tasks": sorted(self._trainers)})
        try:
            for trainer in self._trainers.values():
                # Start its processes in the background, so that the first job does not wait for imports.
                trainer.warm()
            if self.page is not None:
                self.page.start()
                page_command = command_line("murmur", "client", "site", dir=self.settings.directory)
                log.info("site page", extra={"url": self.page.url, "link": f"{page_command} prints it"})

            self._review_last_rounds()  # before the first poll: a restart must not start another round
            threading.Thread(target=self._enforce_switch_and_hours, name="switch", daemon=True).start()
            self._site.reporter.send(self._link)  # before the first poll, so that no round asks a site that can't work
            threading.Thread(target=self._keep_reporting, name="availability", daemon=True).start()
            self._continue_late_work()  # before the first poll, which would otherwise end it
            threading.Thread(target=self._keep_asking_about_rounds, name="rounds", daemon=True).start()
            if self.settings.coordinator.startswith("https:"):
                moving = Moving(self.settings, self._link)
                threading.Thread(target=moving.run, args=(self._stopped,), name="moving", daemon=True).start()
            # The steward's thread describes new runs and notifies the site's data steward.
            steward = self._site.steward
            threading.Thread(target=steward.run, args=(self._link, self._stopped), name="steward", daemon=True).start()
            watch = self._site.offer_watch
            threading.Thread(target=watch.run, args=(self._link, self._stopped), name="offers", daemon=True).start()

            # Polls carry the runs that the installed Flower apps would start.
            apps = app_runs(self.settings.tasks, self._stopped)
            self._info = self._info.model_copy(update={"apps": apps})
            while not self._stopped.is_set():
                pause_s = self._poll_once()
                self._stopped.wait(pause_s)
        finally:
            self._close()
            log.info("agent stopped", extra=facts)

    def stop(self) -> None:
        """End `run` from another thread, and report unfinished work if the coordinator can be reached."""
        self._site.reporter.shutting_down = True
        farewell = threading.Thread(target=self._site.reporter.send, args=(self._link,), daemon=True)
        farewell.start()
        farewell.join(FAREWELL_S / 2)

        with self._conversations_lock:
            self._stopped.set()
            active = list(self._conversations.values())
        for conversation, _ in active:
            conversation.cancel(Unavailable("the agent is stopping"))
        for _, thread in active:
            thread.join(FAREWELL_S)
        self._link.abort()

    def _enforce_switch_and_hours(self) -> None:
        """End work soon after a stop or a denial of its code, pause it outside the hours, and free idle trainers."""
        previous_code = None
        while not self._stopped.wait(SWITCH_S):
            with self._conversations_lock:
                self._review_last_rounds()

            wait = self._site.reporter.site_wait()  # None while the site may work
            code = wait.code if wait else None  # "stopped" (by the switch), "shut_down" or "hours"
            if code != previous_code:
                if code == "stopped":
                    log.warning("stopped by the site")
                elif previous_code == "stopped":
                    log.warning("resumed by the site")
                elif wait and code == "hours":
                    log.info("outside the site's hours", extra={"until": wait.why.values["time"]})
            previous_code = code

            for conversation, _ in list(self._conversations.values()):
                conversation.cancel_if_code_is_denied()
                if code == "stopped":
                    conversation.cancel(refusal())
            self._tidy_trainings(self._trainings.enforce_permission)
            if wait:
                for kept in self._trainings.all():
                    kept.training.pause()

            for task, trainer in self._trainers.items():
                is_idle = self._site.turns.unused_s(task) > self._idle_s(task)
                if wait or (is_idle and self._is_launched(task)):
                    trainer.end_scripts()  # not during a job
                if wait or is_idle:
                    trainer.free_memory()

    def _idle_s(self, task: str) -> float:
        """Return how long a task's trainer may keep its GPUs or its allocation after a job."""
        return self.settings.trainer.idle_s if self._is_launched(task) else IDLE_S

    def _is_launched(self, task: str) -> bool:
        return bool(self.settings.trainer.launcher) and task not in self.settings.studies

    def _review_last_rounds(self) -> None:
        """Act on `murmur client stop --after-round`. No conversation may start or end meanwhile."""
        try:
            self._last_rounds.review(self._trainings.all())
        except (OSError, MurmurError) as error:  # such as a full disk; the next check tries again
            log.error("the site cannot stop after its round", extra={"why": str(error)})

    def _continue_late_work(self) -> None:
        for kept in self._trainings.all():
            late = kept.training.work.facts.left_behind
            if late is not None and work_digest(late, self.settings) == kept.training.work.digest:
                self._start_conversation(late)

    def _keep_asking_about_rounds(self) -> None:
        ask_about_scripts_at = ask_about_output_at = 0.0
        while not self._stopped.wait(SWITCH_S):
            self._tidy_trainings(lambda: self._trainings.ask_about_rounds(self._link))
            self._tidy_trainings(self._free_disk)
            if time.monotonic() >= ask_about_scripts_at:
                self._site.trainers.review()
                ask_about_scripts_at = time.monotonic() + ASK_S
            if time.monotonic() >= ask_about_output_at:
                self._fetch_output_requests()
                ask_about_output_at = time.monotonic() + OUTPUT_REQUESTS_S

    def _fetch_output_requests(self) -> None:
        """Ask only if the site has any script's files, so that other idle sites cost the coordinator nothing."""
        with suppress(MurmurError):  # polls meet the same error, and log it
            if self._site.outputs.runs():
                self._site.outputs.note_requests(self._link.output_requests().runs)

    def _free_disk(self) -> None:
        busy_runs = {conversation.assignment.run for conversation, _ in list(self._conversations.values())}
        self._site.disk.tend()
        self._ended_runs.free_disk(self._link, busy_runs)

    def _tidy_trainings(self, tidy: Callable[[], object]) -> None:
        """Take a step that may delete kept updates. Each new error is logged, and the next check tries again."""
        try:
            tidy()
        except (OSError, MurmurError) as error:
            if str(error) not in self._tidying_errors:
                self._tidying_errors.add(str(error))
                log.error("kept updates could not be checked or deleted", extra={"why": str(error)})

    def _keep_reporting(self) -> None:
        own_answer = OwnAnswer(self.settings.name, self._site.identity, self._site.memory)
        while not self._stopped.wait(SWITCH_S):
            self._site.reporter.send(self._link)
            self._site.reload_settings()
            self._announce_edits()
            # A restored folder may have an answer that the staff have withdrawn since.
            if self._catching_up.is_up_to_date:
                own_answer.send_if_due(self._link, self._site.settings.share_totals)

    def _announce_edits(self) -> None:
        """End the current poll if the site's tasks or policy have changed since it began."""
        polled_settings = self._polled_settings
        with suppress(MurmurError):  # the next poll has them in any case
            if polled_settings is not None and not self._link.trouble and polled_settings != self._describe_settings():
                self._link.end_poll()

    def _poll_once(self) -> float:
        """Poll the coordinator once, act on its response, and return the seconds to wait before the next poll.

        A stopped site does not poll.
        """
        try:
            self._catching_up.compare_if_due()
            if self._site.switch.stopped() or self._site.has_unreadable_settings:
                return SWITCH_S

            busy = {key: conversation.heartbeat for key, (conversation, _) in list(self._conversations.items())}
            # A long poll, which is retried without limit while the coordinator is unavailable or of another version.
            work = self._poll_with(busy)
            lost_ids = self._catching_up.compare_if_due()  # the poll may have needed a new token
        except NotApproved:
            if not self._waiting_for_approval:
                self._waiting_for_approval = True
                fingerprint = self._site.identity.fingerprint
                log.warning("waiting for an admin to approve this client", extra={"fingerprint": fingerprint})
            return APPROVAL_S
        except PrivacyRefusal:
            return SWITCH_S  # the site was stopped meanwhile
        except Unavailable:
            return MIN_POLL_PAUSE_S  # only an aborted connection raises this here
        except NotAuthenticated as error:
            log.error("the coordinator does not accept this client", extra={"why": error.detail})
            self._note_refusal(error)
            return REFUSED_S
        except MurmurError as error:
            log.error("the coordinator refused a poll", extra={"code": error.code, "why": error.detail})
            return REFUSED_S

        if self._waiting_for_approval:
            self._waiting_for_approval = False
            log.info("this client was approved")

        unwanted_ids = work.void
        for assignment_id in unwanted_ids:
            if (active := self._conversations.get(assignment_id)) is not None:
                active.conversation.cancel(TooLate("cancelled by the coordinator"))
        if work.assignment is not None and work.assignment.id not in lost_ids:
            if work.model:  # a small model comes with its assignment
                self._site.models.keep(work.assignment, work.model)
            self._start_conversation(work.assignment)
        return min(MAX_POLL_PAUSE_S, max(MIN_POLL_PAUSE_S, work.next_poll_s))

    def _note_refusal(self, error: NotAuthenticated) -> None:
        """Remember that this site's key was refused, so that a restored coordinator learns of the revocation."""
        if not isinstance(error, Replayed) and not error.facts.get("wrong_clock"):
            with suppress(MurmurError):  # such as a full disk; the next refusal tries again
                self._site.memory.refused_key = self._site.identity.fingerprint

    def _poll_with(self, busy: dict[str, Progress]) -> Work:
        """Poll with the current state of the site's studies and settings."""
        studies = self._site.studies.summaries()
        mappings = self._site.studies.mappings()
        settings = self._describe_settings()
        info = self._info.model_copy(update={"studies": studies, "mappings": mappings, **settings})

        self._polled_settings = settings
        try:
            return self._link.poll(Poll(info=info, busy=busy), before_retry=self._catching_up.compare_if_due)
        finally:
            self._polled_settings = None

    def _describe_settings(self) -> dict[str, Any]:
        """Return the fields of `AgentInfo` that an edit of client.toml or of a task changes."""
        settings = self.settings
        policy = AnnouncedPolicy(
            compare_metrics=settings.compare_metrics,
            create_models=bool(settings.policy.create_models),
            require_waiting=settings.policy.require_waiting,
            runs_auto=settings.runs_auto,
            totals_agreed=settings.policy.totals_agreed,
        )
        fields = {"tasks": tuple(sorted(settings.tasks)), "code": installed_codes(settings), "policy": policy}
        return fields | open_arguments(settings, self._site.offers)

    def _start_conversation(self, assignment: Assignment) -> None:
        """Start a conversation about an assignment in a new thread, unless it already has one.

        The coordinator raises an assignment's `fence` each time it assigns it again. A higher fence replaces the
        earlier conversation.
        """
        earlier = self._conversations.get(assignment.id)
        if earlier is not None and earlier.conversation.assignment.fence >= assignment.fence:
            return

        self._ended_runs.note_work(assignment.run)
        self._site.reload_settings()
        if self._site.has_unreadable_settings:  # a later poll brings the assignment again
            return
        self._add_trainers()
        trainer = self._trainers.get(assignment.task)
        conversation = Conversation(
            assignment, site=self._site, trainings=self._trainings, link=self._link, trainer=trainer
        )
        if earlier is not None:
            earlier.conversation.cancel(TooLate("it was assigned again"))
            earlier.thread.join(FAREWELL_S)

        def converse() -> None:
            try:
                # Keep the assignment's model in the cache until the conversation ends.
                with self._site.models.holding(assignment):
                    conversation.run()
            finally:
                with self._conversations_lock:
                    current = self._conversations.get(assignment.id)
                    if current is not None and current.conversation is conversation:
                        del self._conversations[assignment.id]

        thread = threading.Thread(target=converse, name=f"conversation {assignment.id}", daemon=True)
        with self._conversations_lock:
            if not self._stopped.is_set():
                self._conversations[assignment.id] = _ActiveConversation(conversation, thread)
                self._review_last_rounds()
                thread.start()

    def _add_trainers(self) -> None:
        for task in self.settings.tasks.keys() - self._trainers.keys():
            self._trainers = {**self._trainers, task: TaskTrainer(task, self._site, self._create_trainer)}

    def _make_trainer(self, name: str, entry: TaskEntry) -> ManagedTrainer:
        workdir = self.settings.workdir / "trainers" / name
        workdir.mkdir(parents=True, exist_ok=True)
        if entry.reference.startswith(OFFERS):
            return OfferTrainer(
                name, self._site.offers, partial(self._with_task, name, entry), self._site.reporter.queued
            )
        if name in self.settings.studies:
            return Trainer(entry.reference, table_options(self.settings, name), processes=1, workdir=workdir)

        options = entry.options | cache_option(self.settings, name)
        start = self.settings.trainer
        if start.launcher:
            launcher = Launcher(command=start.launcher, queue_s=start.queue_s, while_queued=self._site.reporter.queued)
            return Trainer(entry.reference, options, processes=self.settings.ranks, workdir=workdir, launcher=launcher)

        if self._machines:
            processes = self.settings.processes
            return Trainer(entry.reference, options, processes=processes, workdir=workdir, machines=self._machines)

        ranks_command = command_line("murmur", "client", "ranks", dir=self.settings.directory, task=name)
        nodes = Nodes(workdir, self.settings.nodes, ranks_command) if self.settings.nodes > 1 else None
        return Trainer(entry.reference, options, processes=self.settings.ranks, workdir=workdir, nodes=nodes)

    def _with_task(self, name: str, entry: TaskEntry) -> Settings:
        settings = self.settings
        return settings.model_copy(update={"tasks": {**settings.tasks, name: entry}})

    def _close(self) -> None:
        self._stopped.set()
        self._trainings.close()
        for trainer in self._trainers.values():
            trainer.close()
        if self._machines:
            self._machines.close()
        for _, thread in list(self._conversations.values()):
            thread.join(FAREWELL_S)
        self._link.close()
        if self.page is not None:
            self.page.close()
        self._site.record.close()
        unlock(self._workdir_lock)
        os.close(self._lock)


def _lock(path: Path) -> int:
    """Lock a file as long as this process lives, because two agents of one client would compete for its work."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    if not try_lock(descriptor, strict=True):
        os.close(descriptor)
        raise OperatorError(f"another agent is already running in {path.parent}")
    return descriptor


def main(argv: Sequence[str] | None = None, *, tasks: Mapping[str, TaskEntry] | None = None) -> int:
    """Run a directory's agent until SIGTERM or SIGINT.

    Args:
        argv: The command line's arguments; by default those of this process.
        tasks: Tasks in addition to those of client.toml. Their files are relative to the current folder.

    Returns:
        The exit code: 1 if the agent could not continue, otherwise 0.

    Raises:
        OperatorError: The agent can't start.
    """
    parser = argparse.ArgumentParser(
        prog="murmur.clients.agent.agent", description="Run the agent of an enrolled client."
    )
    parser.add_argument("--dir", type=Path, required=True, help="the client's directory, made by enrolment")
    parser.add_argument("--verbose", action="store_true", help="log more")
    parser.add_argument("--fork-server", type=int, help="file descriptor of a fork server that agents share")
    options = parser.parse_args(argv)
    if options.fork_server is not None:
        use_fork_server(ForkServer.inherited(options.fork_server))
    logs.start_service_log(logging.DEBUG if options.verbose else logging.INFO)

    if options.dir.exists():
        require_writable(options.dir)
    # Enroll first if MURMUR_CLIENT_JOIN has an invitation and the client is not enrolled yet.
    enrol_once(options.dir)
    agent = Agent(with_tasks(load_settings(options.dir), tasks or {}))
    ended = threading.Event()
    failures = list[MurmurError]()

    def run_agent() -> None:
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
    thread = threading.Thread(target=run_agent, name="agent")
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

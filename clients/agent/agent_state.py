"""Shared state of an agent's conversations: its folders, its record, and which job may train."""

import threading
from collections.abc import Callable
from typing import Protocol

import httpx

from murmur.engine.task.job import Job, JobProgress, Result
from murmur.engine.task.local_state import SPARE_BYTES, LocalState
from murmur.protocol import catch_up, moves, totals_answers
from murmur.protocol.availability import ROUTE
from murmur.protocol.data_names import FoundNames
from murmur.protocol.errors import MurmurError, NotFound
from murmur.protocol.joining import route
from murmur.protocol.messages import OpenRound, Progress
from murmur.protocol.omitted import Omitted
from murmur.protocol.site_code import RanWith

from ..identity import Identity
from ..offers.kept_code import SiteCode
from ..offers.watch import OfferWatch
from ..settings import Settings, SitePolicy
from ..site.memory import Memory
from ..site.message_kinds import describe
from ..site.privacy_ledger import FILE as LEDGER
from ..site.privacy_ledger import SiteLedger
from ..site.record import FILE as RECORD
from ..site.record import Record
from ..site.script_outputs import ScriptOutputs
from ..site.steward import Steward
from ..site.stop_switch import Switch, refusal
from ..site.trained_rows import TrainedRows
from .availability import Reporter
from .changed_settings import POLICY_AT_START, SettingsFile
from .coordinator_api import Link
from .disk_space import DiskSpace
from .model_cache import ModelCache
from .peer_journal import PeerJournal
from .studies import SiteStudies
from .trainers import Trainers
from .turns import Turns
from .workdir import recover_workdir

LONG_JOB_S = 3600.0  # for longer trainings, a hundredth may take longer than the coordinator waits for progress


class JobRunner(Protocol):
    """The part of `clients.trainer.Trainer` that a conversation uses."""

    def run(self, job: Job, on_progress: Callable[[JobProgress], None]) -> Result: ...

    def cancel(self) -> None: ...


class AgentState(SiteCode):
    """The state that an agent's conversations and the site's page share.

    Attributes:
        journal: The journal of other clients' keys, and of the sums that this client helped to unmask.
        local_state: The state of each run that stays at this site between rounds.
        disk: The free space, and the runs that wait for more.
        ledger: What the site's data sets have spent on differential privacy.
        record: The site's record of requests, decisions and sent messages.
        memory: The part of the record that the site compares with the coordinator's.
        trained_rows: The part of the record with the rows that have trained them.
        trainers: Those that share the site's memory, with the scripts that wait in them.
        reported_names: The names in the site's data that the coordinator has, by run.
    """

    def __init__(self, settings: Settings, identity: Identity) -> None:
        """Open the site's stores in the client's folders. Raise OperatorError if the journal or ledger is damaged."""
        settings.workdir.mkdir(parents=True, exist_ok=True)
        is_new_workdir = not (settings.workdir / "own").exists()
        self.identity = identity
        policy = settings.policy
        self.journal = PeerJournal(settings.workdir)
        self._require_of_sums(policy)
        self.models = ModelCache(settings.workdir / "models")
        self.local_state = LocalState(settings.workdir / "own", spare_bytes=SPARE_BYTES)
        self.local_state.recover()
        self.local_state.delete_expired()
        self.disk = DiskSpace(settings, self.models, self.local_state)
        self.ledger = SiteLedger(settings.directory / LEDGER)
        self.record = Record(settings.directory / RECORD)
        super().__init__(settings, self.record)
        self.memory = Memory(self.record)
        if is_new_workdir:
            recover_workdir(settings.workdir, self.memory, self.journal, self.local_state)
        self.trained_rows = TrainedRows(self.record)
        self.outputs = ScriptOutputs(settings.workdir)
        self.switch = Switch(settings.directory)
        self.studies = SiteStudies(settings)
        self.turns = Turns(settings.studies)
        self.reporter = Reporter(
            lambda: self.settings.policy, self.switch, self.record, self.turns, self.journal.keys, self.disk
        )
        self.offer_watch = OfferWatch(self.offers, identity, lambda: self.settings, self._may_check_code)
        self.trainers = Trainers(lambda run: ask_open_round(self.link, run) if self.link else None)
        self.reported_names: dict[str, FoundNames] = {}
        self.reported_code: dict[str, str] = {}
        self.reported_with: dict[str, RanWith] = {}
        self.reported_omitted: dict[str, Omitted] = {}
        self.steward = Steward(settings, self.record)
        self.link: Link | None = None  # set by the agent
        self._settings_file = SettingsFile(settings.directory)
        self._settings_lock = threading.RLock()

    def _may_check_code(self) -> bool:
        """Return False while the site may not work, and while a check could take the memory that a script needs."""
        return self.reporter.site_wait() is None and not self.trainers.runs_in_turn()

    def use_policy(self, policy: SitePolicy) -> None:
        """Apply a policy to further assignments, except for the settings in `POLICY_AT_START`."""
        with self._settings_lock:
            unchanged = {name: getattr(self.settings.policy, name) for name in POLICY_AT_START}
            policy = policy.model_copy(update=unchanged)
            self.settings = self.settings.model_copy(update={"policy": policy})
            self._require_of_sums(policy)

    def _require_of_sums(self, policy: SitePolicy) -> None:
        is_strict = policy.require_waiting
        self.journal.require(policy.min_clients, policy.totals_agreed, policy.min_people, is_strict=is_strict)

    def reload_settings(self) -> None:
        """Apply the edits of client.toml to further assignments, as far as that needs no restart."""
        with self._settings_lock:
            edited = self._settings_file.with_edits(self.settings)
            if edited is not self.settings:
                self.settings = edited
                self.use_policy(edited.policy)

    @property
    def has_unreadable_settings(self) -> bool:
        return bool(self._settings_file.problem)

    def before_sending(self, request: httpx.Request) -> None:
        """Record a request before it is sent, or prevent it by raising an error.

        A stopped site only says that it was stopped: it may report its availability and failed assignments, and ask
        for the token that this needs and for what the coordinator knows of it. It may also change its answer about its
        totals, and follow a move. Any other request raises PrivacyRefusal.
        """
        path = route(request.url.path)
        catches_up = request.method == "GET" and path.startswith(catch_up.ROUTE)
        is_always_allowed = path in (ROUTE, totals_answers.ROUTE, moves.ROUTE) or catches_up
        if self.switch.stopped() and not is_always_allowed and describe(request).kind not in {"failure", "token"}:
            raise refusal()
        self.record.outgoing.add(request)


def ask_open_round(link: Link, run: str) -> OpenRound | None:
    """Return the attempt that a run is at, or None if the coordinator does not answer."""
    try:
        return link.open_round(run)
    except NotFound:  # the run was deleted
        return OpenRound(is_finished=True)
    except MurmurError:
        return None


def still_working(shown: Progress, counted: Progress) -> Progress:
    """Return a report that differs from the one shown, and so counts as progress.

    `counted` is the last one with real steps. Its total alternates with the next number, which keeps the share of the
    work. Without a total, the steps only count such reports.
    """
    if not counted.steps:
        return counted.model_copy(update={"step": shown.step + 1})
    return counted.model_copy(update={"steps": counted.steps + 1}) if shown == counted else counted


def coarse_progress(step: int, steps: int, took_s: float) -> tuple[int, int]:
    """Return a job's progress as (parts done, parts in all), in hundredths, or in thousandths for a long job.

    The exact number of steps would reveal how many examples the site has, which a masked round hides. If `steps` is 0,
    the total is unknown and the job counts something else (see `engine.flower`), so `step` is returned as it is.
    """
    if not steps:
        return step, 0

    is_short = not step or took_s * steps / step < LONG_JOB_S
    parts = 100 if is_short else 1000
    return parts * step // max(steps, 1), parts

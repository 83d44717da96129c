"""Shared state of an agent's conversations: its folders, its record, and which job may train."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import httpx

from murmur.protocol.availability import ROUTE
from murmur.protocol.joining import route
from murmur.protocol.messages import COMPARE, CREATE, Progress

from ..identity import Identity
from ..job import Job, JobProgress, Result
from ..local_state import LocalState
from ..settings import Settings, SitePolicy
from ..site.message_kinds import describe
from ..site.privacy_ledger import FILE as LEDGER
from ..site.privacy_ledger import SiteLedger
from ..site.record import FILE as RECORD
from ..site.record import Record
from ..site.steward import Steward
from ..site.stop_switch import Switch, refusal
from .availability import Reporter
from .coordinator_api import Link
from .model_cache import ModelCache
from .peer_journal import PeerJournal
from .studies import SiteStudies
from .turns import Turns
from .work_folders import WorkStore

AT_START = ("resume", "min_people", "require_padding", "totals_agreed")  # of the policy; trainers and stores keep these
LONG_S = 3600.0  # for longer trainings, a hundredth may take longer than the coordinator waits for progress


class Trains(Protocol):
    """The part of `clients.trainer.Trainer` that a conversation uses."""

    def run(self, job: Job, on_progress: Callable[[JobProgress], None]) -> Result: ...

    def cancel(self) -> None: ...

    def free_gpu(self) -> None: ...


class AgentState:
    """Shared state of an agent's conversations.

    front: progress of the job that trains. Waiting conversations repeat it for coordinators of earlier releases.
    trained: the trainer of the last job.
    """

    def __init__(self, settings: Settings, identity: Identity) -> None:
        settings.workdir.mkdir(parents=True, exist_ok=True)
        self.settings = settings
        self.identity = identity
        self.memory = PeerJournal(settings.workdir, settings.policy.min_clients, settings.policy.totals_agreed)
        self.models = ModelCache(settings.workdir / "models")
        self.work_store = WorkStore(settings.workdir, resume=settings.policy.resume)
        self.own = LocalState(settings.workdir / "own")
        self.ledger = SiteLedger(settings.directory / LEDGER)
        self.record = Record(settings.directory / RECORD)
        self.switch = Switch(settings.directory)
        self.studies = SiteStudies(settings)
        self.turns = Turns(settings.studies)
        self.reporter = Reporter(lambda: self.settings.policy, self.switch, self.record, self.turns)
        self.front = Progress(phase="waiting")
        self.trained: Trains | None = None
        self.steward = Steward(settings, self.record)
        self.link: Link | None = None  # set by the agent

    def use_policy(self, policy: SitePolicy) -> None:
        """Apply a policy to further assignments, except for the settings in `AT_START`."""
        policy = policy.model_copy(update={name: getattr(self.settings.policy, name) for name in AT_START})
        self.settings = self.settings.model_copy(update={"policy": policy})
        self.memory.require(policy.min_clients, policy.totals_agreed)
        if self.link:
            allowed = {COMPARE: policy.compare_metrics, CREATE: policy.create_models}
            self.link.allows = tuple(word for word, on in allowed.items() if on)

    def before_sending(self, request: httpx.Request) -> None:
        """Record a message before it is sent. A stopped site only sends that it was stopped."""
        path = route(request.url.path)
        if self.switch.stopped() and path != ROUTE and describe(request).kind not in {"failure", "token"}:
            raise refusal()
        self.record.leaves(request)


def coarse(step: int, steps: int, took_s: float) -> tuple[int, int]:
    """The step rounded to hundredths of the job, or thousandths for a long one.

    The exact number would reveal how many examples the site has, which a masked round hides. If the total is unknown,
    the job counts something else: see `clients.flower`.
    """
    if not steps:
        return step, 0
    parts = 100 if not step or took_s * steps / step < LONG_S else 1000
    return parts * step // max(steps, 1), parts

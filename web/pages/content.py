"""The content of each page, and which parts an event makes stale.

A page consists of fragments, each a macro of the same name in templates/fragments.html or ledgers.html with the page's
board as its argument. The first response has all of them; later, the live stream replaces changed ones. Fragments have
links but no forms, so that input fields and buttons never move, and one rendering is valid for all roles.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property, partial
from typing import Any
from urllib.parse import parse_qsl, urlencode

from murmur.protocol.views import (
    AssignmentView,
    ClientView,
    EventView,
    InvitationView,
    RoundView,
    RunDetail,
    RunView,
    VersionView,
)
from murmur.protocol.views.budgets import BudgetPage, OwnerBudget
from murmur.protocol.views.registry import AliasView, ModelView
from murmur.protocol.views.run_lists import RunPage, RunQuery
from murmur.protocol.views.task_files import differing_tasks

from ..console import Console
from ..run import participation, summary
from ..run.world import WorldFigures, world
from ..text import labels
from . import run_table, study_results
from .alerts import Alert, alerts
from .run_table import Choice, RunColumn

LOG_LINES = 40
LOG_READ = 400  # number of events to read for them
PAGE_ROWS = 50
ENDED_SHOWN = 6
BUDGETS_SHOWN = 10
MODELS_SHOWN = 20
RUNNING_SHOWN = 6  # maximum number of runs in progress on the overview, including paused ones

# Kinds of events. An unknown kind makes everything stale.
KINDS = frozenset(("run", "phase", "client", "progress", "secure", "model", "privacy", "audit", "alias"))
ROUNDS = frozenset(("run", "phase", "client"))


@dataclass(frozen=True, kw_only=True, slots=True)
class Overview:
    now: datetime
    running: list[RunDetail]
    more_running: int
    paused: int
    recent: list[RunView]
    run_count: int
    clients: list[ClientView]
    newest: VersionView | None
    version_count: int
    run_names: dict[str, str]
    planned: dict[str, int]
    log: list[EventView]
    alerts: list[Alert]

    @property
    def active(self) -> list[ClientView]:
        return [c for c in self.clients if c.state == "active"]

    @property
    def online(self) -> int:
        return sum(c.online for c in self.active)

    @property
    def pending(self) -> int:
        return sum(c.state == "pending" for c in self.clients)


@dataclass(frozen=True, kw_only=True, slots=True)
class Runs:
    now: datetime
    page: RunPage
    choice: Choice

    @property
    def columns(self) -> list[RunColumn]:
        return run_table.columns(self.choice, self.page.runs)


@dataclass(frozen=True, kw_only=True, slots=True)
class Run:
    now: datetime
    detail: RunDetail
    log: list[EventView]
    log_scale: bool = False
    world: WorldFigures | None = None

    @property
    def run(self) -> RunView:
        return self.detail.run

    @property
    def secure(self) -> bool:
        return self.detail.run.recipe.secure.on

    @property
    def shown(self) -> RoundView | None:
        """The current attempt; if there is none, the newest one. For a simulation, the last completed one."""
        if not self.run.has_model:
            return None
        if self.run.simulation:  # virtual clients are only known after their round
            return next((r for r in reversed(self.detail.rounds) if r.assignments), None)
        return self.detail.current or (self.detail.rounds[-1] if self.detail.rounds else None)

    @property
    def assignments(self) -> list[AssignmentView]:
        return summary.shown_clients(self.shown) if self.shown else []

    @property
    def metric_names(self) -> list[str]:
        return summary.main_metrics(m.name for m in self.detail.metrics)

    @property
    def values(self) -> dict[tuple[int, str], float]:
        return {(m.version, m.name): m.value for m in self.detail.metrics}

    @property
    def run_names(self) -> dict[str, str]:
        """Empty: the log of one run does not repeat its name."""
        return {}

    @property
    def planned(self) -> dict[str, int]:
        return {self.run.id: self.run.rounds}


@dataclass(frozen=True, kw_only=True)
class Clients:
    """asked: text in a name, a task, and the page, as in the address."""

    now: datetime
    clients: list[ClientView]
    invitations: list[InvitationView]
    asked: dict[str, str]
    studies: list[str]

    @cached_property
    def differing(self) -> dict[str, list[str]]:
        return differing_tasks(self.clients)

    @property
    def pending(self) -> list[ClientView]:
        return [c for c in self.clients if c.state == "pending"]

    @property
    def listed_invitations(self) -> list[InvitationView]:
        """All open invitations, and the newest of the others."""
        return [
            i for n, i in enumerate(self.invitations) if n < ENDED_SHOWN or (not i.used and i.expires_at > self.now)
        ]

    @property
    def tasks(self) -> list[str]:
        return sorted({task for c in self.clients if c.state == "active" for task in c.info.get("tasks", ())})

    @property
    def found(self) -> list[ClientView]:
        """The clients that fit, those online first."""
        name = self.asked.get("name", "").strip().lower()
        task = self.asked.get("task", "")
        fit = (
            c
            for c in self.clients
            if name in f"{c.id} {c.display_name.lower()}" and (not task or task in c.info.get("tasks", ()))
        )
        rank = {"active": 0, "revoked": 1}
        return sorted((c for c in fit if c.state in rank), key=lambda c: (rank[c.state], not c.online, c.id))

    @property
    def page(self) -> int:
        page = self.asked.get("page", "")
        return max(1, int(page)) if page.isdecimal() and len(page) < 7 else 1

    @property
    def shown(self) -> list[ClientView]:
        return self.found[(self.page - 1) * PAGE_ROWS : self.page * PAGE_ROWS]

    def address(self, **changes: str) -> str:
        return urlencode({name: value for name, value in (self.asked | changes).items() if value})


@dataclass(frozen=True, kw_only=True, slots=True)
class Client:
    now: datetime
    client: ClientView


@dataclass(frozen=True, kw_only=True, slots=True)
class Models:
    now: datetime
    versions: list[VersionView]
    total: int
    run: RunView | None
    aliases: list[AliasView]
    models: list[ModelView]
    model_count: int

    @property
    def metric_names(self) -> list[str]:
        return summary.main_metrics(name for v in self.versions for name in v.metrics)


@dataclass(frozen=True, kw_only=True, slots=True)
class Privacy:
    """Runs with differential privacy; for others, the page only shows whose data they used."""

    page: BudgetPage
    owners: list[OwnerBudget]
    owners_page: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Audit:
    entries: int


def overview(console: Console, _: str) -> Overview:
    going_on = console.run_page(RunQuery(state="going", limit=RUNNING_SHOWN))
    running = [console.run(r.id, rounds=summary.PACE_ROUNDS) for r in going_on.runs]
    states = console.run_states()
    clients = console.clients()
    events = [e for e in console.recent_events(None, LOG_READ) if e.kind not in ("progress", "secure")]
    named = console.some_runs(list({e.run: None for e in events if e.run}))
    return Overview(
        now=console.now(),
        running=running,
        more_running=going_on.total - len(going_on.runs),
        paused=states["paused"],
        recent=list(console.run_page(RunQuery(state="over", limit=ENDED_SHOWN)).runs),
        run_count=states.total(),
        clients=clients,
        newest=_newest_model(console),
        version_count=console.count_versions(),
        run_names={r.id: r.name for r in named},
        planned={r.id: r.rounds for r in named},
        log=events[-LOG_LINES:],
        alerts=alerts(running, named, clients, events, console.notices(), now=console.now()),
    )


def _newest_model(console: Console) -> VersionView | None:
    """Return the model of the last finished run that produced one, or else the newest version of any run."""
    finished = console.run_page(RunQuery(state="finished", limit=PAGE_ROWS)).runs
    for finished_run in finished:
        if finished_run.version and finished_run.recipe.run_kind.rules.produces_model:
            return console.versions(finished_run.id, most=1)[0]

    versions, _count = console.model_versions(PAGE_ROWS, 0)
    runs_of_versions = console.some_runs(list({version.run for version in versions}))
    with_model = {run.id for run in runs_of_versions if run.recipe.run_kind.rules.produces_model}
    candidates = [version for version in versions if version.run in with_model]
    # An initial model counts only if there is no trained one.
    return max(candidates, key=lambda version: (version.n > 0, version.created_at), default=None)


def _log(console: Console, run: str | None, *, hidden: tuple[str, ...]) -> list[EventView]:
    """The newest events and earlier milestones, except those of hidden kinds, which are very frequent."""
    events = [e for e in console.recent_events(run, LOG_READ) if e.kind not in hidden]
    return [e for e in events[:-LOG_LINES] if not labels.is_step(e)][-LOG_LINES:] + events[-LOG_LINES:]


def runs(console: Console, address: str) -> Runs:
    """The runs that the page's query string asks for."""
    choice = run_table.choice(address)
    return Runs(now=console.now(), page=console.run_page(choice.query), choice=choice)


def run(console: Console, id: str, *, log_scale: bool = False) -> Run:
    log = _log(console, id, hidden=("progress",))
    # one more for the round in progress, one for the final evaluation
    detail = console.run(id, rounds=participation.ROUNDS + 2)
    lived = world(detail, console.all_rounds(id)) if any(r.world for r in detail.rounds) else None
    return Run(now=console.now(), detail=detail, log=log, log_scale=log_scale, world=lived)


def clients(console: Console, address: str) -> Clients:
    """The clients, with the filter of the page's query string."""
    asked = {name: value for name, value in parse_qsl(address[:400]) if name in ("name", "task", "page")}
    studies = [study.name for study in console.studies()]
    invitations = console.invitations()
    return Clients(now=console.now(), clients=console.clients(), invitations=invitations, asked=asked, studies=studies)


def models(console: Console, run: str, page: int = 1, search: str = "") -> Models:
    """Versions of a run, or of all if `run` is empty, with `PAGE_ROWS` per page. search: in names of models."""
    one = console.run(run, rounds=0).run if run else None
    models, count = console.models(one.name if one else search, MODELS_SHOWN)
    skip = (page - 1) * PAGE_ROWS
    versions, total = (
        (console.versions(run, most=PAGE_ROWS, skip=skip), console.count_versions(run))
        if run
        else console.model_versions(PAGE_ROWS, skip)
    )
    return Models(
        now=console.now(),
        versions=versions,
        total=total,
        run=one,
        aliases=console.aliases(one.name if one else None),
        models=models,
        model_count=count,
    )


def privacy(console: Console, _: str, *, after: str = "", before: str = "", page: int = 1) -> Privacy:
    query = RunQuery(dp=True, limit=BUDGETS_SHOWN, after=after, before=before)
    return Privacy(page=console.budgets(query), owners=console.owners(), owners_page=page)


def audit(console: Console, _: str) -> Audit:
    return Audit(entries=console.audit(limit=1)[1])


@dataclass(frozen=True, kw_only=True, slots=True)
class Page:
    """A live page: how to read its content, and its fragments with the kinds of events that make each stale.

    macros: the template with the fragments. timed: fragments that change with time, because a silent client causes no
    event.
    one_run: the page is about the run in its address; events of other runs are ignored.
    """

    read: Callable[[Console, str], Any]
    fragments: Mapping[str, frozenset[str]]
    timed: tuple[str, ...] = ()
    macros: str = "fragments.html"
    one_run: bool = False

    def stale(self, events: Iterable[EventView]) -> list[str]:
        """Names of the fragments that these events make stale, in the page's order."""
        touched = {e.kind for e in events}
        if touched - KINDS:
            return list(self.fragments)
        return [name for name, kinds in self.fragments.items() if kinds & touched]


LOG = KINDS - {"progress"}
OF_RUN = {
    "run_head": frozenset(("run", "phase")),
    "run_now": ROUNDS,
    "run_charts": frozenset(("model", "phase", "run")),
    "run_cohort": ROUNDS | {"progress"},
    "run_sum": ROUNDS | {"secure"},
    "run_privacy": frozenset(("run", "privacy")),
    "run_rounds": ROUNDS | {"model"},
    "run_people": frozenset(("model", "run")),
    "run_fairness": frozenset(("model", "run")),
    "log": LOG,
}
PAGES: Mapping[str, Page] = {
    "overview": Page(
        read=overview,
        timed=("overview_figures", "overview_clients", "overview_alerts"),
        fragments={
            "overview_figures": frozenset(("run", "client", "model")),
            "overview_alerts": frozenset(("run", "phase", "client", "model", "privacy")),
            "overview_runs": frozenset(("run", "phase", "model")),
            "overview_clients": frozenset(("client",)),
            "overview_model": frozenset(("model", "phase")),
            "log": LOG - {"secure"},
        },
    ),
    "runs": Page(read=runs, fragments={"runs_table": frozenset(("run", "phase", "model"))}),
    "run": Page(read=run, one_run=True, fragments=OF_RUN, timed=("run_now",)),
    "run-log": Page(read=partial(run, log_scale=True), one_run=True, fragments=OF_RUN, timed=("run_now",)),
    "clients": Page(
        read=clients,
        timed=("clients_table",),
        fragments={
            "clients_notice": frozenset(("client",)),
            "clients_table": frozenset(("client",)),
        },
    ),
    "models": Page(
        read=models,
        fragments={
            "aliases_table": frozenset(("alias",)),
            "models_table": frozenset(("model", "run", "phase", "alias")),
        },
    ),
    "study": Page(
        read=study_results.board,
        macros="study_parts.html",
        timed=("study_sites",),
        fragments={"study_sites": frozenset(("client", "audit")), "study_history": frozenset(("run",))},
    ),
    "privacy": Page(
        read=privacy,
        macros="ledgers.html",
        fragments=dict.fromkeys(("privacy_runs", "privacy_owners"), frozenset(("run", "privacy", "model"))),
    ),
    "audit": Page(
        read=audit,
        macros="ledgers.html",
        timed=("audit_notice",),  # sign-ins are in the log but cause no event
        fragments={"audit_notice": frozenset(("audit", "run", "client", "alias"))},
    ),
}

"""The content of each page, and which parts an event makes stale.

A page's board is the object with everything that the page shows. A page consists of fragments, each a macro of the same
name in a template such as fragments.html, with the board as its argument. The first response has all of them; later,
the live stream replaces changed ones. Fragments have links but no forms, so that input fields and buttons never move,
and one rendering is valid for all roles.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property, partial
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode

from murmur.protocol.views import (
    AssignmentView,
    ClientView,
    EventView,
    InvitationView,
    RoundView,
    RunDetail,
    RunView,
    SiteWait,
    VersionView,
)
from murmur.protocol.views.budgets import BudgetPage, OwnerBudget
from murmur.protocol.views.registry import AliasView, ModelView
from murmur.protocol.views.run_lists import RunPage, RunQuery
from murmur.protocol.views.task_files import differing_tasks

from ..console import Console
from ..run import participation, summary
from ..run.alone import AloneBars, baseline_bars
from ..run.world import WorldFigures, world
from ..text.events import is_step
from . import run_table, study_results
from .alerts import Alert, alerts
from .latest_results import LatestResult, latest_results
from .model_choice import ModelChoice, model_choice
from .run_curves import Curves, by_model, curves
from .run_labels import labels_within_models
from .run_table import Choice, RunColumn
from .waiting import Waiting, waiting, what_it_waits_for

LOG_LINES = 40  # of the routine steps of rounds
FAILED_RUNS_READ = 50  # for the alerts, the newest first
FAILURE_EVENTS = 50  # the last ones of a failed run, which say why it has failed
EVENTS_READ = 400  # for a page of a log, and for the alerts about runs that have not failed
PAGE_ROWS = 50
ENDED_SHOWN = 6  # the newest invitations that are listed even if they have ended
ENDED_READ = 12  # the newest ended runs, among which the overview finds its curves and results
CURVES_SHOWN = 3  # models with a chart on the overview
CHOICES_SHOWN = 3  # models whose candidates are shown; the others have a row
ROUNDS_READ = participation.ROUNDS + 2  # with the round in progress and the final evaluation
BUDGETS_SHOWN = 10
MODELS_SHOWN = 20
RUNNING_SHOWN = 6  # maximum number of runs in progress on the overview, including paused ones

# Kinds of events. An unknown kind makes everything stale.
EVENT_KINDS = frozenset(
    ("run", "phase", "client", "progress", "secure", "model", "privacy", "audit", "alias", "baselines")
)
ROUND_EVENTS = frozenset(("run", "phase", "client"))


@dataclass(frozen=True, kw_only=True, slots=True)
class Overview:
    """The board of the overview.

    Attributes:
        running: The first runs in progress, including paused ones.
        running_count: The number of all runs in progress.
        curves: The latest runs of the latest models.
        results: The latest results of studies and evaluations.
        waiting: What waits for a person or a site.
    """

    now: datetime
    running: list[RunDetail]
    running_count: int
    has_runs: bool
    curves: list[Curves]
    results: list[LatestResult]
    waiting: list[Waiting]
    clients: list[ClientView]
    alerts: list[Alert]

    @property
    def current_alerts(self) -> list[Alert]:
        return [alert for alert in self.alerts if not alert.past]

    @property
    def past_alerts(self) -> list[Alert]:
        return [alert for alert in self.alerts if alert.past]

    @property
    def running_by_id(self) -> dict[str, RunDetail]:
        return {detail.run.id: detail for detail in self.running}

    @property
    def running_without_curve(self) -> list[RunDetail]:
        """The runs in progress that no chart has in its legend, such as analyses."""
        charted = {standing.run.id for curves in self.curves for standing in curves.standings}
        return [detail for detail in self.running if detail.run.id not in charted]

    @property
    def active(self) -> list[ClientView]:
        return [client for client in self.clients if client.state == "active"]

    @property
    def online(self) -> int:
        return sum(client.online for client in self.active)

    @property
    def absences(self) -> list[SiteWait]:
        """Why sites that are online take no work, for example outside their hours."""
        return [wait for client in self.active if client.online for wait in client.waits if not wait.run]

    @property
    def outdated(self) -> int:
        return sum(client.outdated for client in self.active)


@dataclass(frozen=True, kw_only=True, slots=True)
class Activity:
    """The board of the overview's log.

    Attributes:
        older: The address of the next page, or "".
        run_names: By id, the names of the runs that the log mentions.
        planned: By id, the planned number of rounds of those runs.
    """

    log: list[EventView]
    older: str
    run_names: dict[str, str]
    planned: dict[str, int]


@dataclass(frozen=True, kw_only=True, slots=True)
class Runs:
    """The board of the list of runs.

    Attributes:
        curves: The best listed runs of the first task.
        waits: By id, what the running runs wait for.
    """

    now: datetime
    page: RunPage
    choice: Choice
    curves: Curves | None
    waits: dict[str, str]

    @property
    def labels(self) -> dict[str, str]:
        return labels_within_models(self.page.runs)

    @property
    def columns(self) -> list[RunColumn]:
        return run_table.columns(self.choice, self.page.runs)


@dataclass(frozen=True, kw_only=True)
class Run:
    """The board of a run's tabs. Each tab reads only what it shows.

    Attributes:
        log: A page of the run's events.
        older: The address of their next page, or "".
        log_scale: Whether the y axes of its charts are logarithmic.
        baselines: Its comparison with training alone, if it has one.
        page: The page of its list of rounds, from 1.
    """

    now: datetime
    detail: RunDetail
    log: Sequence[EventView] = ()
    older: str = ""
    log_scale: bool = False
    world: WorldFigures | None = None
    baselines: AloneBars | None = None
    page: int = 1

    @cached_property
    def charts(self) -> list[summary.Chart]:
        """The chart of each metric, the main one first."""
        return summary.charts(self.detail, log=self.log_scale, partial=participation.left_out(self.detail))

    @property
    def run(self) -> RunView:
        return self.detail.run

    @property
    def secure(self) -> bool:
        return self.detail.run.recipe.secure.on

    @property
    def displayed_round(self) -> RoundView | None:
        """The current attempt; if there is none, the newest one. For a simulation, the last completed one."""
        if self.run.is_preparing:
            return None

        if self.run.simulation:  # virtual clients are only known after their round
            return next((round for round in reversed(self.detail.rounds) if round.assignments), None)
        if self.detail.current:
            return self.detail.current
        return self.detail.rounds[-1] if self.detail.rounds else None

    @property
    def assignments(self) -> list[AssignmentView]:
        return summary.shown_clients(self.displayed_round) if self.displayed_round else []

    @property
    def metric_names(self) -> list[str]:
        return summary.main_metrics(metric.name for metric in self.detail.metrics)

    @property
    def values(self) -> dict[tuple[int, str], float]:
        """The run's metrics by version and name."""
        return {(metric.version, metric.name): metric.value for metric in self.detail.metrics}

    @property
    def run_names(self) -> dict[str, str]:
        """Empty: the log of one run does not repeat its name."""
        return {}

    @property
    def planned(self) -> dict[str, int]:
        """The planned number of rounds, by the run's id."""
        return {self.run.id: self.run.recipe.total_rounds}


@dataclass(frozen=True, kw_only=True)
class Clients:
    """The board of the list of clients.

    Attributes:
        filters: The filters from the page's address: `name` (text in a client's name), `task` and `page`.
        studies: The names of all studies.
    """

    now: datetime
    clients: list[ClientView]
    invitations: list[InvitationView]
    filters: dict[str, str]
    studies: list[str]

    @cached_property
    def differing(self) -> dict[str, list[str]]:
        return differing_tasks(self.clients)

    @property
    def pending(self) -> list[ClientView]:
        return [client for client in self.clients if client.state == "pending"]

    @property
    def listed_invitations(self) -> list[InvitationView]:
        """All open invitations, and the newest of the others."""
        listed: list[InvitationView] = []
        for i, invitation in enumerate(self.invitations):
            is_open = not invitation.used and invitation.expires_at > self.now
            if is_open or i < ENDED_SHOWN:
                listed.append(invitation)
        return listed

    @property
    def tasks(self) -> list[str]:
        """The tasks that approved clients offer."""
        active = [client for client in self.clients if client.state == "active"]
        return sorted({task for client in active for task in client.info.get("tasks", ())})

    @property
    def matching(self) -> list[ClientView]:
        """The approved and revoked clients that match the filters: approved ones first, then those online, by id."""
        search = self.filters.get("name", "").strip().lower()
        task = self.filters.get("task", "")
        state_rank = {"active": 0, "revoked": 1}

        def matches(client: ClientView) -> bool:
            if search not in f"{client.id} {client.display_name.lower()}":
                return False
            return not task or task in client.info.get("tasks", ())

        matching = [client for client in self.clients if matches(client) and client.state in state_rank]
        return sorted(matching, key=lambda client: (state_rank[client.state], not client.online, client.id))

    @property
    def page(self) -> int:
        """The page number from the address, or 1 if it has no valid one."""
        page = self.filters.get("page", "")
        return max(1, int(page)) if page.isdecimal() and len(page) < 7 else 1

    @property
    def on_page(self) -> list[ClientView]:
        """The matching clients on the current page."""
        return self.matching[(self.page - 1) * PAGE_ROWS : self.page * PAGE_ROWS]

    def address(self, **changes: str) -> str:
        """Return the page's query string with these filters changed. An empty value removes a filter."""
        return urlencode({name: value for name, value in (self.filters | changes).items() if value})


@dataclass(frozen=True, kw_only=True, slots=True)
class Client:
    """The board of one client's page."""

    now: datetime
    client: ClientView


@dataclass(frozen=True, kw_only=True, slots=True)
class Models:
    """The board of the page of models.

    Attributes:
        choices: The first models, with their candidates.
        other_models: The next ones.
        unlisted_count: The number of models after these.
        search: The text that the names of these models contain.
    """

    now: datetime
    choices: list[ModelChoice]
    other_models: list[ModelView]
    unlisted_count: int
    search: str
    aliases: list[AliasView]


@dataclass(frozen=True, kw_only=True)
class Versions:
    """The board of a page of versions: those of `run`, or of all runs. `total` counts all pages."""

    now: datetime
    versions: list[VersionView]
    total: int
    run: RunView | None

    @cached_property
    def metric_names(self) -> list[str]:
        return summary.main_metrics(name for version in self.versions for name in version.metrics)

    @cached_property
    def usual_basis(self) -> tuple[int, float]:
        """What most versions were measured on, as `basis` returns it."""
        counts = Counter(self.basis(version) for version in self.versions if version.metrics)
        return max(counts, key=counts.__getitem__, default=(0, 0.0))

    def basis(self, version: VersionView) -> tuple[int, float]:
        """Return the numbers of sites and examples behind a version's first metric; 0 for an unknown one."""
        name = self.metric_names[0] if self.metric_names else ""
        return version.sites.get(name, 0), version.examples.get(name, 0.0)


@dataclass(frozen=True, kw_only=True, slots=True)
class Privacy:
    """The board of the privacy page: runs with differential privacy. For others, it only shows whose data they used."""

    page: BudgetPage
    owners: list[OwnerBudget]
    owners_page: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Audit:
    """The board of the audit log's page: the number of entries."""

    entries: int


def overview(console: Console, _: str) -> Overview:
    """Read the content of the overview: what waits or needs attention, the latest curves, and the latest results.

    The second argument is the subject that every `Page.read` gets. The overview has none.
    """
    # The state "going" selects running and paused runs, and "over" those that have ended.
    in_progress = console.run_page(RunQuery(state="going", limit=RUNNING_SHOWN))
    running = [console.run(run.id, rounds=summary.PACE_ROUNDS) for run in in_progress.runs]
    ended = console.run_page(RunQuery(state="over", limit=ENDED_READ)).runs
    latest_models = list(by_model([*in_progress.runs, *ended]).values())[:CURVES_SHOWN]
    clients = console.clients()
    studies = console.studies()
    events = _undismissed_events(console)

    return Overview(
        now=console.now(),
        running=running,
        running_count=in_progress.total,
        has_runs=bool(running or ended),
        curves=[curves(console, runs) for runs in latest_models],
        results=latest_results(console, ended, studies),
        waiting=waiting(running, clients, studies),
        clients=clients,
        alerts=alerts(running, _runs_of(console, events), clients, events, console.notices(), now=console.now()),
    )


def _undismissed_events(console: Console) -> list[EventView]:
    """Return the newest events since the alerts were dismissed, and the last ones of each run that has failed since."""
    dismissal = console.last_dismissal()
    events = console.recent_events(run=None, limit=EVENTS_READ)
    for failed in console.run_page(RunQuery(state="failed", limit=FAILED_RUNS_READ)).runs:
        if dismissal is None or (failed.finished_at and failed.finished_at >= dismissal.at):
            events += console.recent_events(failed.id, FAILURE_EVENTS)
    by_id = {event.id: event for event in events if dismissal is None or event.id > dismissal.id}
    return [by_id[id] for id in sorted(by_id)]


def activity(console: Console, _: str, before: int = 0) -> Activity:
    """Read a page of the events of all runs and sites: the newest, or those before this id."""
    events, older = _read_log(console, None, before)
    mentioned_runs = _runs_of(console, events)
    without_model = {run.id for run in mentioned_runs if not run.recipe.run_kind.rules.produces_model}
    log = [
        event
        for event in events
        if event.kind != "secure" and not (event.kind == "model" and event.run in without_model)
    ]
    return Activity(
        log=_with_few_steps(log, before),
        older=older,
        run_names={run.id: run.name for run in mentioned_runs},
        planned={run.id: run.recipe.total_rounds for run in mentioned_runs},
    )


def _read_log(console: Console, run: str | None, before: int) -> tuple[list[EventView], str]:
    """Return a page of events without progress reports, and the address of the next page; "" if it is the last."""
    events = console.recent_events(run, EVENTS_READ, before)
    path = f"/runs/{quote(run, safe='')}/events" if run else "/activity"
    older = f"{path}?before={events[0].id}" if len(events) == EVENTS_READ else ""
    return [event for event in events if event.kind != "progress"], older


def _runs_of(console: Console, events: Iterable[EventView]) -> list[RunView]:
    return console.runs_by_ids([*dict.fromkeys(event.run for event in events if event.run)])


def _with_few_steps(events: list[EventView], before: int) -> list[EventView]:
    """Return the events without the routine steps of rounds, except among the newest of the first page."""
    newest = [] if before else events[-LOG_LINES:]
    return [event for event in events[: len(events) - len(newest)] if not is_step(event)] + newest


def runs(console: Console, address: str) -> Runs:
    """Read the runs that the page's query string asks for."""
    choice = run_table.choice(address)
    page = console.run_page(choice.query)
    measured_runs = [run for run in page.runs if run.metric and run.recipe.run_kind.rules.produces_model]
    of_first_task = [run for run in measured_runs if run.recipe.task == measured_runs[0].recipe.task]
    best_curves = curves(console, of_first_task, best=True) if of_first_task else None
    running = [run for run in page.runs if run.state == "running"]
    waits = {run.id: what_it_waits_for(console.run(run.id, rounds=0)) for run in running}
    return Runs(now=console.now(), page=page, choice=choice, curves=best_curves, waits=waits)


def run(console: Console, id: str, *, log_scale: bool = False) -> Run:
    """Read the content of a run's first tab."""
    detail = console.run(id, rounds=ROUNDS_READ)
    has_world = any(round.world for round in detail.rounds)
    baselines = console.baselines(id) if detail.run.over else None
    return Run(
        now=console.now(),
        detail=detail,
        log_scale=log_scale,
        world=world(detail, console.all_rounds(id)) if has_world else None,
        baselines=baseline_bars(baselines) if baselines else None,
    )


def run_sites(console: Console, id: str) -> Run:
    return Run(now=console.now(), detail=console.run(id, rounds=ROUNDS_READ))


def run_rounds(console: Console, id: str, page: int = 1) -> Run:
    """Read a page of a run's rounds. The first page has the newest, so pages count back from the current round."""
    newest_round = console.run(id, rounds=0).current
    newest_on_page = (newest_round.n if newest_round else 0) - (page - 1) * PAGE_ROWS
    row_count = PAGE_ROWS if newest_on_page > 0 else 0
    return Run(now=console.now(), detail=console.run(id, rounds=row_count, before=newest_on_page + 1), page=page)


def run_events(console: Console, id: str, before: int = 0) -> Run:
    events, older = _read_log(console, id, before)
    log = _with_few_steps(events, before)
    return Run(now=console.now(), detail=console.run(id, rounds=0), log=log, older=older)


def run_recipe(console: Console, id: str) -> Run:
    return Run(now=console.now(), detail=console.run(id, rounds=0))


def clients(console: Console, address: str) -> Clients:
    """Read the clients and invitations, and the filters in the page's query string."""
    filters = {name: value for name, value in parse_qsl(address[:400]) if name in ("name", "task", "page")}
    studies = [study.name for study in console.studies()]
    invitations = console.invitations()
    return Clients(
        now=console.now(), clients=console.clients(), invitations=invitations, filters=filters, studies=studies
    )


def models(console: Console, search: str) -> Models:
    """Read the models whose names contain the text `search`."""
    listed_models, model_count = console.models(search, MODELS_SHOWN)
    aliases = console.aliases()
    return Models(
        now=console.now(),
        choices=[model_choice(console, model, aliases) for model in listed_models[:CHOICES_SHOWN]],
        other_models=listed_models[CHOICES_SHOWN:],
        unlisted_count=model_count - len(listed_models),
        search=search,
        aliases=aliases,
    )


def versions(console: Console, run: str, page: int = 1) -> Versions:
    """Read a page of the versions of the run with this id, or of all runs if it is empty. Pages count from 1."""
    skip = (page - 1) * PAGE_ROWS
    if not run:
        listed_versions, total = console.model_versions(PAGE_ROWS, skip)
        return Versions(now=console.now(), versions=listed_versions, total=total, run=None)

    selected_run = console.run(run, rounds=0).run
    listed_versions = console.versions(run, most=PAGE_ROWS, skip=skip)
    return Versions(now=console.now(), versions=listed_versions, total=console.count_versions(run), run=selected_run)


def privacy(console: Console, _: str, *, after: str = "", before: str = "", page: int = 1) -> Privacy:
    """Read the privacy budgets. `after` and `before` are cursors in the list of runs; `page` is that of the owners."""
    query = RunQuery(dp=True, limit=BUDGETS_SHOWN, after=after, before=before)
    return Privacy(page=console.budgets(query), owners=console.owners(), owners_page=page)


def audit(console: Console, _: str) -> Audit:
    _newest, entry_count = console.audit(limit=1)
    return Audit(entries=entry_count)


@dataclass(frozen=True, kw_only=True, slots=True)
class Page:
    """A live page.

    Attributes:
        read: Reads the page's board. Its second argument says what the page is about: a run's id, a study's name, a
            query string, or nothing.
        fragments: For each fragment, the kinds of events that make it stale.
        timed: The fragments that also change with time, because a silent client causes no event.
        macros: The template with the fragments.
        one_run: Whether the page is about the run in its address, so that events of other runs are ignored.
    """

    read: Callable[[Console, str], Any]
    fragments: Mapping[str, frozenset[str]]
    timed: tuple[str, ...] = ()
    macros: str = "fragments.html"
    one_run: bool = False

    def stale(self, events: Iterable[EventView]) -> list[str]:
        """Return the names of the fragments that these events make stale, in the page's order."""
        event_kinds = {event.kind for event in events}
        if event_kinds - EVENT_KINDS:
            return list(self.fragments)
        return [name for name, kinds in self.fragments.items() if kinds & event_kinds]


LOG_EVENTS = EVENT_KINDS - {"progress"}
VERSION_EVENTS = frozenset(("model", "phase", "run"))
RUN_HEAD = {"run_head": VERSION_EVENTS, "run_length": frozenset(("run",))}  # on every tab of a run
RUN_FRAGMENTS = RUN_HEAD | {
    "run_notices": ROUND_EVENTS,
    "run_curve": VERSION_EVENTS,
    "run_now": ROUND_EVENTS | {"secure"},
    "run_sum": ROUND_EVENTS,
    "run_baselines": frozenset(("baselines",)),
    "run_privacy": frozenset(("run", "privacy")),
    "run_charts": VERSION_EVENTS,
}
RUN_TIMED = ("run_notices", "run_now")
PAGES: Mapping[str, Page] = {
    "overview": Page(
        read=overview,
        macros="overview_parts.html",
        timed=("overview_status", "overview_attention"),
        fragments={
            "overview_status": ROUND_EVENTS | {"model", "privacy", "audit"},
            "overview_attention": ROUND_EVENTS | {"model", "privacy", "audit"},
            "overview_runs": VERSION_EVENTS,
            "overview_results": frozenset(("run",)),
        },
    ),
    "activity": Page(read=activity, fragments={"log": LOG_EVENTS - {"secure"}}),
    "runs": Page(read=runs, fragments=dict.fromkeys(("runs_curves", "runs_table"), VERSION_EVENTS)),
    "run": Page(read=run, one_run=True, fragments=RUN_FRAGMENTS, timed=RUN_TIMED),
    "run-log": Page(read=partial(run, log_scale=True), one_run=True, fragments=RUN_FRAGMENTS, timed=RUN_TIMED),
    "run-sites": Page(
        read=run_sites,
        one_run=True,
        fragments=RUN_HEAD
        | {
            "run_cohort": ROUND_EVENTS | {"progress"},
            "run_people": frozenset(("model", "run")),
            "run_fairness": frozenset(("model", "run")),
        },
    ),
    "run-rounds": Page(read=run_rounds, one_run=True, fragments=RUN_HEAD | {"run_rounds": ROUND_EVENTS | {"model"}}),
    "run-events": Page(read=run_events, one_run=True, fragments=RUN_HEAD | {"log": LOG_EVENTS}),
    "run-recipe": Page(read=run_recipe, one_run=True, fragments=RUN_HEAD),
    "clients": Page(
        read=clients,
        timed=("clients_table",),
        fragments={
            "clients_notice": frozenset(("client",)),
            "clients_table": frozenset(("client",)),
        },
    ),
    "models": Page(read=models, macros="model_parts.html", fragments={"model_choices": VERSION_EVENTS | {"alias"}}),
    "versions": Page(
        read=versions, macros="model_parts.html", fragments={"versions_table": VERSION_EVENTS | {"alias"}}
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

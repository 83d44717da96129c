"""Views of the coordinator's state, shared by the JSON API, the pages, the CLI and notebooks."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Literal, cast

from pydantic import BaseModel, ConfigDict

from ..joining import is_loopback, parse_join
from ..reasons import EXCUSES, Reason, Why, read, stored
from ..recipe import Recipe

LATE = Why.LATE()
OVER = ("finished", "failed", "stopped")  # final states of a run; paused is not one


class View(BaseModel):
    model_config = ConfigDict(frozen=True)


class Explained(View):
    """A view with a reason: its English text, and its code and values unless it is older or not in the table."""

    reason: str = ""
    reason_data: dict[str, Any] | None = None

    @property
    def why(self) -> Reason:
        """The reason with its code and values."""
        return read(self.reason, self.reason_data)


class Track(View):
    """Statistics of a client's assignments. done: updates that arrived; lost: failed or dropped, except for being late.

    upload_bytes_s: median of its newest uploads that took at least two seconds; None if there are none.
    """

    done: int = 0
    lost: int = 0
    upload_bytes_s: float | None = None


class SiteWait(Explained):
    """A site that is not working, why, and whom to call there. run: in a client's list, the run that it affects."""

    client: str
    contact: str = ""
    run: str = ""


class ClientView(View):
    """A client. online_at: since when it is, or was last, online without an absence. waits: what it reports."""

    id: str
    state: Literal["pending", "active", "revoked"]
    fingerprint: str
    online: bool
    seen_at: datetime | None
    online_at: datetime | None = None
    created_at: datetime
    info: dict[str, Any] = {}
    track: Track | None = None
    display_name: str = ""
    contact: str = ""
    suspended_by: str | None = None
    waits: tuple[SiteWait, ...] = ()

    @property
    def title(self) -> str:
        return self.display_name or self.id


class InvitationView(View):
    """`join` is only set in the response that creates the invitation."""

    name: str
    expires_at: datetime
    used: bool
    join: str = ""

    @property
    def only_here(self) -> bool:
        """Whether the join string names this machine's own address, so that it works nowhere else."""
        return bool(self.join) and is_loopback(parse_join(self.join).host)


class MetricPoint(View):
    """A metric of one version over all clients that reported it: the weighted mean, and the number of examples.

    count: 0 if it is hidden, because its difference to another masked round's would be a site's own.
    sites: the clients of the round that measured it; empty if they are unknown or more than 100.
    """

    version: int
    name: str
    value: float
    count: float
    sites: tuple[str, ...] = ()


class Phase(View):
    """What a client did from a time on: waiting, downloading, training or uploading; "sent" after its upload."""

    name: str
    at: datetime


class AssignmentView(Explained):
    """One client in one attempt. `phase` is its reported activity; `reason` says why it failed.

    group: number of the client's group in the run, from 1; 0 without groups.
    phases, heard_at: its activities with their times, and its last heartbeat; only for a run's newest attempt.
    answered: whether it has answered the current step of secure aggregation; None if no answer is expected.
    size: bytes of the update that it uploads now; 0 if it uploads none.
    """

    client: str
    state: Literal["offered", "working", "uploaded", "counted", "failed", "dropped"]
    phase: str = ""
    step: int = 0
    steps: int = 0
    bytes: int = 0
    started_at: datetime | None = None
    updated_at: datetime | None = None
    group: int = 0
    phases: tuple[Phase, ...] = ()
    heard_at: datetime | None = None
    lost_at: datetime | None = None
    answered: bool | None = None
    size: int = 0

    @property
    def lost(self) -> bool:
        return self.state in ("failed", "dropped")

    @property
    def late(self) -> bool:
        """Whether its update arrived after the deadline, which is no failure."""
        return self.state == "dropped" and self.why.code is Why.LATE

    @property
    def excused(self) -> bool:
        """Whether it left for a reason that is no failure either, such as the end of its hours."""
        return self.state == "dropped" and self.why.code in EXCUSES


class GroupView(Explained):
    """A group of a round's clients: its size, how many are left, and why it was dropped if it was."""

    n: int
    clients: int
    left: int


class WorldRound(View):
    """Simulated time and bytes of a round, including failed attempts.

    begins_s, ends_s: simulated time since the run began. Bytes are those of models and updates.
    partial: number of updates after only part of the work; staleness: mean age of its updates, in versions.
    """

    begins_s: float
    ends_s: float
    attempts: int = 1
    partial: int = 0
    staleness: float = 0.0
    down_bytes: int
    up_bytes: int

    @property
    def seconds(self) -> float:
        return self.ends_s - self.begins_s


class RoundView(Explained):
    """The latest attempt of a round. `state` is a value of coordinator.rounds.State.

    n: in round 0, one client creates the first model. It is in no list of rounds.
    excused: how many of the earlier attempts do not count against `cohort.attempts`; only for a run's newest round.
    world: only for rounds in a simulated world; the clients' times are then simulated, counted from `opened_at`.
    """

    n: int
    kind: Literal["train", "evaluate"]
    attempt: int
    excused: int = 0
    state: str
    opened_at: datetime
    closed_at: datetime | None
    version: int | None = None
    threshold: int = 0
    assignments: tuple[AssignmentView, ...] = ()
    world: WorldRound | None = None

    @property
    def groups(self) -> tuple[GroupView, ...]:
        """The groups that are summed separately; empty if the cohort is one sum."""
        groups: list[GroupView] = []
        for n in sorted({a.group for a in self.assignments} - {0}):
            mine = [a for a in self.assignments if a.group == n]
            why = next((a.why.values["why"] for a in mine if a.why.code is Why.GROUP_LOST), "")
            groups.append(
                GroupView(n=n, clients=len(mine), left=sum(not a.lost for a in mine), **stored(cast("str", why)))
            )
        return tuple(groups)


class PrivacyView(View):
    """The privacy that a run has spent. The epsilon is only meaningful together with the other fields.

    unit: whose contribution is protected. accountant: "rdp" during the run, "pld" (tighter) afterwards.
    meaning: an explanation for users. spent: number of sums, including failed ones.
    """

    value: float | None
    delta: float
    unit: Literal["client", "example"]
    accountant: Literal["rdp", "pld"]
    assumptions: tuple[str, ...] = ()
    budget: float = 0.0
    spent: int = 0
    meaning: str = ""

    @property
    def text(self) -> str:
        """The epsilon with unit, delta and accountant, in one line."""
        value = "infinite" if self.value is None else f"{self.value:.3g}"
        bound = f", budget {self.budget:g}" if self.budget else ""
        return f"epsilon {value} at delta {self.delta:g}, {self.unit}-level, by {self.accountant.upper()}{bound}"


class SimulationView(View):
    """The clients of a simulated run: their number, the backend, and masks: "real", "ideal" or "off"."""

    clients: int
    backend: str
    secure: str


class Missing(Explained):
    """A client of a version's round that did not contribute."""

    client: str


class Best(View):
    """The best value of a metric, and the first version that had it. sites: only versions measured there compete."""

    version: int
    value: float
    sites: tuple[str, ...] = ()


class RunView(Explained):
    """A run as a row of a list. `round` is the number of completed rounds, `version` the newest model.

    has_model: false until a client has created version 0, if the run was started without a model.
    latest, best: by metric, the newest value and the best one.
    cause: of a failed run, the first client that its last round lost, and why.
    code: of the task, as the recipe demands it or most sites had it at first. other_code: by site, if it ever differed;
    empty for an agent that is too old for the recipe. test_only: sites that training rounds leave out.

    paused_by: who paused it; None if it is not paused; empty if the coordinator did, which resumes it when possible.
    created_by, owner: name and id of the account that started it; a later account with the same name has another id.
    """

    id: str
    name: str
    state: Literal["running", "paused", "finished", "failed", "stopped"]
    paused_by: str | None = None
    recipe: Recipe
    round: int
    rounds: int
    version: int
    has_model: bool = True
    created_at: datetime
    finished_at: datetime | None
    created_by: str = ""
    owner: str = ""
    latest: dict[str, float] = {}
    best: dict[str, Best] = {}
    cause: Missing | None = None
    code: str = ""
    other_code: dict[str, str] = {}
    test_only: tuple[str, ...] = ()
    privacy: PrivacyView | None = None
    simulation: SimulationView | None = None
    description: str = ""
    tags: tuple[str, ...] = ()

    @property
    def metric(self) -> str:
        """The metric that tells which version is best; empty if nothing is measured.

        It is a validation metric; without one, that of early stopping; otherwise the accuracy, or the first one.
        """
        if selecting := self.recipe.selects_by:
            return selecting if selecting in self.best else ""
        if self.recipe.stop.patience and self.recipe.stop.metric in self.best:
            return self.recipe.stop.metric
        wanted = ("accuracy", *self.recipe.metrics, *sorted(self.best))
        return next((name for name in wanted if name in self.best), "")

    @property
    def over(self) -> bool:
        return self.state in OVER

    @property
    def word(self) -> str:
        """The state for display. A simulation without a running process is paused, and "interrupted"."""
        return "interrupted" if self.simulation and self.state == "paused" else self.state


class RunEstimate(View):
    """Estimates for a run before it starts. Bytes are per client and round, without HTTP overhead.

    needed: minimum number of clients for a round. asked: clients per round, 0 for all that are online.
    online: clients that are available now. privacy: after all rounds, if the run protects whole clients.
    creators: for a run without a model, how many of the available clients can create one. Bytes are then 0.
    worker_bytes: memory of the coordinator's aggregation worker; 0 if it is unknown.
    """

    rounds: int
    download_bytes: int
    upload_bytes: int
    needed: int
    asked: int
    online: int
    creators: int | None = None
    worker_bytes: int = 0
    privacy: PrivacyView | None = None

    @property
    def bytes_of_client(self) -> int:
        """Traffic of a client in every round: each round's model and update, and the final model for evaluation."""
        return self.rounds * (self.download_bytes + self.upload_bytes) + self.download_bytes


class SiteReport(View):
    """What a client reported in a plain round: its weight, and the means of its metrics unless its policy hides them.

    compare: it allows pages to show them. Agents of release 0.1 have no such policy: they neither allow nor hide.
    """

    client: str
    version: int
    weight: float
    metrics: dict[str, float] = {}
    compare: bool = False


class RunDetail(View):
    """A run with its rounds. reports: of the newest committed round's clients; empty in masked runs.

    forecast: epsilon if each remaining round is summed once; None if there is no bound.
    waits: the sites that keep the current round from starting or from ending.
    """

    run: RunView
    current: RoundView | None
    rounds: tuple[RoundView, ...] = ()
    metrics: tuple[MetricPoint, ...] = ()
    reports: tuple[SiteReport, ...] = ()
    forecast: float | None = None
    waits: tuple[SiteWait, ...] = ()


class VersionView(View):
    """A model after a round. Version 0 is the initial model, without parent and contributors.

    who, missing: names of the clients that contributed, and of those that did not. Both are empty in a list of all
    runs' versions, to keep it short. aliases: the names that point to it now.
    sites, examples: by metric, how many it was measured on; 0 if that is hidden or unknown.
    """

    run: str
    run_name: str
    n: int
    sha256: str
    bytes: int
    parent: str | None
    contributors: int
    who: tuple[str, ...] = ()
    missing: tuple[Missing, ...] = ()
    created_at: datetime
    metrics: dict[str, float] = {}
    sites: dict[str, int] = {}
    examples: dict[str, float] = {}
    aliases: tuple[str, ...] = ()
    deleted: bool = False


class ManifestView(View):
    """The manifest of a committed round; `sha256` is the hash of its text, which the next manifest contains."""

    round: int
    attempt: int
    sha256: str
    at: datetime


class EventView(View):
    """One row of the event log, the source of all live updates."""

    id: int
    at: datetime
    run: str | None
    kind: str
    data: dict[str, Any] = {}

    @property
    def why(self) -> Reason:
        """The reason in `data` with its code and values; empty if there is none."""
        return read(str(self.data.get("reason", "")), self.data.get("reason_data"))

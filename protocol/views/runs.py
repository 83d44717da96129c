"""Views of runs, with their metrics, versions and events."""

# Pydantic copies mutable defaults, but ruff sees base classes only within a file.
# ruff: noqa: RUF012

from datetime import date, datetime
from typing import Any, Literal

from ..reason_types import ReasonText
from ..reasons import Reason, Why, as_reason
from ..recipes.inputs import InputKind
from ..recipes.provenance import Provenance
from ..recipes.recipe import Recipe
from ..task_references import SCRIPT
from .base import Explained, View
from .clients import SiteWait
from .rounds import RoundView

OVER = ("finished", "failed", "stopped")  # final states of a run; paused is not one

SitesByValue = dict[str, dict[str, tuple[str, ...]]]  # by name, and then by value


class MetricPoint(View):
    """A metric of one version over all clients that reported it.

    Attributes:
        value: The weighted mean.
        count: The number of examples; 0 if it is suppressed, because its difference to another masked round's would be
            a site's own.
        sites: The clients of the round that measured it; empty if they are unknown or more than 100.
    """

    version: int
    name: str
    value: float
    count: float
    sites: tuple[str, ...] = ()


class PrivacyView(View):
    """The privacy that a run has spent. The epsilon is only meaningful together with the other fields.

    Attributes:
        value: The epsilon; None if it is infinite.
        unit: Whose contribution is protected.
        accountant: "rdp" during the run, and the tighter "pld" afterwards.
        spent: The number of sums, including failed ones.
        meaning: An explanation for users.
    """

    value: float | None
    delta: float
    unit: Literal["client", "example"]
    accountant: Literal["rdp", "pld"]
    assumptions: tuple[ReasonText, ...] = ()
    budget: float = 0.0
    spent: int = 0
    meaning: ReasonText = ""

    @property
    def text(self) -> str:
        """The epsilon with unit, delta and accountant, in one line."""
        epsilon = "infinite" if self.value is None else f"{self.value:.3g}"
        budget = f", budget {self.budget:g}" if self.budget else ""
        return f"epsilon {epsilon} at delta {self.delta:g}, {self.unit}-level, by {self.accountant.upper()}{budget}"


class SimulationView(View):
    """The clients of a simulated run.

    Attributes:
        clients: Their number.
        backend: The backend that trains them.
        secure: The kind of masks: "real", "ideal" or "off".
    """

    clients: int
    backend: str
    secure: str


class Missing(Explained):
    """A client of a version's round that did not contribute."""

    client: str


class Best(View):
    """The best value of a metric, and the first version that had it.

    Attributes:
        sites: Only versions that were measured at these sites compete.
    """

    version: int
    value: float
    sites: tuple[str, ...] = ()


class NameDifference(View):
    """Sites whose columns or classes are not those of most sites.

    Attributes:
        relation: Whether they have the same names in another order, fewer or more names, or other ones.
        usual_sites: The sites that they are compared with. Without a majority, either side may be the wrong one.
    """

    kind: Literal["columns", "classes"]
    relation: Literal["order", "fewer", "more", "other"]
    sites: tuple[str, ...]
    usual_sites: tuple[str, ...]


class SiteWarning(View):
    """A warning about a script at these sites. `code` is a name in `Warn`, and `place` a line of the script or ""."""

    code: str
    place: str
    sites: tuple[str, ...]


class SiteColumns(View):
    """What a site reports about its columns of a study.

    Attributes:
        red: The columns that its table lacks or that don't fit.
        yellow: The columns that someone at the site should check or confirm.
        mappings: By column, a digest that changes with the site's mapping.
    """

    red: tuple[str, ...] = ()
    yellow: tuple[str, ...] = ()
    mappings: dict[str, str] = {}


class CodeChange(View):
    """The task's code that a site ran from a round on."""

    site: str
    round: int
    code: str


class RunView(Explained):
    """A run as a row of a list.

    Attributes:
        paused_by: Who paused it; None if it is not paused; empty if the coordinator did, which resumes it when it can.
        provenance: Where the settings of its recipe came from; None for a run of a release before 0.5.0.
        round: The number of completed rounds.
        version: The number of the newest model.
        has_model: False until a client has created version 0, if the run was started without a model.
        created_by: The name of the account that started it.
        owner: The id of that account. A later account with the same name has another id.
        latest: The newest value of each metric.
        best: The best value of each metric.
        cause: In a failed run, the first client that its last round lost, and why.
        code: The task's code that the sites ran at first. Until then, the one that the recipe demands or most have.
        other_code: The code of each site where it ever differed.
        code_changes: When each site began to run other code than before, or than `code`; oldest first.
        model_code: The SHA-256 of the task that made the first model; empty if it is unknown.
        model_is_random: Whether the first model is known to be drawn from the recipe's seed.
        model_is_from_code: Whether the starter's code has built it, without weights that the user has given.
        why_model_replaced: Why the run has another first model or seed than the user asked for; empty if it has not.
        ends_with: The best trained version, once a run with `stop.keep_best` has given it to its scripts, or one of
            `auto` has ended clearly worse.
        without_offer: The sites that the newest round could not ask to run its offered code or its arguments, each with
            the reason.
        arguments: The numbers and choices with which all sites have run the script; None if they don't show one.
        other_arguments: Those that differ, each with its value at every site.
        changed_arguments: Those that a site has changed during the run, each with these sites.
        unprotected: The sites that can't compare all of their rows with those of earlier runs.
        script_warnings: What the sites have noticed about the script.
        shrunk: The sites whose training data has less than half the examples that it had recently.
        training_data: The sites that have trained on each set of rows, by its name: the first run that used it.
        data_first_used: The day on which that run started, in UTC, by the same name.
        first_data: The sites whose earlier runs have all failed, so that their rows need not be new.
        training_settings: The sites that have begun with each value of an optimizer's setting or the batch size.
        libraries: The same for the version of each main library.
        files: The same for each settings file and each module that `code` doesn't cover. Its value is the first run
            in which the site had this content.
        modules: The same for the hash of each such module.
        other_names: The sites whose data has other columns or classes than that of most sites.
        lost_state: The sites that continued without their local state, each with the round that had made it.
        left_out: The sites whose task has left out examples, each with their number, rounded up.
        cut: The same for examples of which the task uses only a part.
        test_only: The sites that training rounds leave out.
        site_columns: In a study's analysis, what each site reported about its columns when the computation began.
    """

    id: str
    name: str
    state: Literal["running", "paused", "finished", "failed", "stopped"]
    paused_by: str | None = None
    recipe: Recipe
    provenance: Provenance | None = None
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
    code_changes: tuple[CodeChange, ...] = ()
    model_code: str = ""
    model_is_random: bool = False
    model_is_from_code: bool = False
    why_model_replaced: ReasonText = ""
    ends_with: int | None = None
    without_offer: dict[str, ReasonText] = {}
    arguments: dict[str, int | float | str | None] = {}
    other_arguments: dict[str, dict[str, int | float | str | None]] = {}
    changed_arguments: dict[str, tuple[str, ...]] = {}
    shrunk: tuple[str, ...] = ()
    unprotected: tuple[str, ...] = ()
    script_warnings: tuple[SiteWarning, ...] = ()
    training_data: dict[str, tuple[str, ...]] = {}
    data_first_used: dict[str, date] = {}
    first_data: tuple[str, ...] = ()
    training_settings: SitesByValue = {}
    libraries: SitesByValue = {}
    files: SitesByValue = {}
    modules: SitesByValue = {}
    other_names: tuple[NameDifference, ...] = ()
    lost_state: dict[str, int] = {}
    left_out: dict[str, int] = {}
    cut: dict[str, int] = {}
    test_only: tuple[str, ...] = ()
    site_columns: dict[str, SiteColumns] = {}
    privacy: PrivacyView | None = None
    simulation: SimulationView | None = None
    description: str = ""
    tags: tuple[str, ...] = ()

    @property
    def metric(self) -> str:
        """The metric that tells which version is best; empty if nothing is measured."""
        return self.recipe.main_metric(self.best)

    @property
    def is_script(self) -> bool:
        if self.provenance is None:
            return self.code.endswith(f":{SCRIPT}")
        return self.provenance.profile.kind is InputKind.SCRIPT

    @property
    def has_failed_extension(self) -> bool:
        """Whether it has finished again because its further rounds have failed."""
        return self.state == "finished" and self.why.code is Why.MORE_ROUNDS_FAILED

    @property
    def result_version(self) -> int:
        """The number of the run's model: the newest, or the best if the run has finished with that."""
        return self.ends_with if self.ends_with and self.state == "finished" else self.version

    def trained_best(self, metric: str) -> Best | None:
        """Return a metric's best value, unless it is that of version 0.

        An untrained model can lead in one metric, such as specificity, by always saying no.
        """
        best = self.best.get(metric)
        return best if best and best.version else None

    def changed_code(self, round_n: int) -> dict[str, str]:
        """Return the sites whose code in a round was not `code`, each with its own."""
        newest = {change.site: change.code for change in self.code_changes if change.round <= round_n}
        return {site: code for site, code in newest.items() if code != self.code}

    @property
    def recommended_version(self) -> int:
        """The version to promote: the best one on validation data, or else the run's model; 0 if none qualifies.

        Test data only choose after clear overfitting, because the test metrics of the chosen version are too good.
        """
        if self.recipe.selects_by:
            return self.best[self.metric].version if self.metric else 0
        return self.result_version

    @property
    def known_rounds(self) -> int:
        """Its rounds in all, or 0 while they depend on what the sites have yet to report or count."""
        return 0 if self.has_open_rounds else self.recipe.total_rounds

    @property
    def has_open_rounds(self) -> bool:
        return self.awaits_epochs or self.recipe.run_timetable.may_get_fewer_rounds

    @property
    def has_planned_rounds(self) -> bool:
        """Whether `rounds` is a number to show: neither a mere limit, nor still open."""
        return not self.recipe.run_kind.rules.rounds_are_limit and not self.has_open_rounds

    @property
    def awaits_epochs(self) -> bool:
        """Whether its rounds follow from a script's epochs, which no site has reported yet."""
        return not self.has_model and self.provenance is not None and self.provenance.has_open_rounds

    @property
    def is_preparing(self) -> bool:
        """Whether it has yet to reach round 1."""
        return not self.has_model or self.recipe.awaits_count

    @property
    def over(self) -> bool:
        """Whether it has finished, failed or been stopped."""
        return self.state in OVER

    @property
    def word(self) -> str:
        """The state for display. A simulation without a running process is paused, and "interrupted"."""
        return "interrupted" if self.simulation and self.state == "paused" else self.state


class RunEstimate(View):
    """Estimates for a run before it starts. Bytes are per client and round, without HTTP overhead.

    Attributes:
        needed: The minimum number of clients for a round.
        asked: The number of clients per round; 0 for all that are online.
        online: The number of clients that are available now.
        creators: For a run without a model, how many of the available clients can create one. Bytes are then 0.
        compares: Whether the clients would first compare their first models, as those of a script do.
        has_open_rounds: Whether the script's epochs will replace `rounds`.
        worker_bytes: The memory of the coordinator's aggregation worker; 0 if it is unknown.
        site_memory_bytes: A site's memory, as `SiteNeeds` explains it; 0 if it is unknown.
        site_disk_bytes: The same for its disk.
        privacy: The privacy spent after all rounds, if the run protects whole clients.
        flower_app: What the run would take from the sites' Flower app, in a few sentences.
    """

    rounds: int
    download_bytes: int
    upload_bytes: int
    needed: int
    asked: int
    online: int
    creators: int | None = None
    compares: bool = False
    has_open_rounds: bool = False
    worker_bytes: int = 0
    site_memory_bytes: int = 0
    site_disk_bytes: int = 0
    privacy: PrivacyView | None = None
    flower_app: tuple[str, ...] = ()

    @property
    def bytes_of_client(self) -> int:
        """Traffic of a client in every round: each round's model and update, and the final model for evaluation."""
        return self.rounds * (self.download_bytes + self.upload_bytes) + self.download_bytes


class SiteReport(View):
    """What a client reported in a plain round.

    Attributes:
        weight: The weight of its update.
        metrics: The means of its metrics, unless its policy hides them.
        compare: Whether it allows pages to show them.
    """

    client: str
    version: int
    weight: float
    metrics: dict[str, float] = {}
    compare: bool = False


class RunDetail(View):
    """A run with its rounds.

    Attributes:
        reports: What the clients of the newest committed round reported; empty in masked runs.
        forecast: The epsilon if each remaining round is summed once; None if there is no bound.
        waits: The sites that keep the current round from starting or from ending.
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

    In a list of all runs' versions, `who` and `missing` are empty, to keep it short.

    Attributes:
        who: The names of the clients that contributed.
        missing: The clients of its round that did not.
        sites: By metric, the number of sites that measured it; 0 if that is suppressed or unknown.
        examples: By metric, the number of examples that it was measured on; 0 if that is suppressed or unknown.
        aliases: The names that point to it now.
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
        return as_reason(str(self.data.get("reason", "")), self.data.get("reason_data"))

"""Start the runs of a study on a coordinator. The Python API, the commands and the coordinator's pages share this."""

import tempfile
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from murmur.protocol.errors import NotAllowed, OperatorError
from murmur.protocol.questions import Question
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.run_kinds import ANALYSIS, RunKind
from murmur.protocol.studies import MIN_CLUSTERS, MIN_SITES, Release, SiteStatus, StudyView, site_statuses
from murmur.protocol.system.commands import command_line

if TYPE_CHECKING:
    from murmur.protocol.views import ClientView, RunView
    from murmur.studies.disclosure.analysis import Analysis
    from murmur.tables.study import Study


class Plan(NamedTuple):
    """An analysis as plain values, so that a process without torch can start it.

    Attributes:
        kind: The algorithm's name without its prefix, for example `regression`.
        columns: The columns that each site needs.
        rounds: The largest number of rounds that it can take.
        options: The algorithm's options.
    """

    kind: str
    columns: list[str]
    rounds: int
    options: dict[str, Any]

    @classmethod
    def of(cls, analysis: Analysis) -> Plan:
        """Return the plan of an analysis."""
        from murmur.aggregation.algorithm.declared import options_of
        from murmur.studies.plan import most_sums

        return cls(analysis.kind, [*analysis.parsed_dictionary.columns], most_sums(analysis), options_of(analysis))


def plan_question(study: Study, question: Question, unfit_columns: Collection[str]) -> Plan:
    """Return the plan that answers a question. This imports torch, so a coordinator calls it in its worker.

    Raises:
        OperatorError: The study can't answer the question.
    """
    from murmur.studies.plan import analysis_of

    return Plan.of(analysis_of(study, question, unfit_columns))


class Coordinator(Protocol):
    """The methods of `murmur.Client` that a study needs to start runs."""

    def study(self, name: str) -> StudyView: ...
    def clients(self) -> list[ClientView]: ...
    def runs(self, *, task: str) -> list[RunView]: ...
    def release_study(self, name: str, sites: list[str]) -> StudyView: ...
    def start_run(self, recipe: Recipe, model: Path) -> str: ...


@dataclass(frozen=True, slots=True)
class StudyRuns:
    """The sites, releases and runs of the study with this name. Each method reads the coordinator's current state.

    Attributes:
        data: The coordinator's data folder, if the user has named one. The commands in errors name it too.
    """

    coordinator: Coordinator
    name: str
    data: Path | None = None

    def dictionary(self) -> Study:
        """Return the study's current dictionary."""
        from murmur.tables.study import read_study

        return read_study(self.coordinator.study(self.name).values, self.name)

    def status(self) -> list[SiteStatus]:
        """Return for each site whether it can take part."""
        return site_statuses(self.coordinator.clients(), self.coordinator.study(self.name))

    def unfit_columns(self) -> set[str]:
        """Return the columns that are red at a site of the current release, or at any site before the first one."""
        releases = self.coordinator.study(self.name).releases
        statuses = self.status()
        if releases:
            statuses = [status for status in statuses if status.site in releases[-1].sites]
        return {column for status in statuses for column in status.red}

    def runs(self) -> list[RunView]:
        """Return the runs of the study's analyses, the newest first."""
        return [run for run in self.coordinator.runs(task=self.name) if run.recipe.run_kind is RunKind.ANALYSIS]

    def release(self, sites: Sequence[str] = ()) -> Release:
        """Freeze these sites, or all that are ready, as the sites of further results.

        Raises:
            OperatorError: A named site can't take part, or fewer than three are ready.
            Conflict: Results of this release and earlier ones would reveal the sums of one or two sites.
        """
        self._ensure_releases()
        statuses = self.status()
        self._check_ready(sites, statuses, columns=())

        # A site that only needs an upgrade is included, like one that is offline: alone, it could never join later.
        released_sites = [*sites] or [status.site for status in statuses if not status.obstacle and not status.red]
        if len(released_sites) < MIN_SITES:
            raise OperatorError(
                f"{len(released_sites)} sites are ready, {MIN_SITES} are needed: {self._command('status')} "
                "shows what is missing"
            )
        return self.coordinator.release_study(self.name, released_sites).releases[-1]

    def start(self, plan: Plan, *, model_name: str = "", description: str = "") -> str:
        """Start a plan's run at all sites of the current release, and return its id.

        A release is the frozen list of sites that results sum over. A study's first run creates it.

        Raises:
            OperatorError: A site is not ready, or lacks a column that the analysis needs.
        """
        from murmur.protocol.tensors import Layout, write_file

        release = self._release_for_run({*plan.columns, self.dictionary().person})
        options = dict(plan.options)
        if options.get("errors") == "sites" and len(release.sites) < MIN_CLUSTERS:
            raise OperatorError(f"errors that are clustered by site need {MIN_CLUSTERS} sites: use --site-effects")
        if release.n > 1:  # 1 is the default
            options["release"] = release.n

        default_name = self.name if plan.kind == "regression" else f"{self.name}-{plan.kind}"
        recipe = {
            "name": model_name or default_name,
            "task": self.name,
            "description": description,
            "rounds": plan.rounds,
            "metrics": [],
            "cohort": {"min": len(release.sites), "clients": release.sites},
            "strategy": {"name": ANALYSIS + plan.kind, "options": options},
        }
        with tempfile.TemporaryDirectory() as folder:
            # `start_run` requires a first model. An analysis has none, so it gets a file without tensors.
            empty_model = Path(folder) / "model.safetensors"
            write_file(empty_model, {}, Layout(()))
            return self.coordinator.start_run(parse_recipe(recipe), empty_model)

    def _release_for_run(self, columns: Collection[str]) -> Release:
        """Return the current release, or create release 1 if there is none, for a run that needs these columns.

        Raises:
            OperatorError: A site is not ready or lacks one of the columns, or there are too few sites.
            NotAllowed: There is no release yet, and the study is someone else's.
        """
        releases = self._ensure_releases()
        statuses = self.status()
        if releases:
            self._check_ready(releases[-1].sites, statuses, columns)
            return releases[-1]

        unready_sites = [status.site for status in statuses if status.why(columns)]
        ready_sites = [status.site for status in statuses if status.site not in unready_sites]
        # With too few ready sites, `release` refuses instead.
        if unready_sites and len(ready_sites) >= MIN_SITES:
            raise OperatorError(
                f"not ready: {', '.join(unready_sites)}. The first run freezes the list of sites, and a single site "
                f"can't join later. Wait, or continue without them: {self._command('release')}"
            )
        try:
            return self.release(ready_sites)
        except NotAllowed as error:
            raise NotAllowed(
                f"the first question freezes the list of sites, but {error.detail}. Ask them for a release: "
                f"{self._command('release')}"
            ) from None

    def _ensure_releases(self) -> tuple[Release, ...]:
        """Return the releases. If the study has results but none, as after an upgrade, their sites become release 1."""
        releases = self.coordinator.study(self.name).releases
        if releases:
            return releases

        for run in self.runs():
            if run.version and run.recipe.cohort.clients:
                return self.coordinator.release_study(self.name, [*run.recipe.cohort.clients]).releases
        return ()

    def _check_ready(self, sites: Sequence[str], statuses: Sequence[SiteStatus], columns: Collection[str]) -> None:
        """Raise OperatorError if one of these sites can't take part in a run that needs these columns."""
        obstacles = {status.site: status.why(columns) for status in statuses}
        for site in sites:
            if obstacle := obstacles.get(site, "does not take part"):
                raise OperatorError(f"{site}: {obstacle}. See {self._command('status')}")

    def _command(self, action: str) -> str:
        return command_line("murmur", "study", action, self.name, data=self.data)

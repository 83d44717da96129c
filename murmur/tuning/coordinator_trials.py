"""Runs the trials of `murmur.tune` on a coordinator, also if its sites change meanwhile."""

import logging
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple

from murmur.client import Client
from murmur.client.run_stops import stop_unless_over
from murmur.privacy.dp.plan import event_of
from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import OF_TRAINING
from murmur.protocol.preparation import ValuesRequest
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.choices import request_values
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.recipes.resolve import Resolved
from murmur.protocol.recipes.sites import profile_at_sites, resolve_for_sites, sites_with_task
from murmur.protocol.views import OVER, RunDetail
from murmur.simulation.search.privacy_cost import ALL_CLIENTS, Spent
from murmur.simulation.search.search import Pruned, RunningTrial
from murmur.web.run.wait_log import watch_aloud

log = logging.getLogger(__name__)


class WithoutValues(NamedTuple):
    """A first model that waits for the sites' shared values: its weights, or None if the sites create these too."""

    weights: Path | None
    request: ValuesRequest


FirstModels = Callable[[Recipe], AbstractContextManager[Path | WithoutValues]]


def model_of_sites(_recipe: Recipe) -> AbstractContextManager[WithoutValues]:
    """Leave each trial's first model to the sites."""
    return nullcontext(WithoutValues(None, ValuesRequest()))


class CoordinatorTrials:
    """A search's backend that runs trials one after the other on a coordinator, and stops pruned ones.

    If a search is interrupted, its run continues, and is found again when the search resumes.
    """

    def __init__(
        self,
        client: Client,
        first_model: FirstModels,
        search_name: str,
        profile: Callable[[Recipe], TaskProfile | None] | None = None,
        arguments: Mapping[str, Any] | None = None,
    ) -> None:
        """`arguments` are those that a script gets in every trial."""
        self._client = client
        self._arguments = {**(arguments or {})}
        self._first_model = first_model
        self._search_name = search_name
        self._profile = profile
        self._last_sites: tuple[str, ...] = ()  # those that measured the previous trial

    def resolve(self, recipe: Recipe) -> Resolved:
        """Return the settings with which a trial would run."""
        recipe = _with_arguments(recipe, self._arguments)
        return resolve_for_sites(recipe, self._client.clients(), self._profile_of(recipe))

    def _profile_of(self, recipe: Recipe) -> TaskProfile | None:
        return self._profile(recipe) if self._profile else None

    def cost(self, recipe: Recipe) -> Spent:
        """Return a run's cost in client-level privacy. With dp.mode = "local", only the sites' own ledgers know it."""
        if not recipe.dp.of_clients:
            return {}
        return {ALL_CLIENTS: (event_of(recipe.dp),) * self.resolve(recipe).recipe.rounds}

    def run(self, attempt: RunningTrial) -> Mapping[str, float]:
        """Start a trial's run or find it again, follow it to its end, and return the metrics of its final version.

        Raises:
            Pruned: The reported metrics show that the trial should end early. Its run is over.
            OperatorError: The run failed, or someone else stopped it.
        """
        run = attempt.get_attribute("run") or self._start(attempt)
        try:
            self._follow(attempt, run)
        except Pruned:
            stop_unless_over(self._client, run)
            self._record_cost(attempt, self._client.run(run))
            raise

        detail = self._client.run(run)
        self._record_cost(attempt, detail)
        if detail.run.state != "finished":
            raise OperatorError(f"run {run} is {detail.run.state}: {detail.run.reason}")
        self._record_sites(attempt, detail)
        attempt.final_version = detail.run.rounds
        return _metrics_of_version(detail, detail.run.version)

    def _follow(self, attempt: RunningTrial, run: str) -> None:
        attempt.set_attribute("run", run)  # stored with the trial, so that a resumed search finds the run
        for event in watch_aloud(self._client, run):
            is_commit = event.kind == "phase" and event.data.get("state") == "committed"
            # A "model" event announces a new version.
            if event.kind == "model" or is_commit:
                self._report_progress(attempt, self._client.run(run))

    def _record_sites(self, attempt: RunningTrial, detail: RunDetail) -> None:
        """Store with a trial whose test data its value is from, and log a warning if the one before it had other."""
        if attempt.recipe.cohort.size:  # each round has other sites anyway
            return

        sites = next((point.sites for point in reversed(detail.metrics) if point.name not in OF_TRAINING), ())
        attempt.set_attribute("sites", [*sites])
        if sites and self._last_sites and sites != self._last_sites:
            log.warning(
                "trial %d was measured at %s, and the one before at %s: their values may differ for that reason",
                attempt.n,
                ", ".join(sites),
                ", ".join(self._last_sites),
            )
        self._last_sites = sites

    def _start(self, attempt: RunningTrial) -> str:
        """Start the trial's run, or find the one that was started just before this search was killed; return its id."""
        recipe = self._recipe_of(attempt)
        # With a profile, the coordinator takes none from an earlier run, so the trial has the expected cost.
        clients = self._client.clients()
        profile = self._profile_of(recipe) or profile_at_sites(recipe, sites_with_task(recipe, clients))
        expected = resolve_for_sites(recipe, clients, profile).recipe
        stored = expected.model_copy(update={"description": "", "tags": ()})
        request = request_values(recipe)  # the sites may have completed the stored recipe
        runs = self._client.runs(name=recipe.name)
        same_runs = (
            run for run in runs if run.recipe == stored or (run.provenance and run.provenance.request == request)
        )
        if active_id := next((run.id for run in same_runs if run.state not in OVER), None):
            return active_id
        with self._first_model(recipe) as first:
            model, values = first if isinstance(first, WithoutValues) else (first, None)
            return self._client.start_run(recipe, model, profile=profile, values=values)

    def _recipe_of(self, attempt: RunningTrial) -> Recipe:
        """Return the recipe of a trial's run."""
        name = f"{attempt.recipe.name[:30]}.{_slugify(self._search_name)[:24]}.{attempt.n}"
        # Setting the seed explicitly keeps it the same in all trials; otherwise the coordinator may choose one.
        recipe = _with_arguments(attempt.recipe, self._arguments | attempt.script_arguments)
        return recipe.model_copy(update={"name": name, "seed": recipe.seed})

    def _report_progress(self, attempt: RunningTrial, detail: RunDetail) -> None:
        """Give the trial its privacy cost and the metrics of all trained versions, which may raise `Pruned`."""
        self._record_cost(attempt, detail)
        trained_versions = {point.version for point in detail.metrics} - {0}
        for version in sorted(trained_versions):
            attempt.report(version, _metrics_of_version(detail, version))

    @staticmethod
    def _record_cost(attempt: RunningTrial, detail: RunDetail) -> None:
        """Store the run's cost in client-level privacy with the trial: one event for each round that it has spent."""
        if detail.run.privacy and attempt.recipe.dp.of_clients and detail.run.privacy.spent:
            attempt.spend({ALL_CLIENTS: (event_of(attempt.recipe.dp),) * detail.run.privacy.spent})


def _with_arguments(recipe: Recipe, arguments: Mapping[str, Any]) -> Recipe:
    return parse_recipe(request_values(recipe) | {"args": arguments}) if arguments else recipe


def _metrics_of_version(detail: RunDetail, version: int) -> dict[str, float]:
    return {point.name: point.value for point in detail.metrics if point.version == version}


def _slugify(text: str) -> str:
    """Return the text in lower case, with "-" for each character that a run's name can't have; "search" if empty."""
    slug = "".join(char if char.isascii() and (char.isalnum() or char in "_.-") else "-" for char in text.lower())
    return slug or "search"

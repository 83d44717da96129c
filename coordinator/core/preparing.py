"""Conducts round 0, in which a run gets its shared values, its count and its first model: see `protocol.preparation`.

Like the conductor, it only does what the rows require. Only the files that the worker is writing are in memory.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from concurrent.futures.process import BrokenProcessPool
from dataclasses import replace

from murmur.privacy.equality import SHARE_BYTES, combine
from murmur.protocol.encoding import b64, unb64
from murmur.protocol.errors import OperatorError, PeerError
from murmur.protocol.preparation import MAX_RUNS_OF_VALUES, PreparationAnswer, run_of_values
from murmur.protocol.reasons import Why, listed
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.auto import fitted_to_data
from murmur.protocol.shared_values import describe_values, warnings_about_budget
from murmur.protocol.tensors import read_layout
from murmur.protocol.views import RunView
from murmur.web.run.traffic import traffic_notes

from ..blobs import Blobs
from ..store import Store
from ..store.attempts import Attempt, Outcome
from ..store.preparations import Progress, Stage
from . import shared_values
from .assigning import ask_for_first_model
from .cohort_draw import Cohort
from .cohorts import Candidates
from .counting import add_up, ask_for_count, warnings_about_uncounted
from .endless_waits import refuse_endless_run
from .first_model import Start
from .wakeups import Hub

# Makes a run's version 0 from its recipe, a model's blob, shared values for that and the approved sites.
MakeStart = Callable[[Recipe, str, str, tuple[str, ...]], Future[Start]]


class Preparer:
    """The conductor's part for round 0."""

    def __init__(self, store: Store, blobs: Blobs, hub: Hub, make_start: MakeStart) -> None:
        self._store = store
        self._blobs = blobs
        self._hub = hub
        self._make_start = make_start
        self._starts: dict[tuple[str, ...], Future[Start]] = {}  # by their arguments

    def advance(self, attempt: Attempt, candidates: Candidates, cohort: Cohort) -> bool:
        """Take the next step of an attempt that has enough sites, and return whether another may follow at once.

        Raises:
            OperatorError: The run can't be prepared.
        """
        progress = self._store.preparations.of(attempt.key.run)
        if progress.stage is Stage.NEW:
            return self._try_earlier_values(attempt, progress)
        if progress.stage is Stage.NEEDED:
            return self._start_run_of_values(attempt, progress, candidates)
        if progress.stage is Stage.COMPUTING:
            return self._follow_run_of_values(attempt, progress)
        if attempt.counts:
            return ask_for_count(self._store, self._hub, attempt, progress, candidates, cohort)
        if progress.terms.has_model:
            return self._begin_with_stored_model(attempt)
        if progress.model and not progress.terms.has_weights:
            return self._add_values_to_model(attempt, progress)
        return ask_for_first_model(self._store, self._hub, attempt, progress, cohort)

    def conclude(self, attempt: Attempt) -> None:
        """End an attempt whose sites have sent answers instead of a model, and open the next.

        Raises:
            OperatorError: They lack a value that the run can't get.
            PeerError: An answer doesn't fit the attempt.
        """
        progress = self._store.preparations.of(attempt.key.run)
        bodies = (attempt.inline.get(part.update or "", b'{"fence": 0}') for part in attempt.uploaded)
        answers = [*map(PreparationAnswer.model_validate_json, bodies)]
        comparison = progress.terms.comparison
        progress = progress.with_terms(counting=None)
        counted = None

        if any(answer.lacks_values for answer in answers):
            if progress.keeps_values:
                raise OperatorError("the code needs a shared value that this model lacks: start from a new model")
            why = _why_values_lack(progress) if progress.stage is Stage.FINAL else ""
            progress = progress.with_changes(stage=Stage.NEEDED, why_no_sums="").with_terms(comparison=None)
            if why:
                self._store.rounds.store_progress(attempt.key, progress)  # for a resumed run
                raise OperatorError(why)
        elif attempt.counts:
            counted = add_up(self._store, attempt, answers)
            warnings = [*warnings_about_uncounted(self._store, attempt)]
            self._store.rounds.store_progress(attempt.key, progress, warnings=warnings)
        elif comparison and not comparison.result:
            result = b64(combine(map(_share_of, answers)))
            progress = progress.with_terms(comparison=comparison.model_copy(update={"result": result}))
        elif progress.terms.has_weights:  # the judge has reported the settings
            progress = progress.with_terms(has_weights=False, comparison=None)
        elif progress.compares:
            raise PeerError("a site has sent no first model, and needs nothing that it could get")
        else:
            progress = progress.with_changes(compares=True)
        self._store.rounds.conclude_preparing(attempt.key, progress, counted)
        self._hub.wake_conductor()

    def with_final_recipe(self, attempt: Attempt, first: Outcome) -> Outcome:
        """Return the outcome that brings a run's version 0, with the rounds that the run's count allows."""
        assert first.sha256 and first.recipe
        return replace(first, recipe=self._final_recipe(attempt, first.recipe, first.sha256))

    def _begin_with_stored_model(self, attempt: Attempt) -> bool:
        (first,) = self._store.runs.versions(attempt.key.run, most=1)
        self._store.rounds.begin_after_count(attempt.key, self._final_recipe(attempt, attempt.recipe, first.sha256))
        self._hub.wake_conductor()
        return False

    def _final_recipe(self, attempt: Attempt, recipe: Recipe, model: str) -> Recipe:
        """Fit a recipe to the run's count, and add what was unknown at the run's start to its notes."""
        if counted := attempt.counted:
            recipe = fitted_to_data(recipe, counted.count.examples, len(counted.sites))

        if notes := traffic_notes(recipe, read_layout(self._blobs.path(model))):
            self._store.rounds.store_progress(attempt.key, self._store.preparations.of(attempt.key.run), notes)
        return recipe

    def _try_earlier_values(self, attempt: Attempt, progress: Progress) -> bool:
        request = progress.request
        earlier = shared_values.earlier_values(self._store, self._blobs, attempt.recipe, request.given)
        if earlier and earlier.is_current and not request.renew:
            note = f"{earlier.note}. To compute them again, start a run with --renew-shared."
            self._use_values(attempt, progress.with_changes(stage=Stage.TRIED), earlier.values, notes=[note])
        else:
            stage = Stage.NEEDED if request.is_needed else Stage.TRIED
            self._use_values(attempt, progress.with_changes(stage=stage), request.given)
        return True

    def _start_run_of_values(self, attempt: Attempt, progress: Progress, candidates: Candidates) -> bool:
        if undecided := candidates.undecided():  # a site can't be added to the values later
            self._store.rounds.explain(attempt.key, Why.DECISIONS_AWAITED(clients=listed(undecided)))
            return False

        sites = sorted([*candidates.ready, *candidates.later])
        given = progress.request.given
        earlier = None
        if why := shared_values.why_no_sums(self._store, attempt.recipe, sites) or progress.why_by_column:
            earlier = shared_values.earlier_values(self._store, self._blobs, attempt.recipe, given)
            needs_none = earlier is not None and earlier.is_current and progress.request.renew
            if needs_none or not earlier or attempt.recipe.dp.mode != "off":
                return self._keep_earlier_values(attempt, progress, why)
        if progress.runs_of_values == MAX_RUNS_OF_VALUES:
            raise OperatorError("the shared values have failed too often: start a new run")

        progress = progress.with_changes(why_by_column=why)
        recipe = shared_values.recipe_of_values(attempt.recipe, sites, by_column=bool(why))
        start = self._start_of(recipe, shared_values.store_given(self._blobs, given, earlier and earlier.values))
        if start is None:
            return False
        try:
            refuse_endless_run(self._store, start)
        except OperatorError as refusal:
            return self._keep_earlier_values(attempt, progress, refusal.detail)

        progress = progress.with_changes(stage=Stage.COMPUTING, runs_of_values=progress.runs_of_values + 1)
        run = run_of_values(attempt.key.run, progress.runs_of_values)
        if self._store.rounds.start_run_of_values(attempt.key, progress, run, start.as_outcome()):
            self._store.run_sites.review(run, start.recipe)
            self._hub.wake_conductor()
        return True

    def _follow_run_of_values(self, attempt: Attempt, progress: Progress) -> bool:
        run_id = progress.computing_run(attempt.key.run)
        run = next(iter(self._store.runs.by_ids([run_id])), None)
        if run and not run.over:
            self._store.rounds.explain(attempt.key, Why.VALUES_AWAITED(run=run_id))
            return False

        if run and (values := shared_values.result_of(self._store, self._blobs, run_id)):
            notes, _ = describe_values(values, "the sample")
            self._use_values(attempt, progress.with_changes(stage=Stage.FINAL), values, notes=notes)
            return True

        progress = progress.with_changes(stage=Stage.NEEDED)  # for a resumed run
        self._store.rounds.store_progress(attempt.key, progress)
        if run is None or _has_ended_before(run, attempt):  # the prepared run was resumed since
            return True
        if run.why.code is Why.ROWS_CHANGED and not progress.why_by_column:  # new columns can still be summed
            self._store.rounds.store_progress(attempt.key, progress.with_changes(why_by_column=run.why))
            return True
        if run.why.code in (Why.ROWS_CHANGED, Why.NO_STATISTIC_ACCEPTED):
            return self._keep_earlier_values(attempt, progress, run.why)
        if progress.why_by_column and run.state == "failed":
            why = f"{progress.why_by_column}, and {run_id} could not sum only the new columns"
            return self._keep_earlier_values(attempt, progress, why)
        if run.state == "finished":
            rounds = shared_values.MAX_ROUNDS
            raise OperatorError(f"the shared values need more than {rounds} rounds: fit one encoder to all columns")
        raise OperatorError(Why.VALUES_FAILED(run=run_id, why=run.why))

    def _keep_earlier_values(self, attempt: Attempt, progress: Progress, why_no_sums: str) -> bool:
        earlier = shared_values.earlier_values(self._store, self._blobs, attempt.recipe, progress.request.given)
        if earlier is None:
            raise OperatorError(shared_values.without_values(why_no_sums))
        progress = progress.with_changes(stage=Stage.FINAL, why_no_sums=why_no_sums)
        self._use_values(attempt, progress, earlier.values, warnings=[earlier.warning(why_no_sums)])
        return True

    def _use_values(
        self, attempt: Attempt, progress: Progress, values: str, notes: Sequence[str] = (), warnings: Sequence[str] = ()
    ) -> None:
        warnings = [*warnings, *warnings_about_budget(values, attempt.recipe.dp)]
        self._store.rounds.store_progress(attempt.key, progress.with_terms(values=values), notes, warnings)

    def _add_values_to_model(self, attempt: Attempt, progress: Progress) -> bool:
        if start := self._start_of(attempt.recipe, progress.model, progress.terms.values):
            self._store.rounds.begin_with(attempt.key, self.with_final_recipe(attempt, start.as_outcome()))
            self._hub.wake_conductor()
        return False

    def _start_of(self, recipe: Recipe, model: str, values: str = "") -> Start | None:
        """Return what a run starts with, or None while the worker prepares that. Raises OperatorError."""
        key = (recipe.model_dump_json(), model, values)
        if key not in self._starts:
            self._starts[key] = self._make_start(recipe, model, values, tuple(self._store.clients.active()))
            self._starts[key].add_done_callback(lambda _: self._hub.wake_conductor())
        if not self._starts[key].done():
            return None
        try:
            return self._starts.pop(key).result()
        except BrokenProcessPool:  # the next tick tries again
            return None


def _has_ended_before(run: RunView, attempt: Attempt) -> bool:
    return run.finished_at is not None and run.finished_at.timestamp() < attempt.state_at


def _share_of(answer: PreparationAnswer) -> bytes:
    share = unb64(answer.share)
    if len(share) != SHARE_BYTES:
        raise PeerError("a site has sent no valid share of the comparison")
    return share


def _why_values_lack(progress: Progress) -> str:
    if progress.why_no_sums:
        return shared_values.without_values(progress.why_no_sums)
    return "a site lacks a shared value, although all have just computed them: give all sites the same code and columns"

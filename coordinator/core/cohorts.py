"""Chooses the clients of an attempt, or says why there are too few."""

from collections.abc import Sequence

from murmur.protocol.reasons import OFFER_WAITS, Reason, Why

from ..store import Store
from ..store.attempts import Attempt
from .cohort_draw import Cohort, CohortDraw
from .endless_waits import why_named_are_too_few
from .slow_sites import draw_with_late_updates
from .waits import LACKS, LATER, before_round, why_absent

CHECK_S = 20 * 60.0  # a site's check of accepted code delays a run for at most this long
_NOT_EXPECTED = {Why.DENIED_AT_SITE, Why.NO_TRAINING_DATA, Why.TASK_MISSING}  # nothing suggests that these will pass
_UNDECIDED = {Why.AWAITS_APPROVAL, Why.AWAITS_CODE, Why.CHECKING_CODE, Why.ARGUMENT_CLOSED}
# Other obstacles need the word "ready" in a reason.
_COVERED_BY_ONLINE = {*LACKS, Why.OFFLINE, Why.AGENT_SHUT_DOWN} - {Why.APP_NEEDS_NOISE}


class Candidates:
    """The sites that may take part in an attempt, at one moment.

    Attributes:
        ready: The sites that can start now.
        later: The sites that take an assignment now and work on it later.
    """

    def __init__(self, store: Store, attempt: Attempt) -> None:
        self._store = store
        self._attempt = attempt
        sites = store.sites.all()
        self._online = {site.name for site in sites if site.online}
        self._sites = sites
        self._obstacles = before_round(store, attempt, sites, record=True)
        self.ready = [name for name, why in self._obstacles.items() if why is None]
        self.later = [name for name, why in self._obstacles.items() if why and why.code in LATER]
        self._possible = [name for name, why in self._obstacles.items() if not why or why.code not in _NOT_EXPECTED]

        self._draw = CohortDraw(store, attempt)
        self._needed = self._draw.needed

    def hopeless(self) -> Reason | None:
        """Return why waiting can't help, if too many sites have denied the run; otherwise None."""
        denied = [name for name, why in self._obstacles.items() if why and why.code is Why.DENIED_AT_SITE]
        too_few = len(self._obstacles) - len(denied) < self._needed
        if denied and too_few:
            return Why.DENIED_BY_SITES(clients=", ".join(denied), needed=self._needed)
        return None

    def undecided(self) -> list[str]:
        """Return the sites that are online, and whose staff or check may still let them take part."""
        waiting = (name for name, why in self._obstacles.items() if why and why.code in _UNDECIDED)
        return [name for name in waiting if name in self._online]

    def about_to_be_ready(self) -> list[str]:
        """Return the sites that a run's first round should wait for, because they are checking accepted code.

        The first round decides which sites later runs from the same model must have.
        """
        attempt = self._attempt
        checking = {name for name, why in self._obstacles.items() if why and why.code is Why.CHECKING_CODE}
        is_sample = 0 < attempt.recipe.asked <= len(self.ready)
        is_first = attempt.key.round == 1 or attempt.counts
        if not is_first or not checking or is_sample:
            return []

        checking &= self._store.offers.recent_answerers(attempt.recipe.task_sha256, within_s=CHECK_S)
        # A site that may not work, as outside its hours, does not run its check.
        working = (site for site in self._sites if not why_absent(site) and not site.availability.site)
        return [site.name for site in working if site.name in checking]

    def usual_sites(self) -> list[str]:
        """Return the sites that would train if no earlier sum were in the way."""
        return self._draw.usual_sites(self.ready) or self._draw.usual_sites(sorted([*self.ready, *self.later]))

    def cohort(self, *, ready_only: bool = False) -> Cohort | Reason:
        """Return a cohort of ready sites, or else one that includes sites that work later; or why there is none."""
        if with_late_updates := draw_with_late_updates(self._store, self._attempt, self.ready, self._possible):
            return with_late_updates

        cohort = self._choose_from(self.ready)
        if isinstance(cohort, Cohort) or ready_only or not self.later:
            return cohort
        with_later = self._choose_from(sorted([*self.ready, *self.later]))
        return with_later if isinstance(with_later, Cohort) else cohort

    def _choose_from(self, available: Sequence[str]) -> Cohort | Reason:
        """Draw a cohort from the available sites, or return why they are not enough."""
        cohort = self._draw.among(available, self._possible)
        if isinstance(cohort, Cohort):
            return cohort

        if len(self._obstacles) < self._needed and (
            why := why_named_are_too_few(self._store, self._attempt, self._needed)
        ):
            return why
        if cohort.code is Why.TOO_FEW_ONLINE:
            return self._why_too_few(int(cohort.values["n"]), int(cohort.values["needed"]))
        return cohort

    def _why_too_few(self, count: int, needed: int) -> Reason:
        """Return the most precise way to say that only `count` of the `needed` sites can take part."""
        custom = self._attempt.plan.custom
        obstacles = {name: why for name, why in self._obstacles.items() if why}
        if any(why.code not in _COVERED_BY_ONLINE or why.code in OFFER_WAITS for why in obstacles.values()):
            return Why.TOO_FEW_READY(n=count, needed=needed)
        if custom is not None:
            return Why.TOO_FEW_WITH_ALGORITHM(n=count, algorithm=custom.text, needed=needed)
        if any(why.code in LACKS and name in self._online for name, why in obstacles.items()):
            return Why.TOO_FEW_WITH_TASK(n=count, task=self._attempt.recipe.task, needed=needed)
        return Why.TOO_FEW_ONLINE(n=count, needed=needed)

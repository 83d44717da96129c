"""Draws an attempt's cohort from given sites, such that no earlier sum forbids its sum."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from murmur.protocol.messages import LateUpdate
from murmur.protocol.reasons import Reason, Why, as_reason, listed
from murmur.protocol.thresholds import min_remaining_clients
from murmur.rounds.steps import select

from ..store import Store
from ..store.attempts import Attempt, Key
from ..store.unmasked_sums import UnmaskedSum
from .earlier_sums import EarlierSums, Refusal, trains_model

REDRAWS = 20  # further samples that are tried if clients would refuse the first
NEW_RUN = Key(run="new", round=1, attempt=1)  # of a run that has not started


class Cohort(NamedTuple):
    """The clients that are chosen for an attempt.

    Attributes:
        asked: Each client with the number of its group; 0 without groups.
        threshold: The number of shares that unmask a masked attempt; 0 for a plain one.
        note: Why these are not the clients that the recipe would draw; empty if they are.
        late: The updates that some of them send instead of training.
    """

    asked: dict[str, int]
    threshold: int
    note: str = ""
    late: Mapping[str, LateUpdate] = {}


class CohortDraw:
    """The draw for one attempt. All lists of sites are sorted.

    Sites with one of the attempt's `late` updates are added to the draw, and don't count towards its size.

    Attributes:
        needed: The minimum number of clients.
    """

    def __init__(self, store: Store, attempt: Attempt) -> None:
        self._store = store
        self._attempt = attempt
        self._earlier = EarlierSums(store, attempt)
        self._groups = store.rounds.groups_of(attempt.key.run) if attempt.recipe.secure.groups else {}

        minimum = attempt.recipe.cohort.min
        chosen = attempt.plan.clients  # an algorithm may choose fewer than the recipe's minimum
        self.needed = minimum if chosen is None else min(minimum, len(chosen))

    def among(self, available: Sequence[str], possible: Sequence[str]) -> Cohort | Reason:
        """Return a cohort of the available sites, or why there is none. `possible` includes those that may follow."""
        usual = self._draw(available, self._earlier.of_this_round)
        if isinstance(usual, Cohort):
            refusal = self._refusal(usual)
            if not refusal:
                return usual
            if adapted := self._adapt(available):
                note = Why.COHORT_ADAPTED(clients=listed(adapted.asked), run=refusal.earlier.attempt.key.run)
                return adapted._replace(note=note)
            return self._why_refused(available, possible, refusal)

        # Missing sites are not the cause if another run's sum forbids the round with them, too.
        if self._earlier.all and not self._earlier.of_this_round:
            return self.why_never(possible) or usual

        # Sites may be missing only because they were in a sum of this round, which can't be repeated now.
        unbound = self._draw(possible, ()) if self._earlier.of_this_round else None
        if not isinstance(unbound, Cohort):
            return usual
        refusal = self._refusal(unbound)
        if refusal and not self._adapt(possible):
            return self._why_never(_with_revealed(refusal, unbound))

        members = set[str]().union(*(earlier.members for earlier in self._earlier.of_this_round))
        offline = members.intersection(possible).difference(available)
        return Why.REPEATERS_OFFLINE(clients=listed(offline)) if offline else usual

    def usual_sites(self, available: Sequence[str]) -> list[str]:
        """Return the sites that the recipe would draw without regard to earlier sums; none if they are too few."""
        usual = self._draw(available, ())
        return sorted(usual.asked) if isinstance(usual, Cohort) else []

    def why_never(self, possible: Sequence[str]) -> Reason | None:
        """Return why the sites would refuse every cohort, even if all possible ones were ready; otherwise None."""
        conflict = self._conflict(possible)
        return self._why_never(conflict) if conflict else None

    def _conflict(self, sites: Sequence[str]) -> Refusal | None:
        """Return the refusal that forbids every cohort of these sites, with those that it protects; otherwise None."""
        usual = self._draw(sites, ())
        refusal = self._refusal(usual) if isinstance(usual, Cohort) else None
        if not isinstance(usual, Cohort) or not refusal or self._adapt(sites):
            return None
        return _with_revealed(refusal, usual)

    def _why_refused(self, available: Sequence[str], possible: Sequence[str], refusal: Refusal) -> Cohort | Reason:
        """Return which sites the round must wait for, or why that can't help."""
        hoped_for = self._adapt(possible) or self._draw(possible, ())
        assert isinstance(hoped_for, Cohort)  # more sites than the available ones are not too few
        if final_refusal := self._refusal(hoped_for):
            return self._why_never(_with_revealed(final_refusal, hoped_for))

        missing = hoped_for.asked.keys() - set(available)
        if not missing:  # a sample that happens to consist of available sites
            return hoped_for
        if not trains_model(self._attempt):
            return Why.REPEATERS_OFFLINE(clients=listed(missing))
        what = self._remedy(refusal)
        if refusal.is_demanded:
            return Why.SITES_DEMAND_WAITING(clients=listed(missing), what=what)
        return Why.EARLIER_CLIENTS_NEEDED(clients=listed(missing), run=refusal.earlier.attempt.key.run, what=what)

    def _why_never(self, refusal: Refusal) -> Reason:
        run = refusal.earlier.attempt.key.run
        if refusal.setting:
            return Why.OTHER_WEIGHTS(run=run, setting=refusal.setting, what=self._remedy(refusal))
        if not trains_model(self._attempt):  # the rules for statistics name their own remedies
            return Why.NO_STATISTIC_ACCEPTED(why=as_reason(refusal.detail))
        return Why.NO_SUM_ACCEPTED(run=run, clients=listed(refusal.revealed), what=self._remedy(refusal))

    def _remedy(self, refusal: Refusal) -> Reason:
        if refusal.is_demanded:
            return Why.END_WAITING(clients=listed(refusal.revealed))
        return self._earlier.remedy(refusal.earlier)

    def _refusal(self, cohort: Cohort) -> Refusal | None:
        """Return why the sums of a cohort's groups must not be unmasked; None if they may."""
        numbers = sorted(set(cohort.asked.values()))
        groups = [[name for name, group in cohort.asked.items() if group == number] for number in numbers]
        return self._earlier.refusal(*groups)

    def _adapt(self, sites: Sequence[str]) -> Cohort | None:
        """Return the first alternative to the usual draw that no client refuses; None if there is none."""
        for cohort in self._alternatives(sites):
            if isinstance(cohort, Cohort) and not self._refusal(cohort):
                return cohort
        return None

    def _alternatives(self, sites: Sequence[str]) -> Iterator[Cohort | Reason]:
        """Yield the repetitions of earlier attempts, then other samples, then a cohort of sites without such sums.

        Sites that demand that runs wait for them are left out if they would join late. Other sites can't be drawn in
        their place, so the last round's cohort is an alternative too.
        """
        awaited = self._earlier.awaited
        if not awaited.latecomers.isdisjoint(sites):
            sites = [name for name in sites if name not in awaited.latecomers]
            yield self._draw(sites, self._earlier.of_this_round)

        sums_by_attempt: dict[Key, list[UnmaskedSum]] = {}
        for earlier in self._earlier.all:
            sums_by_attempt.setdefault(earlier.attempt.key, []).append(earlier)
        # Many runs may have had the same clients.
        distinct = {
            tuple((earlier.group, earlier.members) for earlier in sums): sums for sums in sums_by_attempt.values()
        }
        for sums in distinct.values():
            if any(self._can_repeat(earlier, sites) for earlier in sums):
                yield self._draw(sites, sums)

        if 0 < self._attempt.recipe.cohort.asked < len(sites):
            for redraw in range(1, REDRAWS + 1):
                yield self._draw(sites, (), redraw=redraw)

        if awaited.last_sums:
            yield self._draw(sites, awaited.last_sums)

        bound = set[str]().union(*(earlier.members for earlier in self._earlier.all))
        yield self._draw([name for name in sites if name not in bound], ())

    def _can_repeat(self, earlier: UnmaskedSum, sites: Collection[str]) -> bool:
        """Return whether the members of a sum are among the sites, have the same updates, and may be summed."""
        if not earlier.members.issubset(sites):
            return False
        if any(earlier.attempt.late.get(name) != self._attempt.late.get(name) for name in earlier.members):
            return False
        if earlier in self._earlier.of_this_round:
            return True

        recipe = self._attempt.recipe
        if recipe.secure.groups != earlier.attempt.recipe.secure.groups:
            return False
        keeps_groups = all(self._groups.get(name, earlier.group) == earlier.group for name in earlier.members)
        size = len(earlier.members)
        min_size = min(recipe.min_updates_per_sum, self.needed)
        max_size = recipe.cohort.size or recipe.asked
        return keeps_groups and min_size <= size <= max_size

    def _draw(self, sites: Sequence[str], sums: Sequence[UnmaskedSum], *, redraw: int = 0) -> Cohort | Reason:
        """Draw a cohort from the sites, or return why they are not enough.

        The members of each of the `sums` form their group again if they can. Otherwise none of them is asked.
        """
        recipe = self._attempt.recipe
        secure = recipe.secure

        repeated_groups: dict[int, frozenset[str]] = {}
        blocked = set[str]()
        for earlier in sums:
            if self._can_repeat(earlier, sites):
                repeated_groups.setdefault(earlier.group, earlier.members)
            else:
                blocked |= earlier.members

        eligible = [name for name in sites if name not in blocked]
        on_time = [name for name in eligible if name not in self._attempt.late]
        if len(on_time) < self.needed:
            return Why.TOO_FEW_ONLINE(n=len(on_time), needed=self.needed)

        asked = self._select(on_time, repeated_groups, redraw)
        if not repeated_groups:
            asked |= {name: 0 for name in eligible if name in self._attempt.late}
        group_sizes = Counter(asked.values())  # without groups, all clients are in group 0
        if secure.groups:
            # A group may have lost members to a repeated one.
            asked = {name: group for name, group in asked.items() if group_sizes[group] >= recipe.min_updates_per_sum}
            group_sizes = Counter(asked.values())
        if secure.groups and len(group_sizes) < secure.min_groups:
            return Why.TOO_FEW_GROUPS(
                n=len(group_sizes), groups=secure.groups, fewest=recipe.min_updates_per_sum, needed=secure.min_groups
            )

        # The graph of masks may need more clients than the recipe's minimum.
        graphs = [recipe.mask_graph(size) for size in group_sizes.values()] if secure.on else []
        if graphs and not secure.groups:
            needed = min_remaining_clients(len(asked), graphs[0].degree, graphs[0].threshold, self.needed)
            count = len(asked) if repeated_groups else len(eligible)
            if count < needed:
                return Why.TOO_FEW_ONLINE(n=count, needed=needed)
        late = {name: update for name, update in self._attempt.late.items() if name in asked}
        return Cohort(asked, threshold=max((graph.threshold for graph in graphs), default=0), late=late)

    def _select(
        self, eligible: Sequence[str], repeated_groups: Mapping[int, frozenset[str]], redraw: int
    ) -> dict[str, int]:
        """Return the drawn clients with their groups. A repeated group gets exactly its earlier members."""
        recipe = self._attempt.recipe
        key = self._attempt.key
        size = recipe.asked if self._attempt.plan.clients is None else len(eligible)  # all that an algorithm chose
        trained = [] if redraw else self._trained_in_sample(eligible, size)
        others = sorted(set(eligible).difference(trained))
        drawn = dict.fromkeys(trained, 0)
        if not trained or len(trained) < size:
            drawn |= select(
                recipe, others, self._groups, size=size - len(trained), round=key.round, attempt=key.attempt + redraw
            )

        asked = {name: group for name, group in drawn.items() if group not in repeated_groups}
        for group, members in repeated_groups.items():
            asked |= dict.fromkeys(sorted(members), group)
        return asked

    def _trained_in_sample(self, eligible: Sequence[str], size: int) -> list[str]:
        """Return the sites that stay in the sample of a further attempt, because they have trained for the round."""
        if not 0 < size < len(eligible) or self._attempt.recipe.secure.groups:
            return []
        assigned_at = self._store.rounds.with_training(self._attempt.key)
        trained = [name for name in eligible if name in assigned_at]
        return sorted(trained, key=assigned_at.__getitem__)[:size]


def _with_revealed(refusal: Refusal, cohort: Cohort) -> Refusal:
    """Return a refusal that names the sites which it protects, also if a single earlier sum causes it."""
    earlier = refusal.earlier
    differing = earlier.members.symmetric_difference(cohort.asked) or earlier.members.intersection(earlier.attempt.late)
    return refusal._replace(revealed=refusal.revealed or differing)

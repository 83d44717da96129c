"""Chooses the clients of an attempt, or says why there are too few."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from murmur.protocol.reasons import Reason, Why
from murmur.protocol.thresholds import min_remaining_clients
from murmur.rounds.steps import select

from ..store import Store
from ..store.attempts import Attempt, Key
from . import masked_round
from .waits import LACKS, LATER, before_round

_COVERED_BY_ONLINE = {*LACKS, Why.OFFLINE, Why.AGENT_SHUT_DOWN}  # other obstacles need the word "ready" in a reason


class Cohort(NamedTuple):
    """The clients that are chosen for an attempt.

    Attributes:
        asked: Each client with the number of its group; 0 without groups.
        threshold: The number of shares that unmask a masked attempt; 0 for a plain one.
    """

    asked: dict[str, int]
    threshold: int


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
        self._obstacles = before_round(store, attempt, sites, record=True)
        self.ready = [name for name, why in self._obstacles.items() if why is None]
        self.later = [name for name, why in self._obstacles.items() if why and why.code in LATER]

        minimum = attempt.recipe.cohort.min
        chosen = attempt.plan.clients  # an algorithm may choose fewer than the recipe's minimum
        self._needed = minimum if chosen is None else min(minimum, len(chosen))

    def hopeless(self) -> Reason | None:
        """Return why waiting can't help, if too many sites have denied the run; otherwise None."""
        denied = [name for name, why in self._obstacles.items() if why and why.code is Why.DENIED_AT_SITE]
        too_few = len(self._obstacles) - len(denied) < self._needed
        if denied and too_few:
            return Why.DENIED_BY_SITES(clients=", ".join(denied), needed=self._needed)
        return None

    def cohort(self, *, ready_only: bool = False) -> Cohort | Reason:
        """Return a cohort of ready sites, or else one that includes sites that work later; or why there is none."""
        cohort = self._choose_from(self.ready)
        if isinstance(cohort, Cohort) or ready_only or not self.later:
            return cohort
        with_later = self._choose_from(sorted([*self.ready, *self.later]))
        return with_later if isinstance(with_later, Cohort) else cohort

    def _choose_from(self, available: Sequence[str]) -> Cohort | Reason:
        """Draw a cohort from the available sites, or return why they are not enough.

        Clients that began to unmask a sum in an earlier attempt at this round refuse any other sum. If all members of
        such a sum are available, they form its group again. Otherwise none of them is asked, and the missing ones are
        given as the reason if the others are too few.
        """
        recipe = self._attempt.recipe
        secure = recipe.secure
        key = self._attempt.key

        begun_sums = self._begun_sums(key) if secure.on and key.attempt > 1 else []
        repeated_groups: dict[int, frozenset[str]] = {}
        blocked = set[str]()
        for group, members in begun_sums:
            if members.issubset(available):
                repeated_groups[group] = members
            else:
                blocked |= members
        offline = sorted(blocked.difference(available))
        offline_reason = Why.REPEATERS_OFFLINE(clients=", ".join(offline)) if offline else None

        eligible = [name for name in available if name not in blocked]
        if len(eligible) < self._needed:
            return offline_reason or self._why_too_few(len(eligible), self._needed)

        asked = self._draw(eligible, repeated_groups)
        group_sizes = Counter(asked.values())  # without groups, all clients are in group 0
        if secure.groups and len(group_sizes) < secure.fewest_groups:
            return offline_reason or Why.TOO_FEW_GROUPS(
                n=len(group_sizes), groups=secure.groups, fewest=recipe.fewest, needed=secure.fewest_groups
            )

        # The graph of masks may need more clients than the recipe's minimum.
        graphs = [recipe.mask_graph(size) for size in group_sizes.values()] if secure.on else []
        if graphs and not secure.groups:
            needed = min_remaining_clients(len(asked), graphs[0].degree, graphs[0].threshold, self._needed)
            if len(eligible) < needed:
                return offline_reason or self._why_too_few(len(eligible), needed)
        return Cohort(asked, threshold=max((graph.threshold for graph in graphs), default=0))

    def _draw(self, eligible: Sequence[str], repeated_groups: Mapping[int, frozenset[str]]) -> dict[str, int]:
        """Return the drawn clients with their groups. A repeated group gets exactly its earlier members."""
        recipe = self._attempt.recipe
        key = self._attempt.key
        earlier_groups = self._store.rounds.groups_of(key.run) if recipe.secure.groups else {}
        size = recipe.asked if self._attempt.plan.clients is None else len(eligible)  # all that an algorithm chose
        drawn = select(recipe, eligible, earlier_groups, size=size, round=key.round, attempt=key.attempt)

        asked = {name: group for name, group in drawn.items() if group not in repeated_groups}
        for group, members in repeated_groups.items():
            asked |= dict.fromkeys(sorted(members), group)
        return asked

    def _why_too_few(self, count: int, needed: int) -> Reason:
        """Return the most precise way to say that only `count` of the `needed` sites can take part."""
        custom = self._attempt.plan.custom
        obstacles = {name: why for name, why in self._obstacles.items() if why}
        if any(why.code not in _COVERED_BY_ONLINE for why in obstacles.values()):
            return Why.TOO_FEW_READY(n=count, needed=needed)
        if custom is not None:
            return Why.TOO_FEW_WITH_ALGORITHM(n=count, algorithm=custom.text, needed=needed)
        if any(why.code in LACKS and name in self._online for name, why in obstacles.items()):
            return Why.TOO_FEW_WITH_TASK(n=count, task=self._attempt.recipe.task, needed=needed)
        return Why.TOO_FEW_ONLINE(n=count, needed=needed)

    def _begun_sums(self, key: Key) -> list[tuple[int, frozenset[str]]]:
        """Return the group and members of each sum that clients began to unmask in earlier attempts at this round.

        These clients refuse a sum with others, so either all of them repeat it or none takes part. A sum with a revoked
        client cannot be repeated and is omitted; the others may refuse then.
        """
        active = frozenset(self._store.clients.active())
        sums: list[tuple[int, frozenset[str]]] = []
        for number in range(1, key.attempt):
            earlier_attempt = self._store.rounds.load(key._replace(attempt=number))
            for group, members in masked_round.sums_being_unmasked(earlier_attempt).items():
                if members <= active:
                    sums.append((group, members))
        return sums

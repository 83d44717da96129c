"""Chooses the clients of an attempt, or says why there are too few."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from murmur.protocol.reasons import Reason, Why
from murmur.protocol.thresholds import fewest
from murmur.rounds.steps import select

from ..store import Store
from ..store.attempts import Attempt, Key
from . import masked_round
from .waits import LACKS, LATER, before_round

_PLAIN = {*LACKS, Why.OFFLINE, Why.AGENT_SHUT_DOWN}  # "online" describes all others


class Cohort(NamedTuple):
    """asked: each client with its group. threshold: of a masked attempt, otherwise 0."""

    asked: dict[str, int]
    threshold: int


class Candidates:
    """The sites that may take part in an attempt, at one moment.

    ready: those that can start now. later: those that take an assignment now and work on it later.
    """

    def __init__(self, store: Store, attempt: Attempt) -> None:
        self._store = store
        self._attempt = attempt
        sites = store.sites.all()
        self._online = {site.name for site in sites if site.online}
        self._obstacles = before_round(store, attempt, sites, record=True)
        self.ready = [name for name, why in self._obstacles.items() if why is None]
        self.later = [name for name, why in self._obstacles.items() if why and why.code in LATER]
        least = attempt.recipe.cohort.min
        chosen = attempt.plan.clients
        self._needed = least if chosen is None else min(least, len(chosen))

    def hopeless(self) -> Reason | None:
        """Why waiting can't help, if the run was denied at too many sites."""
        denied = [name for name, why in self._obstacles.items() if why and why.code is Why.DENIED_AT_SITE]
        too_few = len(self._obstacles) - len(denied) < self._needed
        return Why.DENIED_BY_SITES(clients=", ".join(denied), needed=self._needed) if denied and too_few else None

    def cohort(self, *, ready_only: bool = False) -> Cohort | Reason:
        """A cohort of ready sites, or else one that includes those that work later; or why there is none."""
        cohort = self._among(self.ready)
        if isinstance(cohort, Cohort) or ready_only or not self.later:
            return cohort
        with_later = self._among(sorted([*self.ready, *self.later]))
        return with_later if isinstance(with_later, Cohort) else cohort

    def _among(self, there: Sequence[str]) -> Cohort | Reason:
        recipe = self._attempt.recipe
        key = self._attempt.key
        needed = self._needed
        masked = recipe.secure
        begun = self._begun_sums(key) if masked.on and key.attempt > 1 else []
        again = {group: members for group, members in begun if members <= {*there}}
        away = {name for _, members in begun if not members <= {*there} for name in members}
        offline = sorted(away.difference(there))
        repeaters = Why.REPEATERS_OFFLINE(clients=", ".join(offline)) if offline else None
        there = [name for name in there if name not in away]
        if len(there) < needed:
            return repeaters or self._too_few(len(there), needed)
        placed = self._store.rounds.groups_of(key.run) if masked.groups else {}
        size = recipe.asked if self._attempt.plan.clients is None else len(there)
        asked = select(recipe, there, placed, size=size, round=key.round, attempt=key.attempt)
        asked = {name: group for name, group in asked.items() if group not in again}
        asked |= {name: group for group, members in again.items() for name in sorted(members)}
        sizes = Counter(asked.values())
        if masked.groups and len(sizes) < masked.fewest_groups:
            return repeaters or Why.TOO_FEW_GROUPS(
                n=len(sizes), groups=masked.groups, fewest=recipe.fewest, needed=masked.fewest_groups
            )
        graphs = [recipe.mask_graph(n) for n in sizes.values()] if masked.on else []
        if graphs and not masked.groups:
            needed = fewest(len(asked), *graphs[0], needed)
        if len(there) < needed:
            return repeaters or self._too_few(len(there), needed)
        return Cohort(asked, max((graph.threshold for graph in graphs), default=0))

    def _too_few(self, n: int, needed: int) -> Reason:
        custom = self._attempt.plan.custom
        if any(why and why.code not in _PLAIN for why in self._obstacles.values()):
            return Why.TOO_FEW_READY(n=n, needed=needed)
        if custom is not None:
            return Why.TOO_FEW_WITH_ALGORITHM(n=n, algorithm=custom.text, needed=needed)
        if any(why and why.code in LACKS and name in self._online for name, why in self._obstacles.items()):
            return Why.TOO_FEW_WITH_TASK(n=n, task=self._attempt.recipe.task, needed=needed)
        return Why.TOO_FEW_ONLINE(n=n, needed=needed)

    def _begun_sums(self, key: Key) -> list[tuple[int, frozenset[str]]]:
        """Groups and members of sums that clients began to unmask in earlier attempts at this round.

        These clients refuse a sum with others, so either all of them repeat it or none takes part. A sum with a revoked
        client cannot be repeated and is omitted; the others may refuse then.
        """
        active = frozenset(self._store.clients.active())
        earlier = (self._store.rounds.load(key._replace(attempt=n)) for n in range(1, key.attempt))
        return [sum_ for past in earlier for sum_ in masked_round.opened(past).items() if sum_[1] <= active]

"""Finds the sums that earlier ones forbid: by the sites' own rules, and by combinations that no site can see."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from murmur.privacy.subtraction import revealed
from murmur.privacy.sum_history import (
    MAX_NAMED_CLIENTS,
    SUMMED_BEFORE,
    SumHistory,
    client_of,
    contributors,
    entries_of_sum,
    update_names,
    why_statistic_reveals,
)
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.messages import Assignment, Kind
from murmur.protocol.reasons import Reason, Why
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.totals_answers import known_to_coordinator

from ..store import Store
from ..store.attempts import Attempt
from ..store.unmasked_sums import MAX_CACHED_ATTEMPTS, UnmaskedSum
from .first_model import preliminary_assignment
from .rounds import State


class Refusal(NamedTuple):
    """Why a sum must not be unmasked.

    Attributes:
        earlier: The newest earlier sum that causes it.
        detail: What a site would say, or for a statistic the coordinator; otherwise empty.
        revealed: The sites that a combination of sums would isolate, if that is the cause.
    """

    earlier: UnmaskedSum
    detail: str = ""
    revealed: frozenset[str] = frozenset()


class EarlierSums:
    """The sums that bind an attempt's clients, at one moment.

    Attributes:
        all: These sums, newest first; last, those that stand for what open runs will still train from the same model.
            A study's analysis has none, because its release fixes its sites.
        of_this_round: Those of earlier attempts at the same round.
    """

    def __init__(self, store: Store, attempt: Attempt) -> None:
        self._store = store
        self._attempt = attempt
        self.all: list[UnmaskedSum] = []

        is_masked = attempt.recipe.secure.on and attempt.kind != Kind.CREATE
        is_analysis = attempt.recipe.run_kind is RunKind.ANALYSIS
        if is_masked and not is_analysis:
            self.all = store.rounds.unmasked_sums.like(attempt)
            if attempt.kind == Kind.TRAIN and attempt.key.round == 1 and trains_model(attempt):
                self.all += store.rounds.unmasked_sums.before_open_rounds(attempt)
        self.of_this_round = [earlier for earlier in self.all if _is_same_round(earlier.attempt, attempt)]

    def refusal(self, *groups: Collection[str]) -> Refusal | None:
        """Return why the sums over these groups of clients must not be unmasked; None if they may."""
        if not self.all:
            return None
        for members in groups:
            if refusal := self._refusal_by_site(members):
                return refusal

        # No site can check the combinations of all sums, because it only knows those that it was in.
        new_sums = [frozenset(members) for members in groups]
        if trains_model(self._attempt):
            return self._refusal_of_combined_versions(new_sums)
        return self._refusal_of_combined_statistics(new_sums)

    def _refusal_by_site(self, clients: Collection[str]) -> Refusal | None:
        """Return why one of these clients would refuse a sum over them; None if all would accept it."""
        # A site only knows the sums that it was in. Sites with the same sums and policy decide alike.
        viewpoints: dict[tuple[tuple[UnmaskedSum, ...], frozenset[str]], None] = {}
        for name in sorted(clients):
            known_sums = tuple(earlier for earlier in self.all if name in earlier.members)
            viewpoints[known_sums, self._agreed.get(name, frozenset())] = None

            # A site that has refused a sum of this round may have a higher `min_clients`. A repetition satisfies any.
            has_refused = known_sums and name in self._refusers
            if has_refused and frozenset(clients) not in {earlier.members for earlier in known_sums}:
                return Refusal(earlier=known_sums[0])

        for known_sums, agreed in viewpoints:
            if detail := self._why_refused(known_sums, clients, agreed):
                causes = (earlier for earlier in known_sums if self._why_refused([earlier], clients, agreed))
                return Refusal(earlier=next(causes, known_sums[0]), detail=detail)
        return None

    def _why_refused(self, known_sums: Sequence[UnmaskedSum], clients: Collection[str], agreed: frozenset[str]) -> str:
        """Return the refusal of a site that knows these sums and does not protect `agreed`; empty if it accepts."""
        history = SumHistory(totals_agreed=agreed)
        for earlier in reversed(known_sums):
            history.add(_entries_of(earlier))

        try:
            history.check(self._assignment, clients)
        except PrivacyRefusal as refusal:
            return refusal.detail if refusal.reason == SUMMED_BEFORE else ""
        return ""

    def _refusal_of_combined_versions(self, groups: Sequence[frozenset[str]]) -> Refusal | None:
        """Return a refusal if these sums and those of other runs from the same model would isolate a site.

        From one model, a site trains nearly the same update with any seed and settings.
        """
        clients = set[str]().union(*groups)
        if self._attempt.kind != Kind.TRAIN or len(clients) > MAX_NAMED_CLIENTS:
            return None
        if {earlier.members for earlier in self.of_this_round}.issuperset(groups):  # they reveal nothing new
            return None

        published = [
            earlier
            for earlier in self.all
            if _is_version_of_other_run(earlier, self._attempt) and len(earlier.members) <= MAX_NAMED_CLIENTS
        ]
        earlier_sums = [update_names(earlier.members, earlier.attempt.late) for earlier in published]
        new_sums = [update_names(members, self._attempt.late) for members in groups]
        sites = set(map(client_of, revealed(earlier_sums, new_sums))) - self._agreed_by_all(clients)
        return _refusal_for(sites, published) if sites else None

    def _refusal_of_combined_statistics(self, groups: Sequence[frozenset[str]]) -> Refusal | None:
        """Return a refusal if these sums and all earlier ones of the same statistic would isolate a site."""
        earlier_sums = [_contributors_to(earlier) for earlier in self.all]
        new_sums = [contributors(self._assignment, members) for members in groups]
        agreed = self._agreed_by_all(set[str]().union(*groups))
        sites = revealed(earlier_sums, new_sums, agreed=agreed)
        if not sites:
            return None
        detail = why_statistic_reveals(sites, self._attempt.recipe.min_updates_per_sum)
        return _refusal_for(sites, self.all)._replace(detail=detail)

    def _agreed_by_all(self, clients: Collection[str]) -> frozenset[str]:
        """Return the sites whose totals may be revealed according to the policies of all these clients."""
        policies = [self._agreed.get(name, frozenset()) for name in clients]
        return frozenset.intersection(*policies) if policies else frozenset()

    @cached_property
    def _assignment(self) -> Assignment:
        return _any_assignment(self._attempt)

    @cached_property
    def _agreed(self) -> dict[str, frozenset[str]]:
        """For each site, those that it does not protect from subtraction in this kind of run."""
        is_evaluation = self._attempt.recipe.run_kind is RunKind.EVALUATION
        answers = self._store.totals_answers.by_site() if is_evaluation else {}
        return {
            site.name: known_to_coordinator(site.followed(answers), site.totals_agreed)
            for site in self._store.sites.all()
        }

    @cached_property
    def _refusers(self) -> set[str]:
        """The sites that have refused a sum of this round. For a statistic, their refusal names the remedy instead."""
        if not trains_model(self._attempt):
            return set()
        return self._store.rounds.unmasked_sums.refusers(self._attempt.key)


def trains_model(attempt: Attempt) -> bool:
    """Return whether an attempt's run trains a model, unlike one that computes statistics of the sites' data."""
    custom = attempt.plan.custom
    return custom is None or not custom.is_statistic


def remedy(attempt: Attempt, earlier: UnmaskedSum | None = None) -> Reason:
    """Return how a training gets past an earlier sum without its clients. `earlier` is None if that sum is unknown."""
    key = attempt.key
    if attempt.kind == Kind.EVALUATE:  # no setting changes what a site measures
        return Why.SKIP_MEASURING()
    if earlier and earlier.attempt.base != attempt.base:  # it stands for that run's next sum
        return Why.STOP_OTHER_RUN(run=earlier.attempt.key.run)
    if earlier and _is_version_of_other_run(earlier, attempt):
        return Why.USE_OTHER_MODEL(run=earlier.attempt.key.run)
    if key.round > 1:
        return Why.CONTINUE_FROM(version=f"{key.run}@{key.round - 1}")
    if earlier and earlier.attempt.key.round > 1:  # no run has started from this model yet
        return Why.USE_NEW_SEED()
    return Why.USE_NEW_MODEL()


def _refusal_for(sites: Collection[str], sums: Sequence[UnmaskedSum]) -> Refusal:
    """Return the refusal to reveal these sites. It blames the newest sum that has one of them, or else the newest."""
    causes = (earlier for earlier in sums if not earlier.members.isdisjoint(sites))
    return Refusal(earlier=next(causes, sums[0]), revealed=frozenset(sites))


def _is_version_of_other_run(earlier: UnmaskedSum, attempt: Attempt) -> bool:
    """Return whether a sum becomes a version of another run than the attempt's, which any viewer can download."""
    is_version = earlier.attempt.kind == Kind.TRAIN and earlier.attempt.state != State.FAILED
    return is_version and earlier.attempt.key.run != attempt.key.run


def _is_same_round(first: Attempt, second: Attempt) -> bool:
    return (first.key.run, first.key.round, first.kind) == (second.key.run, second.key.round, second.kind)


@lru_cache(maxsize=MAX_CACHED_ATTEMPTS)
def _entries_of(earlier: UnmaskedSum) -> dict[str, Any]:
    return entries_of_sum(_any_assignment(earlier.attempt), earlier.members)


@lru_cache(maxsize=MAX_CACHED_ATTEMPTS)
def _contributors_to(earlier: UnmaskedSum) -> list[str]:
    return contributors(_any_assignment(earlier.attempt), earlier.members)


def _any_assignment(attempt: Attempt) -> Assignment:
    """Return an assignment with an attempt's model and settings. The rules don't depend on its client or cohort."""
    return preliminary_assignment(attempt, "any", fence=1, online=())

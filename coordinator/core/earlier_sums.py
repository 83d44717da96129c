"""Prevents differencing attacks: refuses to unmask a sum that, with earlier sums, would reveal a site's update.

Secure aggregation reveals only the sum of a cohort's updates. But a site that trains twice from the same model and seed
sends the same update, so such sums can be subtracted. Suppose that these runs of one task have the same model and seed,
at the sites a to g:

    run   cohort of round 1   decision
    1     a b c d e f g       allowed
    2     a b c d e f         refused: sum 1 - sum 2 is g's update
    3     a b c               allowed: sum 1 - sum 3 still mixes four sites
    4           d e f         refused: sum 1 - sum 3 - sum 4 is g's update
    5     a b c d e f g       allowed: the cohort is that of sum 1

The two refusals come from different checks:

- The sites would refuse sum 2 themselves, because each remembers the sums that it was in (`privacy/sum_history.py`).
  The coordinator predicts this, so that it can choose another cohort or wait for g before anyone trains.
- No site would refuse sum 4, because d, e and f were not in sum 3. Only the coordinator knows all sums, so it checks
  their linear combinations (`privacy/subtraction.py`). This protects g from users who download the runs' models, but
  not from a malicious coordinator.

Statistics, such as counts, are checked in the same way, against the task's earlier sums of the same algorithm. Sums
that weigh the sites differently are refused like sum 2.

A run that would be refused in round 1 gets another seed instead (`new_seed`). That doesn't help if a site is *strict*:
then all sums from the same model count.
"""

from collections.abc import Collection, Sequence
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from murmur.privacy.site_weights import SiteWeights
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
from murmur.protocol.shared_values import sums_by_column
from murmur.protocol.totals_answers import known_to_coordinator, known_to_readers

from ..store import Store
from ..store.attempts import Attempt
from ..store.unmasked_sums import MAX_CACHED_ATTEMPTS, UnmaskedSum
from .awaited_sites import AwaitedSites
from .first_model import preliminary_assignment
from .rounds import State


class Refusal(NamedTuple):
    """Why a sum must not be unmasked.

    Attributes:
        earlier: The newest earlier sum that conflicts with it.
        detail: The message with which a site would refuse, or the coordinator's own for a statistic; otherwise empty.
        revealed: The sites that a linear combination of sums would reveal, if that is the cause: g for sum 4 above.
        setting: The setting that weighs the sites differently, if that is the cause.
        is_demanded: Whether the cause is that the `revealed` sites demand that runs wait for them.
    """

    earlier: UnmaskedSum
    detail: str = ""
    revealed: frozenset[str] = frozenset()
    setting: str = ""
    is_demanded: bool = False


class EarlierSums:
    """A snapshot of the unmasked sums that could be subtracted from an attempt's sum.

    With a strict site, a run's first round must also respect sums that are still to come. Suppose that a, b, c and d
    made version 5 of run A, which is about to train round 6. If run B started from that version with only a, b and c
    and finished first, A's round would be refused. So the cohort of A's round 5 counts as that of its round 6.

    Attributes:
        all: The earlier sums, newest first, followed by the expected ones. It is empty without masks, for a study's
            analysis, whose release fixes its sites, and for shared values of which only new columns are summed.
        of_this_round: The sums of earlier attempts at the same round.
        awaited: The sites that the run must wait for.
        strict_sites: Those that compare all sums from the same model: by their policy, or because their agent is old.
    """

    def __init__(self, store: Store, attempt: Attempt) -> None:
        self._store = store
        self._attempt = attempt
        self.all: list[UnmaskedSum] = []

        is_masked = attempt.recipe.secure.on and attempt.kind != Kind.CREATE and attempt.ends_with is None
        is_analysis = attempt.recipe.run_kind is RunKind.ANALYSIS
        if is_masked and not is_analysis and not sums_by_column(attempt.plan.custom):
            self.all = store.rounds.unmasked_sums.like(attempt)
        if is_masked and attempt.kind == Kind.TRAIN and trains_model(attempt):
            if attempt.key.round == 1:
                self.all += store.rounds.unmasked_sums.before_open_rounds(attempt)
            if self.all and not self.strict_sites:
                self.all = [earlier for earlier in self.all if _has_same_updates(earlier.attempt, attempt)]
        self.of_this_round = [earlier for earlier in self.all if _is_same_round(earlier.attempt, attempt)]
        self.awaited = AwaitedSites(store, attempt)

    @cached_property
    def strict_sites(self) -> list[str]:
        sites = (site for site in self._store.sites.all() if self._attempt.recipe.task in site.tasks)
        members = set[str]().union(*(earlier.members for earlier in self.all))
        former = self._store.clients.with_policy("require_waiting") & members  # they may have left since
        return sorted(former | {site.name for site in sites if site.policy.require_waiting})

    @property
    def allows_new_seed(self) -> bool:
        """Whether the run can still get another seed, with which no earlier sum would count."""
        attempt = self._attempt
        is_first_training = attempt.key.round == 1 and attempt.kind == Kind.TRAIN and trains_model(attempt)
        if not is_first_training or self.of_this_round:
            return False
        return not self.strict_sites and not self.awaited.last_sums

    @property
    def yield_to_new_seed(self) -> bool:
        """Whether there are any, and none of them would count if the run had another seed."""
        return bool(self.all) and self.allows_new_seed

    def refusal(self, *groups: Collection[str]) -> Refusal | None:
        """Return why the attempt's sums must not be unmasked; None if they may.

        Args:
            groups: The clients of each sum. An attempt has one sum, unless its recipe sets `secure.groups`.
        """
        if exposed := self.awaited.exposed_by(groups):
            return Refusal(earlier=self.awaited.last_sums[0], revealed=frozenset(exposed), is_demanded=True)
        if not self.all:
            return None
        if refusal := self.refusal_of_weights(set[str]().union(*groups)):
            return refusal
        for members in groups:
            if refusal := self._refusal_by_site(members):
                return refusal

        # No site can check the combinations of all sums, because it only knows those that it was in.
        new_sums = [frozenset(members) for members in groups]
        if trains_model(self._attempt):
            return self._refusal_of_combined_versions(new_sums)
        return self._refusal_of_combined_statistics(new_sums)

    def remedy(self, earlier: UnmaskedSum | None = None) -> Reason:
        """Return what the user can do if the attempt's sum conflicts with an earlier one, which may be unknown."""
        attempt = self._attempt
        key = attempt.key
        if not trains_model(attempt):
            return Why.USE_EARLIER_RESULT()
        if attempt.kind == Kind.EVALUATE:  # no setting changes what a site measures
            return Why.SKIP_MEASURING()
        if earlier and earlier.attempt.base != attempt.base:  # an expected sum
            return Why.STOP_OTHER_RUN(run=earlier.attempt.key.run)
        is_own_sum = earlier is not None and earlier.attempt.key.run == key.run
        if self.strict_sites and (key.round == 1 or not is_own_sum):
            return Why.END_STRICTNESS(clients=", ".join(self.strict_sites))
        return Why.CONTINUE_FROM(version=f"{key.run}@{key.round - 1}") if key.round > 1 else Why.USE_NEW_SEED()

    def refusal_of_weights(self, clients: Collection[str], examples: int | None = None) -> Refusal | None:
        """Return a refusal if an earlier sum has weighted one of these clients differently.

        `examples` is the size to assume for each site, as in `SiteWeights.changed_setting`.
        """
        if self._attempt.kind != Kind.TRAIN or self._attempt.recipe.run_kind is RunKind.EVALUATION:
            return None
        for earlier in self.all:
            is_other_round = earlier.attempt.key.run == self._attempt.key.run and earlier not in self.of_this_round
            if earlier.attempt.kind != Kind.TRAIN or is_other_round or earlier.members.isdisjoint(clients):
                continue
            if setting := SiteWeights.of(self._assignment).changed_setting(_weights_of(earlier), examples):
                return Refusal(earlier=earlier, setting=setting)
        return None

    def _refusal_by_site(self, clients: Collection[str]) -> Refusal | None:
        """Predict whether one of these clients would refuse to unmask their sum, like sum 2 above; None if not."""
        # A site only knows the sums that it was in. Sites with the same sums and policy decide alike.
        viewpoints: dict[tuple[tuple[UnmaskedSum, ...], frozenset[str]], None] = {}
        for name in sorted(clients):
            known_sums = tuple(earlier for earlier in self.all if name in earlier.members)
            viewpoints[known_sums, self._agreed.get(name, frozenset())] = None

            # A site that has refused in this round may have a higher `min_clients` than we assume. Only a cohort that
            # it has accepted before is sure to pass.
            has_refused = known_sums and name in self._refusers
            if has_refused and frozenset(clients) not in {earlier.members for earlier in known_sums}:
                return Refusal(earlier=known_sums[0])

        for known_sums, agreed in viewpoints:
            if detail := self._why_refused(known_sums, clients, agreed):
                causes = (earlier for earlier in known_sums if self._why_refused([earlier], clients, agreed))
                return Refusal(earlier=next(causes, known_sums[0]), detail=detail)
        return None

    def _why_refused(self, known_sums: Sequence[UnmaskedSum], clients: Collection[str], agreed: frozenset[str]) -> str:
        """Run a site's own check on the sum over `clients`, and return its message; empty if it accepts.

        Args:
            known_sums: The earlier sums that the site was in, newest first.
            agreed: The sites whose totals may be revealed according to its policy.
        """
        history = SumHistory(totals_agreed=agreed, is_strict=True)  # `all` only has the sums that count
        for earlier in reversed(known_sums):
            history.add(_entries_of(earlier))

        try:
            history.check(self._assignment, clients)
        except PrivacyRefusal as refusal:
            return refusal.detail if refusal.reason == SUMMED_BEFORE else ""
        return ""

    def _refusal_of_combined_versions(self, groups: Sequence[frozenset[str]]) -> Refusal | None:
        """Return a refusal if these sums and other runs' versions would together reveal a site, like sum 4 above.

        Sums of failed attempts don't count, because users can't download a version of them.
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
        return any_assignment(self._attempt)

    @cached_property
    def _agreed(self) -> dict[str, frozenset[str]]:
        """For each site, the sites whose totals it allows to be revealed in this kind of run."""
        run_kind = self._attempt.recipe.run_kind
        answers = self._store.totals_answers.by_site() if run_kind in (RunKind.EVALUATION, RunKind.SHARED) else {}
        known = known_to_readers if run_kind is RunKind.SHARED else known_to_coordinator
        return {site.name: known(answers, site.policy.totals_agreed) for site in self._store.sites.all()}

    @cached_property
    def _refusers(self) -> set[str]:
        """The sites that have refused a sum of this round. Empty for a statistic: there, the user gets the refusal."""
        if not trains_model(self._attempt):
            return set()
        return self._store.rounds.unmasked_sums.refusers(self._attempt.key)


def trains_model(attempt: Attempt) -> bool:
    """Return whether an attempt's run trains a model, unlike one that computes statistics of the sites' data."""
    custom = attempt.plan.custom
    return custom is None or not custom.is_statistic


def _has_same_updates(first: Attempt, second: Attempt) -> bool:
    return (first.base, first.recipe.seed) == (second.base, second.recipe.seed)


def _refusal_for(sites: Collection[str], sums: Sequence[UnmaskedSum]) -> Refusal:
    """Return a refusal that cites the newest sum with one of the revealed sites, or else the newest of all."""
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
    return entries_of_sum(any_assignment(earlier.attempt), earlier.members)


@lru_cache(maxsize=MAX_CACHED_ATTEMPTS)
def _weights_of(earlier: UnmaskedSum) -> SiteWeights:
    return SiteWeights.of(any_assignment(earlier.attempt))


@lru_cache(maxsize=MAX_CACHED_ATTEMPTS)
def _contributors_to(earlier: UnmaskedSum) -> list[str]:
    return contributors(any_assignment(earlier.attempt), earlier.members)


def any_assignment(attempt: Attempt) -> Assignment:
    """Return an assignment with an attempt's model and settings. The rules don't depend on its client or cohort."""
    return preliminary_assignment(attempt, "any", fence=1, online=())

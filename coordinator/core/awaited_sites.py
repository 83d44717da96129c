"""Keeps the sites that demand it in every round of a masked training (`policy.require_waiting`).

Consecutive models are similar, and so are a site's updates to them. If d drops out of a run with a, b and c, the last
sum with d minus the first one without it is an estimate of d's update. The same holds if d joins, and if a new run
continues from the model. So for such a site, the rule against subtraction applies to all rounds together.
"""

from collections.abc import Collection, Sequence

from murmur.privacy.subtraction import revealed
from murmur.protocol.messages import Kind

from ..store import Store
from ..store.attempts import Attempt
from ..store.unmasked_sums import UnmaskedSum
from .rounds import State


class AwaitedSites:
    """The demands that concern one attempt.

    Attributes:
        last_sums: Those of the round that has made the attempt's model; empty if no site demands anything.
        latecomers: The demanding sites that were not in these sums, and so can't join.
    """

    def __init__(self, store: Store, attempt: Attempt) -> None:
        custom = attempt.plan.custom
        is_statistic = custom is not None and custom.is_statistic
        is_masked_training = attempt.recipe.secure.on and attempt.kind == Kind.TRAIN and not is_statistic
        self._demanding = store.clients.with_policy("require_waiting") if is_masked_training else set[str]()
        earlier_sums = store.rounds.unmasked_sums.leading_to(attempt) if self._demanding else []

        last_attempt = next((earlier.attempt for earlier in earlier_sums if _is_committed(earlier)), None)
        self.last_sums = [earlier for earlier in earlier_sums if earlier.attempt is last_attempt]
        self._earlier_members = {earlier.members for earlier in earlier_sums}
        self._last_members = set[str]().union(*(earlier.members for earlier in self.last_sums))
        self.latecomers = self._demanding - self._last_members if self.last_sums else set[str]()

    def exposed_by(self, groups: Sequence[Collection[str]]) -> set[str]:
        """Return the demanding sites that leave or join with these sums, or that a combination of rounds isolates."""
        if not self.last_sums:
            return set()
        changed = self._last_members ^ set[str]().union(*groups)
        return self._demanding & (changed | revealed(self._earlier_members, groups))


def _is_committed(earlier: UnmaskedSum) -> bool:
    return earlier.attempt.state == State.COMMITTED

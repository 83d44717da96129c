"""A client's own requirements for masked rounds, independent of the coordinator."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from murmur.protocol.messages import SecureTerms
from murmur.protocol.reasons import Why
from murmur.protocol.refusals import refusal
from murmur.protocol.thresholds import holders, is_dense_enough, min_remaining_clients

if TYPE_CHECKING:  # imports numpy, which the agent avoids until it has work
    from .context import Context

MIN_HONEST = 2  # clients in a sum: the others could subtract their updates, and would read that of a single one


@dataclass(frozen=True, kw_only=True, slots=True)
class Policy:
    """The terms and peers that a client accepts.

    Attributes:
        min_clients: The minimum number of updates in a sum.
        min_threshold: The minimum number of shares that reconstruct a secret.
        min_degree: The minimum number of neighbours, if it is more than the cohort's size requires.
        colluders: How many other clients may collude with the coordinator, at any position.
        trusted: The identity keys of the only clients that may take part, by id. None allows known and new keys.
    """

    min_clients: int = 3
    min_threshold: int = 2
    min_degree: int = 2
    colluders: int = 0
    trusted: Mapping[str, bytes] | None = None

    def check(self, context: "SecureTerms | Context") -> None:
        """Raise PrivacyRefusal for terms that this policy does not allow."""
        n = len(context.cohort)
        if n < self.min_clients:
            raise refusal("policy_min_clients", Why.COHORT_TOO_SMALL(n=n, asked=self.min_clients))
        if context.min_clients < self.min_clients:  # the smallest sum that may be unmasked after dropouts
            raise refusal("policy_min_clients", Why.SUM_TOO_SMALL(n=context.min_clients, asked=self.min_clients))

        self._check_threshold(n, context.degree, context.threshold)
        self._check_graph(n, context.degree, context.threshold)

        smallest_sum = min_remaining_clients(n, context.degree, context.threshold, context.min_clients)
        needed = self.colluders + MIN_HONEST
        if smallest_sum < needed:
            raise refusal("policy_min_clients", Why.SUM_TOO_SMALL(n=smallest_sum, asked=needed))

    def check_on_time(self, on_time: int, min_clients: int) -> None:
        """Raise PrivacyRefusal if a sum is only large enough with its late updates.

        They hide nobody: they have no metrics, and their age can make them as small as the coordinator likes.

        Args:
            on_time: The number of the sum's updates that are not late.
            min_clients: The round's own minimum for a sum.
        """
        needed = max(min_clients, self.min_clients, self.colluders + MIN_HONEST)
        if on_time < needed:
            raise refusal("policy_min_clients", Why.SUM_TOO_SMALL(n=on_time, asked=needed))

    def _check_threshold(self, n: int, degree: int, threshold: int) -> None:
        """Refuse a threshold with which a coordinator could get both secrets of a client.

        It could tell some holders that the client has dropped out, and the others that it has delivered. An honest
        holder reveals its share of only one secret, a colluder both. So it collects holders + colluders shares, and
        needs twice the threshold.
        """
        if threshold < self.min_threshold:
            raise refusal("policy_threshold", Why.THRESHOLD_TOO_LOW(n=threshold, asked=self.min_threshold))

        shares = holders(n, degree)
        would_unmask = f"{threshold} of {shares} shares would unmask"
        if 2 * threshold <= shares:
            raise refusal("threshold_low", f"{would_unmask}: two groups could be told different things")

        # With one share more, it could cut a ring into two parts with separate sums: see `exposure_bound`.
        ring_margin = 1 if shares < n else 0
        if self.colluders and 2 * threshold <= shares + self.colluders + ring_margin:
            raise refusal("policy_colluders", f"{would_unmask}: too few if {self.colluders} of their holders lie")

    def _check_graph(self, n: int, degree: int, threshold: int) -> None:
        """Refuse a graph of masks that dropouts or colluders could cut into parts, each with a sum of its own."""
        if holders(n, degree) < n and degree < self.min_degree:
            raise refusal("policy_degree", Why.DEGREE_TOO_LOW(n=degree, asked=self.min_degree))
        if not is_dense_enough(n, degree, threshold):
            raise refusal("policy_degree", Why.MASKS_TOO_WEAK(degree=degree, n=n, threshold=threshold))

    def check_peer(self, peer: str, key: bytes) -> None:
        """Raise PrivacyRefusal for a client that may not take part with this identity key."""
        if self.trusted is not None and self.trusted.get(peer) != key:
            raise refusal("untrusted", f"{peer}'s key is not the one on the list of trusted keys", clients=[peer])

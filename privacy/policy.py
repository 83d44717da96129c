"""A client's own requirements for masked rounds, independent of the coordinator."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from .context import Context, refusal


@dataclass(frozen=True, kw_only=True, slots=True)
class Policy:
    """The terms and peers that a client accepts.

    Attributes:
        min_clients: The minimum number of updates in a sum.
        min_threshold: The minimum number of shares that reconstruct a secret.
        min_degree: The minimum number of neighbours, unless each client masks with all others.
        colluders: How many holders of one client's secrets may collude with the coordinator, at any position.
        trusted: The identity keys of the only clients that may take part, by id. None allows known and new keys.
    """

    min_clients: int = 3
    min_threshold: int = 2
    min_degree: int = 2
    colluders: int = 0
    trusted: Mapping[str, bytes] | None = None

    def check(self, context: Context) -> None:
        """Raise PrivacyRefusal for terms that this policy does not allow."""
        t = context.threshold
        holders = context.holders
        if context.min_clients < self.min_clients:
            detail = f"a sum of {context.min_clients} clients may be unmasked, the policy asks for {self.min_clients}"
            raise refusal("policy_min_clients", detail)
        if t < self.min_threshold:
            raise refusal("policy_threshold", f"{t} shares unmask, the policy asks for {self.min_threshold}")

        is_sparse_graph = holders < len(context.cohort)
        if is_sparse_graph and context.degree < self.min_degree:
            detail = f"each client masks with {context.degree} others, the policy asks for {self.min_degree}"
            raise refusal("policy_degree", detail)

        # An honest holder reveals its share of only one of a client's two secrets, a colluder both. So the coordinator
        # can collect holders + colluders shares, and needs 2t to unmask that client.
        if 2 * t <= holders + self.colluders:
            detail = f"{t} of {holders} shares unmask: with {self.colluders} liars among their holders that is too few"
            raise refusal("policy_colluders", detail)

    def check_peer(self, peer: str, key: bytes) -> None:
        """Raise PrivacyRefusal for a client that may not take part with this identity key."""
        if self.trusted is not None and self.trusted.get(peer) != key:
            raise refusal("untrusted", f"{peer}'s key is not the one on the list of trusted keys", clients=[peer])

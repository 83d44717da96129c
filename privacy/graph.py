"""The graph of masks: with which others each client of a masked round shares masks and secrets.

The clients form a ring in the order of a hash of the session and their ids, and each is connected to the k/2 nearest on
either side (a Harary graph). The session depends on all participants' keys, so keys are fixed before the order is
known. Source: Bell et al. 2020, doi:10.1145/3372297.3417885; `protocol.thresholds` computes k.

    U1, U2, U3 = clients that sent keys, that distributed shares, whose updates are summed
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache

Neighbours = Mapping[str, frozenset[str]]
"""The graph of masks: the neighbours of each client."""


def neighbours(session: bytes, clients: Iterable[str], degree: int) -> Neighbours:
    """Return the neighbours of each client.

    Args:
        session: The session's digest, which determines the order on the ring.
        clients: U1.
        degree: The number of neighbours, which is even. If it is 0, or n - 1 or more, the graph is complete.
    """
    return _neighbours(session, tuple(clients), degree)


@lru_cache(maxsize=2)  # needed again for every message of a round
def _neighbours(session: bytes, clients: tuple[str, ...], degree: int) -> Neighbours:
    if not degree or degree >= len(clients) - 1:
        everyone = frozenset(clients)
        return {u: everyone - {u} for u in clients}

    ring = sorted(clients, key=lambda u: hashlib.sha256(session + u.encode()).digest())
    n = len(ring)
    offsets = [*range(-(degree // 2), 0), *range(1, degree // 2 + 1)]
    return {u: frozenset(ring[(i + offset) % n] for offset in offsets) for i, u in enumerate(ring)}


def select_clients_to_unmask(graph: Neighbours, u2: Collection[str], u3: Collection[str]) -> list[str]:
    """Return the clients of U2 that need a secret reconstructed: survivors, and their neighbours that dropped out."""
    survivors = set(u3)
    return [u for u in u2 if u in survivors or not survivors.isdisjoint(graph[u])]


def dealers_with_too_few_holders(
    graph: Neighbours, dealers: Iterable[str], holders: Iterable[str], threshold: int
) -> list[str]:
    """Return the dealers of whose shares fewer than `threshold` are held by `holders`. A dealer holds one itself."""
    present = frozenset(holders)
    return [u for u in dealers if len(graph[u] & present) + (u in present) < threshold]

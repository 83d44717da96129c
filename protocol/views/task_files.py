"""Compares the files of the tasks that clients have installed."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from . import ClientView


def differing_tasks(clients: Iterable[ClientView]) -> dict[str, list[str]]:
    """By client, the tasks whose file is not the one that more than half of the approved clients report."""
    hashes = defaultdict[str, dict[str, str]](dict)
    differing = dict[str, list[str]]()
    for client in clients:
        for task, code in client.info.get("code", {}).items() if client.state == "active" else ():
            hashes[task][client.id] = code
    for task, by_client in hashes.items():
        counts = Counter(by_client.values())
        for name, sha256 in by_client.items():
            if 2 * counts[sha256] <= len(by_client):
                differing.setdefault(name, []).append(task)
    return differing

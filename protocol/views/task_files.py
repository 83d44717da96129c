"""The comparison of the task files that clients have installed."""

from collections import Counter, defaultdict
from collections.abc import Iterable

from .clients import ClientView


def differing_tasks(clients: Iterable[ClientView]) -> dict[str, list[str]]:
    """Return, by client, the tasks whose file is not the one that a majority has.

    A majority is more than half of the approved clients that report the task. Without one, all of them are listed.
    """
    hashes_by_task = defaultdict[str, dict[str, str]](dict)
    for client in clients:
        if client.state == "active":
            # The agent reports each task's code as "SHA256:Class", so another class in the same file differs too.
            for task, sha256 in client.info.get("code", {}).items():
                hashes_by_task[task][client.id] = sha256

    tasks_by_client = dict[str, list[str]]()
    for task, hash_by_client in hashes_by_task.items():
        clients_per_hash = Counter(hash_by_client.values())
        for client_id, sha256 in hash_by_client.items():
            has_majority = 2 * clients_per_hash[sha256] > len(hash_by_client)
            if not has_majority:
                tasks_by_client.setdefault(client_id, []).append(task)
    return tasks_by_client

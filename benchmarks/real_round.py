"""Rounds of ten real agents whose trainers answer at once, and the cost of a site's journal."""

import json
import os
import tempfile
import time
from contextlib import closing
from pathlib import Path

from murmur.clients.agent.peer_journal import MAX_ENTRIES, PeerJournal
from murmur.clients.site.record import FILE, Record

from .federation import federation, round_times, wait_for_round
from .report import Figure, median
from .runs import Scale, start_run

MODEL_BYTES = 3072


def measure(scale: Scale) -> list[Figure]:
    """Median seconds between versions, and one agent's requests per round; plain and masked."""
    rounds, clients = (6, 3) if scale.quick else (12, 10)
    figures: list[Figure] = []
    with tempfile.TemporaryDirectory(dir=scale.folder) as name, federation(Path(name), clients) as coordinator:
        for kind, secure in (("plain", False), ("masked", True)):
            run = start_run(coordinator, MODEL_BYTES, clients=clients, rounds=10_000, secure=secure)
            wait_for_round(coordinator, run, 1)
            first = _count_requests(Path(name) / "site0")
            newest_version = coordinator.ask_database("SELECT max(n) FROM version WHERE run = ?", run)
            wait_for_round(coordinator, run, newest_version + rounds)
            requests, assignments = (b - a for a, b in zip(first, _count_requests(Path(name) / "site0"), strict=True))
            with coordinator.admin() as admin:
                admin.stop_run(run)
            figures.append(Figure(name=f"real_{kind}", value=median(round_times(coordinator, run)), unit="s"))
            figures.append(Figure(name=f"requests_{kind}", value=round(requests / assignments, 1), unit=""))
        return [*figures, Figure(name="journal_entry", value=_journal_ms(Path(name)), unit="ms")]


def _count_requests(site: Path) -> tuple[int, int]:
    """Requests and assignments so far, from the site's own record."""
    with closing(Record(site / FILE)) as record:
        requests = sum(message.tries for message in record.outgoing.sent()) + sum(
            hour.messages for hour in record.outgoing.counted()
        )
        return requests, len(record.assignments())


def _journal_ms(folder: Path) -> float:
    """The median time to add an entry to a full journal."""
    sums = {os.urandom(32).hex(): f"10 {'0' * 64}" for _ in range(MAX_ENTRIES)}
    (folder / "journal.json").write_text(json.dumps({"joined": [*sums], "summed": sums, "computed": sums}))
    journal = PeerJournal(folder)
    took_s: list[float] = []
    for _ in range(21):
        start_s = time.perf_counter()
        journal.join(os.urandom(32).hex())
        took_s.append(time.perf_counter() - start_s)
    return 1e3 * median(took_s)

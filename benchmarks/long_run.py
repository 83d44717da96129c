"""What reading a run costs while it grows: memory of the coordinator, and CPU time of a read."""

import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx
from sqlalchemy import insert, update

from murmur.client import find_access
from murmur.coordinator.store import Store, tables
from murmur.protocol.recipe import parse_recipe

from .process import Coordinator
from .report import Figure, note
from .runs import Scale

CLIENTS = 8
RUN = "long"


def measure(scale: Scale) -> list[Figure]:
    """After 100 rounds and after 2,000: CPU time of a read, and how much the coordinator's memory has grown."""
    first, last, reads = (5, 10, 2) if scale.quick else (100, 2000, 40)
    with tempfile.TemporaryDirectory(dir=scale.folder) as folder:
        coordinator = Coordinator(Path(folder), scale.postgres)
        with coordinator:
            store = Store(coordinator.url, clock=time.time)
            begin(store, CLIENTS, rounds=2 * last)  # after the start, which would refuse a run without model files
            readings: dict[str, list[float]] = {}
            for first_round, last_round in ((1, first), (first + 1, last)):
                commit(store, first_round, last_round, CLIENTS)
                for name, seconds in _read(coordinator, reads).items():
                    readings.setdefault(name, []).append(seconds * 1e3)
                readings.setdefault("memory", []).append(coordinator.memory()["anonymous"])
                note(f"long run: {last_round} rounds, {', '.join(f'{n} {v[-1]:.1f}' for n, v in readings.items())}")
        store.close()
    conditions = f"after {last:,} rounds; {first} before"
    figures = [
        Figure(name=f"long_run_{name}", value=after, unit="ms", at_most=2 * before, note=f"CPU time, {conditions}")
        for name, (before, after) in readings.items()
        if name != "memory"
    ]
    memory_growth = readings["memory"][1] - readings["memory"][0]
    return [
        *figures,
        Figure(name="long_run_memory_growth", value=memory_growth, unit="MB", at_most=20, note=conditions),
    ]


def _read(coordinator: Coordinator, reads: int) -> dict[str, float]:
    """CPU seconds of one read of each kind."""
    access = find_access(coordinator.data)
    readings: dict[str, float] = {}
    with httpx.Client(base_url=access.url, timeout=60) as http, coordinator.admin() as admin:
        link = admin.add_user(f"viewer{time.monotonic_ns()}", "viewer").partition("link=")[2]
        http.post("/login", data={"link": link}, headers={"origin": access.url})
        readers: dict[str, Callable[[], Any]] = {
            "state": lambda: admin.run(RUN, rounds=1),
            "overview": lambda: http.get("/").raise_for_status(),
            "page": lambda: http.get(f"/runs/{RUN}").raise_for_status(),
        }
        for name, read in readers.items():
            read()
            start_cpu_s = coordinator.cpu_s()
            for _ in range(reads):
                read()
            readings[name] = (coordinator.cpu_s() - start_cpu_s) / reads
        admin.run(RUN)  # all of it, which is sent in pieces
    return readings


def begin(store: Store, clients: int, *, rounds: int) -> None:
    """Start a plain run for so many clients that never poll."""
    recipe = parse_recipe(
        {"name": "long", "task": "t", "rounds": rounds, "secure": {"on": False}, "cohort": {"min": clients}}
    )
    with store.db.write() as t:
        for k in range(clients):
            row = {"id": f"c{k}", "public_key": bytes([k]) * 32, "state": "active", "info": {}, "created_at": t.now}
            t.execute(insert(tables.client).values(**row, polled=0))
    store.runs.start(RUN, recipe, sha256="0" * 64, size=1, by="benchmark")


def commit(store: Store, first: int, last: int, clients: int) -> None:
    """Write the rows of the rounds `first` to `last` as they are once they are committed; the next one is open."""
    contributors = [f"c{k}" for k in range(clients)]
    with store.db.write() as t:
        now = t.now
        run = {"run": RUN}
        numbers = range(first, last + 1)
        open_fields = {"opened_at": now, "closed_at": None}
        rounds = [run | open_fields | {"n": n, "kind": "train", "attempt": 1} for n in range(first + 1, last + 2)]
        t.execute(insert(tables.round_), rounds)
        attempts = [
            run | open_fields | {"round": r["n"], "n": 1, "state": "selecting", "state_at": now} for r in rounds
        ]
        t.execute(insert(tables.attempt), attempts)
        t.execute(update(tables.round_).where(tables.round_.c.n <= last).values(closed_at=now))
        closed_fields = {"state": "committed", "closed_at": now}
        t.execute(update(tables.attempt).where(tables.attempt.c.round <= last).values(**closed_fields))
        part = run | {"attempt": 1, "state": "counted", "phases": [["training", now], ["sent", now]]}
        part |= {"offered_at": now, "progress_at": now, "heard_at": now}
        parts = [part | {"id": f"{RUN}.{n}.1.{c}", "round": n, "client": c} for n in numbers for c in contributors]
        t.execute(insert(tables.assignment), parts)
        version_fields = run | {"bytes": 1, "contributors": contributors, "created_at": now}
        t.execute(insert(tables.version), [version_fields | {"n": n, "sha256": f"{n:064x}"} for n in numbers])
        values = [(n, name, value) for n in numbers for name, value in (("loss", 1 / n), ("accuracy", 1 - 1 / n))]
        metric_rows = [run | {"version": n, "name": name, "value": value, "count": 3.0} for n, name, value in values]
        t.execute(insert(tables.metric), metric_rows)

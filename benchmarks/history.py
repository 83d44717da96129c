"""CPU time of pages and API calls at a coordinator with a long history: `python -m benchmarks.history`.

The database has copies of one ended run with five rounds and four clients; every other one has differential privacy.
The app runs in this process. A figure is the median of three requests, without cached statistics of clients.
"""

import hashlib
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fastapi.testclient import TestClient
from sqlalchemy import Table, insert

from murmur.coordinator.api.http import Parts
from murmur.coordinator.app import create_app
from murmur.coordinator.settings import Settings
from murmur.coordinator.store import Store, tables
from murmur.coordinator.store.records import Records
from murmur.protocol.recipe import parse_recipe

from .report import Figure, document, median, options, print_report

ROUNDS = 5
CLIENTS = ("a", "b", "c", "d")
PRIVATE = {
    "cohort": {"size": 4},
    "strategy": {"weighting": "uniform"},
    "dp": {"mode": "central", "noise_multiplier": 2},
}
RECIPES = [
    parse_recipe({"name": "m", "task": "t", "rounds": ROUNDS} | more).model_dump(mode="json") for more in ({}, PRIVATE)
]
SPENT = {"value": 1.5, "delta": 1e-9, "unit": "client", "accountant": "pld", "spent": ROUNDS}
PATHS = (
    *("/", "/runs", "/runs?sort=-best.accuracy", "/runs?search=model-7", "/runs/new", "/runs/run-1"),
    *("/runs/compare?id=run-1&id=run-2", "/runs/run-1/versions/3", "/models", "/models/named/model-1"),
    *("/models/retention", "/clients", "/privacy", "/studies", "/metrics"),
    *(f"/v1/admin/{what}?limit=50" for what in ("runs", "models", "privacy")),
)


def fill(store: Store, runs: int) -> None:
    """Write the clients and this many ended runs."""
    now = time.time()
    with store.db.write() as t:
        for name in CLIENTS:
            fields = {"public_key": name.encode() * 32, "state": "active", "info": {"tasks": ["t"]}}
            t.execute(insert(tables.client).values(id=name, created_at=now, **fields))
    for first in range(0, runs, 500):
        rows: dict[Table, list[dict[str, Any]]] = {}
        for i in range(first, min(runs, first + 500)):
            for table, row in _rows(i, now - 600 * (runs - i)):
                rows.setdefault(table, []).append(row)
        with store.db.write() as t:
            for table, values in rows.items():
                t.execute(insert(table), values)
    while store.tallies.add_ended():
        pass


def _rows(i: int, created_at: float) -> Iterator[tuple[Table, dict[str, Any]]]:
    run = f"run-{i}"
    dp = bool(i % 2)
    best = 0.7 + i * 37 % 200 / 1000
    fields = {
        "name": f"model-{i % 100}",
        "task": "t",
        "state": "finished",
        "recipe": RECIPES[dp],
        "created_by": "admin",
    }
    yield (
        tables.run,
        {
            "id": run,
            "created_at": created_at,
            "finished_at": created_at,
            "dp": dp,
            "epsilon": SPENT if dp else None,
            **fields,
        },
    )
    values = {"version": ROUNDS, "value": best, "best_version": ROUNDS, "best": best}
    yield tables.result, {"run": run, "name": "accuracy", **values}
    for n in range(ROUNDS + 1):
        file = {"sha256": hashlib.sha256(f"{run}@{n}".encode()).hexdigest(), "bytes": 4096}
        times = dict.fromkeys(("created_at", "ordered_at"), created_at)
        yield tables.version, {"run": run, "n": n, "contributors": CLIENTS if n else (), **file, **times}
        yield tables.metric, {"run": run, "version": n, "name": "accuracy", "value": best * n / ROUNDS, "count": 100}
    for n in range(1, ROUNDS + 1):
        times = dict.fromkeys(("opened_at", "closed_at"), created_at)
        yield tables.round_, {"run": run, "n": n, "kind": "train", "attempt": 1, **times}
        yield tables.attempt, {"run": run, "round": n, "n": 1, "state": "committed", "state_at": created_at, **times}
        for client in CLIENTS:
            id = f"{run}.{n}.1.{client}"
            part = {"run": run, "round": n, "attempt": 1, "client": client}
            yield (
                tables.assignment,
                {"id": id, "state": "counted", "offered_at": created_at, "progress_at": created_at, **part},
            )
            yield tables.update, {"assignment": id, "sha256": "0" * 64, "bytes": 4096, "received_at": created_at}


def measure(folder: Path, runs: int) -> list[Figure]:
    with tempfile.TemporaryDirectory(dir=folder) as temporary:
        app = create_app(Settings(data=Path(temporary), insecure_http=True))
        p: Parts = app.state.parts
        fill(p.store, runs)
        name, link = p.service.add_user("admin", "admin", "benchmark")
        token = p.people.api_token(name, lifetime_s=3600, label="benchmark", role="admin", by=name).token
        http = TestClient(
            app, headers={"Authorization": f"Bearer {token}", "Sec-Fetch-Site": "same-origin"}, follow_redirects=False
        )
        http.post("/login", data={"link": link})

        def cpu_ms(path: str) -> float:
            p.store.records = Records(p.store.db)
            start_s = time.process_time()
            http.get(path).raise_for_status()
            return (time.process_time() - start_s) * 1000

        figures = [Figure(name=path, value=median([cpu_ms(path) for _ in range(3)]), unit="ms") for path in PATHS]
        p.store.close()
    return figures


def main(arguments: list[str] | None = None) -> None:
    parser = options("history", __doc__)
    parser.add_argument("--runs", type=int, default=20_000, help="ended runs in the database [%(default)s]")
    parsed = parser.parse_args(arguments)
    if parsed.runs < 3:
        parser.error(f"--runs {parsed.runs}: the pages need at least three runs")
    folder = Path(parsed.dir)
    figures = measure(folder, 100 if parsed.quick else parsed.runs)
    print_report(document(figures, folder=folder, quick=parsed.quick), parsed.form)


if __name__ == "__main__":
    main()

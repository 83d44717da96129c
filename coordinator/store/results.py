"""New versions and metrics, with what lists of them need: their order, and each run's newest and best values."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from sqlalchemy import func, insert, select, update

from murmur.protocol.views.run_lists import falls

from .sql.database import Transaction
from .tables import metric, result, version


def add_version(t: Transaction, values: Mapping[str, Any]) -> None:
    """Insert a version that was created now."""
    newest = t.scalar(select(func.max(version.c.ordered_at)).where(version.c.run == values["run"]))
    t.execute(insert(version).values(**values, created_at=t.now, ordered_at=max(t.now, newest or 0.0)))


def add_metrics(t: Transaction, run_id: str, measured: Mapping[int, Mapping[str, tuple[float, float]]]) -> None:
    """Insert metrics: by version and name, their sum and the number of examples behind it, which is above 0."""
    rows: list[dict[str, Any]] = [
        {"run": run_id, "version": n, "name": name, "value": total / count, "count": count}
        for n, sums in sorted(measured.items())
        for name, (total, count) in sums.items()
    ]
    if not rows:
        return
    t.execute(insert(metric), rows)
    known = {r["name"]: dict(r) for r in t.execute(select(result).where(result.c.run == run_id)).mappings()}
    found: dict[str, dict[str, Any]] = {}
    for row in rows:
        before = found.get(row["name"]) or known.get(row["name"])
        found[row["name"]] = _with(before, row)
    for name, values in found.items():
        if name in known:
            t.execute(update(result).where(result.c.run == run_id, result.c.name == name).values(**values))
        else:
            t.execute(insert(result).values(run=run_id, name=name, **values))


def _with(before: Mapping[str, Any] | None, row: Mapping[str, Any]) -> dict[str, Any]:
    """A row of `result` after another version was measured."""
    n, value = row["version"], row["value"]
    if before is None:
        return {"version": n, "value": value, "best_version": n, "best": value}
    kept = {key: before[key] for key in ("version", "value", "best_version", "best")}
    if n >= before["version"]:
        kept |= {"version": n, "value": value}
    sign = -1 if falls(row["name"]) else 1
    if math.isnan(before["best"]) or sign * value > sign * before["best"]:
        kept |= {"best_version": n, "best": value}
    return kept

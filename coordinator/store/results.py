"""New versions and metrics, with what lists of them need: their order, and each run's newest and best values."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any

from sqlalchemy import Connection, func, insert, select, update

from murmur.protocol.messages import OF_TRAINING
from murmur.protocol.metrics import Direction, Sites, listed_sites, lower_is_better, selecting_metric, usual_sites

from .sql.database import Transaction
from .tables import metric, result, run, version


def add_version(t: Transaction, values: Mapping[str, Any]) -> None:
    """Insert a version that was created now."""
    newest = t.scalar(select(func.max(version.c.ordered_at)).where(version.c.run == values["run"]))
    t.execute(insert(version).values(**values, created_at=t.now, ordered_at=max(t.now, newest or 0.0)))


def add_metrics(
    t: Transaction,
    run_id: str,
    measured: Mapping[int, Mapping[str, tuple[float, float]]],
    clients: Collection[str] = (),
    *,
    counts: bool = True,
) -> None:
    """Insert metrics: by version and name, their sum and their count, which is above 0.

    clients: of their round. counts: if False, the counts are stored as 0.
    """
    sites = [*listed_sites(clients)] or None
    rows: list[dict[str, Any]] = [
        {"run": run_id, "version": n, "name": name, "value": total / count, "count": count * counts, "sites": sites}
        for n, sums in sorted(measured.items())
        for name, (total, count) in sums.items()
    ]
    if not rows:
        return
    known = {r["name"]: dict(r) for r in t.execute(select(result).where(result.c.run == run_id)).mappings()}
    # A run that got more rounds measures its last version again; the values of its final evaluation stay.
    rows = [row for row in rows if row["name"] not in known or known[row["name"]]["version"] != row["version"]]
    if rows:
        t.execute(insert(metric), rows)
    recipe = t.execute(select(run.c.recipe).where(run.c.id == run_id)).scalar_one()
    changed: dict[str, dict[str, Any]] = {}
    for row in rows:
        before = changed.get(row["name"]) or known.get(row["name"])
        lower = lower_is_better(row["name"], directions_of(recipe))
        changed[row["name"]] = values = _with(before, row, lower=lower)
        if values["sites"] and values["sites"] != sites:
            values |= _best_at_usual_sites(t, row, recipe["cohort"]["size"], lower=lower)
    selecting = selecting_metric(recipe.get("metrics", ()), recipe.get("stop", {}).get("metric", "loss"))
    if selected := changed.get(selecting) or known.get(selecting):  # test data must not choose a version
        at_best = select(metric).where(metric.c.run == run_id, metric.c.version == selected["best_version"])
        for there in t.execute(at_best).all():
            if there.name in changed and there.name not in OF_TRAINING:
                changed[there.name] |= {"best_version": there.version, "best": there.value}
    for name, values in changed.items():
        if name in known:
            t.execute(update(result).where(result.c.run == run_id, result.c.name == name).values(**values))
        else:
            t.execute(insert(result).values(run=run_id, name=name, **values))


def counted_sites(c: Connection, task: str) -> dict[str, Sites]:
    """For each run of a task, the sites of its first metrics; empty if their counts are hidden."""
    first = select(func.min(metric.c.version)).where(metric.c.run == run.c.id).correlate(run).scalar_subquery()
    query = select(run.c.id, metric.c.sites, metric.c.count).join(metric, metric.c.run == run.c.id)
    rows = c.execute(query.where(run.c.task == task, metric.c.version == first).order_by(metric.c.count))
    return {run_id: tuple(sites or ()) if count else () for run_id, sites, count in rows}


def directions_of(recipe: Mapping[str, Any]) -> Mapping[str, Direction]:
    """`Recipe.directions` of a stored recipe, without the cost of validating it."""
    return recipe.get("directions", {})


def _best_at_usual_sites(t: Transaction, row: Mapping[str, Any], cohort_size: int, *, lower: bool) -> dict[str, Any]:
    """The best value of this row's metric, among the versions that can be compared."""
    query = select(metric).where(metric.c.run == row["run"], metric.c.name == row["name"]).order_by(metric.c.version)
    rows = t.execute(query).all()
    usual = [*usual_sites({r.version: tuple(r.sites or ()) for r in rows}, cohort_size)] or None
    compared = [r for r in rows if usual in (None, r.sites)]
    best = min(compared, key=lambda r: (math.isnan(r.value), r.value if lower else -r.value))
    return {"best_version": best.version, "best": best.value, "sites": usual}


def _with(before: Mapping[str, Any] | None, row: Mapping[str, Any], *, lower: bool) -> dict[str, Any]:
    """A row of `result` after another version was measured."""
    n = row["version"]
    value = row["value"]
    if before is None:
        return {"version": n, "value": value, "best_version": n, "best": value, "sites": row["sites"]}
    kept = {key: before[key] for key in ("version", "value", "best_version", "best", "sites")}
    if n >= before["version"]:
        kept |= {"version": n, "value": value}
    sign = -1 if lower else 1
    if math.isnan(before["best"]) or sign * value > sign * before["best"]:
        kept |= {"best_version": n, "best": value}
    return kept

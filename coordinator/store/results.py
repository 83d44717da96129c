"""New versions and metrics, with what lists of them need: their order, and each run's newest and best values."""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from sqlalchemy import Connection, func, insert, select, update

from murmur.protocol.messages import OF_TRAINING
from murmur.protocol.metrics import Direction, Sites, listed_sites, lower_is_better, selecting_metric, usual_sites

from .sql.database import Transaction
from .tables import metric, result, run, version


def add_version(transaction: Transaction, values: Mapping[str, Any]) -> None:
    """Insert a version that was created now."""
    newest_ordered_at = transaction.scalar(select(func.max(version.c.ordered_at)).where(version.c.run == values["run"]))
    ordered_at = max(transaction.now, newest_ordered_at or 0.0)  # keeps the run's order even if the clock was set back
    transaction.execute(insert(version).values(**values, created_at=transaction.now, ordered_at=ordered_at))


def add_metrics(
    transaction: Transaction,
    run_id: str,
    measured: Mapping[int, Mapping[str, tuple[float, float]]],
    clients: Collection[str] = (),
    *,
    counts: bool = True,
    as_totals: bool = False,
) -> None:
    """Insert a round's metrics, and update the run's newest and best value of each in the table `result`.

    Args:
        transaction: The transaction that commits the round.
        run_id: The run.
        measured: The sum and the count of each metric, by version and name. Counts are above 0.
        clients: The clients of the round.
        counts: Whether the counts may be published. If not, they are stored as 0.
        as_totals: Whether a value is the sum instead of the mean, as a recipe's `totals` asks.
    """
    sites = list(listed_sites(clients)) or None  # None: unknown, or too many to list
    rows: list[dict[str, Any]] = []
    for n, sums in sorted(measured.items()):
        for name, (total, count) in sums.items():
            value = total if as_totals else total / count
            row = {"run": run_id, "version": n, "name": name, "value": value, "sites": sites}
            rows.append(row | {"count": count if counts else 0.0})
    if not rows:
        return

    result_rows = transaction.execute(select(result).where(result.c.run == run_id)).mappings()
    stored = {row["name"]: dict(row) for row in result_rows}
    # A run that got more rounds measures its last version again; the values of its final evaluation stay.
    rows = [row for row in rows if row["name"] not in stored or stored[row["name"]]["version"] != row["version"]]
    if rows:
        transaction.execute(insert(metric), rows)

    for name, values in _changed_results(transaction, run_id, stored, rows).items():
        if name in stored:
            transaction.execute(update(result).where(result.c.run == run_id, result.c.name == name).values(**values))
        else:
            transaction.execute(insert(result).values(run=run_id, name=name, **values))


def counted_sites(connection: Connection, task: str) -> dict[str, Sites]:
    """Return, for each run of a task, the sites of its first metrics; an empty tuple if their counts are hidden.

    The sites that have learned their exact number of training examples before round 1 are a further entry.
    """
    first_version = select(func.min(metric.c.version)).where(metric.c.run == run.c.id).correlate(run).scalar_subquery()
    query = (
        select(run.c.id, metric.c.sites, metric.c.count)
        .join(metric, metric.c.run == run.c.id)
        .where(run.c.task == task, metric.c.version == first_version)
        .order_by(metric.c.count)  # of a run's rows, the last one wins: that with the highest count
    )
    rows = connection.execute(query)
    shown: dict[str, Sites] = {run_id: tuple(sites or ()) if count else () for run_id, sites, count in rows}

    counts = select(run.c.id, run.c.counted).where(run.c.task == task, run.c.counted.is_not(None))
    for run_id, counted in connection.execute(counts):
        if counted["is_exact"]:
            shown[f"{run_id} count"] = listed_sites(counted["sites"])
    return shown


def directions_of(recipe: Mapping[str, Any]) -> Mapping[str, Direction]:
    """Return `Recipe.directions` of a stored recipe, without the cost of validating it."""
    return recipe.get("directions", {})


def _changed_results(
    transaction: Transaction,
    run_id: str,
    stored: Mapping[str, Mapping[str, Any]],
    new_metrics: Sequence[Mapping[str, Any]],
) -> dict[str, dict[str, Any]]:
    """Return the new columns of `result` for each metric that was just measured, by name.

    Only versions that were measured at the same sites compete for the best value. If the run has a validation metric,
    that one chooses the best version for all metrics except those of training, because test data must not choose.

    Args:
        transaction: The transaction.
        run_id: The run.
        stored: The run's rows of `result` so far, by name.
        new_metrics: The rows that were just inserted into `metric`, ordered by version.
    """
    recipe = transaction.execute(select(run.c.recipe).where(run.c.id == run_id)).scalar_one()
    changed: dict[str, dict[str, Any]] = {}
    for row in new_metrics:
        name = row["name"]
        lower = lower_is_better(name, directions_of(recipe))
        values = _result_after(changed.get(name) or stored.get(name), row, lower_is_better=lower)
        # `values["sites"]` is the group whose versions compete for the best; None if all versions do. If other sites
        # measured this version, choose again: among the versions of the group that measured the most.
        if values["sites"] and values["sites"] != row["sites"]:
            values |= _best_at_usual_sites(transaction, row, recipe["cohort"]["size"], lower=lower)
        changed[name] = values

    stop_metric = recipe.get("stop", {}).get("metric", "loss")
    validation_metric = selecting_metric(recipe.get("metrics", ()), stop_metric)  # empty if the run has none
    validation_result = changed.get(validation_metric) or stored.get(validation_metric)
    if validation_result:
        of_best_version = (metric.c.run == run_id, metric.c.version == validation_result["best_version"])
        for point in transaction.execute(select(metric).where(*of_best_version)).all():
            if point.name in changed and point.name not in OF_TRAINING:
                changed[point.name] |= {"best_version": point.version, "best": point.value}
    return changed


def _best_at_usual_sites(
    transaction: Transaction, row: Mapping[str, Any], cohort_size: int, *, lower: bool
) -> dict[str, Any]:
    """Return the best value of this row's metric among the versions measured at the run's usual group of sites."""
    query = select(metric).where(metric.c.run == row["run"], metric.c.name == row["name"]).order_by(metric.c.version)
    points = transaction.execute(query).all()

    sites_by_version = {point.version: tuple(point.sites or ()) for point in points}
    usual = list(usual_sites(sites_by_version, cohort_size)) or None  # None: all versions compete
    comparable = [point for point in points if usual is None or point.sites == usual]
    best = min(comparable, key=lambda point: (math.isnan(point.value), point.value if lower else -point.value))
    return {"best_version": best.version, "best": best.value, "sites": usual}


def _result_after(before: Mapping[str, Any] | None, row: Mapping[str, Any], *, lower_is_better: bool) -> dict[str, Any]:
    """Return a metric's newest and best value, as columns of `result`, after a new row of `metric`.

    `before` is None for the metric's first value.
    """
    n = row["version"]
    value = row["value"]
    if before is None:
        return {"version": n, "value": value, "best_version": n, "best": value, "sites": row["sites"]}

    after = {column: before[column] for column in ("version", "value", "best_version", "best", "sites")}
    if n >= before["version"]:
        after |= {"version": n, "value": value}
    is_better = value < before["best"] if lower_is_better else value > before["best"]
    if math.isnan(before["best"]) or is_better:
        after |= {"best_version": n, "best": value}
    return after

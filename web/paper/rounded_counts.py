"""Keeps a report's models and survival curves from giving away what its Table 1 suppresses.

Table 1 has 777 rows, and suppresses the number of missing weights. A regression on weight has 774 rows, so three are
missing. The report therefore rounds that number down to 770.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from murmur.protocol.formula_syntax import quoted
from murmur.protocol.study_results import Fit, Model, RiskFit, Summary, SurvivalCurves
from murmur.protocol.survival import Curve


def as_reported[M: Model](model: M, tables: Sequence[Summary]) -> M:
    """Return a model with the counts that may stand beside these tables. Its estimates stay exact."""
    if not tables or not reveals_missing_values(model, tables):
        return model

    step = 2 * model.min_people
    rows = _rounded_rows(model.rows, _totals(tables, of_parts=bool(model.where)), model.min_people)
    people = min(model.people // step * step, rows - step) if model.people and model.has_repeated_rows else rows
    changes: dict[str, Any] = {
        "rows": rows,
        "events": model.events and _rounded_events(model.events, model.min_people),
        "people": model.people and people,
        "rounded_to": step,
        "incomplete": None if model.incomplete else model.incomplete,
    }
    if isinstance(model, Fit):
        changes["level_counts"] = {}
        changes["missing"] = {name: None if count else count for name, count in model.missing.items()}
        changes["site_fits"] = [site.model_copy(update={"rows": None, "events": None}) for site in model.site_fits]
    if isinstance(model, SurvivalCurves):
        changes["curves"] = [_rounded_curve(curve, tables, model.min_people) for curve in model.curves]
    return model.model_copy(update=changes)


def reveals_missing_values(model: Model, tables: Sequence[Summary]) -> bool:
    """Return whether subtracting a model's rows and events from others can give a suppressed count."""
    used_rows = model.rows + model.tested if isinstance(model, RiskFit) else model.rows
    lacks_few_rows = any(0 < table.rows - used_rows < model.min_people for table in tables)

    lacks_few_values = False
    incomplete = [model.outcome]
    if isinstance(model, Fit):
        lacks_few_values = any(count is None for name, count in model.missing.items() if name != model.outcome)
        incomplete = [name for name, count in model.missing.items() if count != 0]
    elif isinstance(model, SurvivalCurves):
        incomplete += [model.time, model.by]

    spellings = {*incomplete, *(f"factor({quoted(name)})" for name in incomplete)}
    groups = [group for table in tables for group in (table, *table.groups)]
    is_suppressed = any(not group.columns[name].known for group in groups for name in spellings & {*group.columns})
    return lacks_few_rows or lacks_few_values or is_suppressed


def _rounded_rows(rows: int, totals: Iterable[int], min_people: int) -> int:
    """Against 771 rows, 770 would still show that one is missing. So all small differences give the same number."""
    step = 2 * min_people
    most_rows = [total - min_people for total in totals if total >= rows]
    return max(min_people, min([rows, *most_rows]) // step * step)


def _rounded_events(events: int, min_people: int) -> int:
    step = 2 * min_people
    return max(min_people, events // step * step)


def _rounded_curve(curve: Curve, tables: Sequence[Summary], min_people: int) -> Curve:
    rows = _rounded_rows(curve.rows, _totals(tables, of_parts=True), min_people)
    points = [point.model_copy(update={"at_risk": min(point.at_risk, rows)}) for point in curve.points]
    events = curve.events and min(rows, _rounded_events(curve.events, min_people))
    return curve.model_copy(update={"rows": rows, "events": events, "points": points})


def _totals(tables: Sequence[Summary], *, of_parts: bool) -> Iterator[int]:
    """Yield the tables' numbers of rows, and if asked also those of their groups and levels."""
    for table in tables:
        yield table.rows
        for group in (table, *table.groups) if of_parts else ():
            yield group.rows
            for column in group.columns.values():
                yield from filter(None, column.counts.values())

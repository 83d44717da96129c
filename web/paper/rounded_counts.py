"""Keeps a report's regressions from giving away what its Table 1 suppresses.

Table 1 has 777 rows, and suppresses the number of missing weights. A regression on weight has 774 rows, so three are
missing. The report therefore rounds that number down to 770.
"""

from collections.abc import Iterator, Sequence

from murmur.protocol.formula_syntax import quoted
from murmur.protocol.study_results import Fit, Summary


def reveals_missing_values(fit: Fit, tables: Sequence[Summary]) -> bool:
    """Return whether subtracting a regression's rows and events from others can give a suppressed count."""
    lacks_few_rows = any(0 < table.rows - fit.rows < fit.min_people for table in tables)
    lacks_few_values = any(count is None for name, count in fit.missing.items() if name != fit.outcome)

    incomplete = [name for name, count in fit.missing.items() if count != 0]
    spellings = {*incomplete, *(f"factor({quoted(name)})" for name in incomplete)}
    groups = [group for table in tables for group in (table, *table.groups)]
    is_suppressed = any(not group.columns[name].known for group in groups for name in spellings & {*group.columns})
    return lacks_few_rows or lacks_few_values or is_suppressed


def as_reported(fit: Fit, tables: Sequence[Summary]) -> Fit:
    """Return a regression with the counts that may stand beside these tables. Its estimates stay exact."""
    if not tables or not reveals_missing_values(fit, tables):
        return fit

    # Against 771 rows, 770 would still show that one is missing. So all small differences give the same number.
    step = 2 * fit.min_people
    most_rows = [total - fit.min_people for total in _totals_for(fit, tables) if total >= fit.rows]
    rows = min([fit.rows, *most_rows]) // step * step
    people = min(fit.people // step * step, rows - step) if fit.people and fit.has_repeated_rows else rows
    rounded = {
        "rows": rows,
        "events": fit.events and max(fit.min_people, fit.events // step * step),
        "people": fit.people and people,
        "rounded_to": step,
    }
    suppressed = {
        "level_counts": {},
        "incomplete": None if fit.incomplete else fit.incomplete,
        "missing": {name: None if count else count for name, count in fit.missing.items()},
        "site_fits": [site.model_copy(update={"rows": None, "events": None}) for site in fit.site_fits],
    }
    return fit.model_copy(update=rounded | suppressed)


def _totals_for(fit: Fit, tables: Sequence[Summary]) -> Iterator[int]:
    """Yield the counts of which a regression's rows may be a part. With a filter, that can be any group or level."""
    for table in tables:
        yield table.rows
        for group in (table, *table.groups) if fit.where else ():
            yield group.rows
            for column in group.columns.values():
                yield from filter(None, column.counts.values())

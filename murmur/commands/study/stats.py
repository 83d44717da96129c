"""A study's statistics on the terminal."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from murmur.output import plain, print_table

if TYPE_CHECKING:
    from murmur.tables.columns import Column
    from murmur.tables.study import Study

BARS = "▁▂▃▄▅▆▇█"


def show_stats(found: dict[str, Any], study: Study) -> None:
    """Print the statistics of a study's columns. found: as `studies.describe.described` gives them."""
    rows, columns = found["rows"], found["columns"]
    print_table(
        f"{rows} rows from {found['sites']} sites",
        ["column", "missing", "mean ± deviation, or shares", "quartiles", ""],
        [[_named(name, study.columns[name]), *_shown(about, rows)] for name, about in columns.items()],
    )
    _print_by_outcome(columns, study)


def _print_by_outcome(columns: dict[str, Any], study: Study) -> None:
    """Each category with the outcome; hidden where a count is below 5, or where the total would tell one."""
    rows: list[list[str]] = []
    for name, about in columns.items():
        for category, counts in about.get("by_outcome", {}).items():
            rows.append([name, category, *("hidden" if n is None else str(n) for n in counts.values())])
    if rows:
        outcomes = study.columns[study.outcome].categories
        print_table(f"Rows by {plain(study.outcome)}", ["column", "", *outcomes], rows)


def _named(name: str, column: Column) -> str:
    return f"{name}, {column.unit}" if column.unit else name


def _shown(about: dict[str, Any], rows: int) -> list[str]:
    if "hidden" in about:
        return ["", about["hidden"], "", ""]
    missing = f"{1 - about['known'] / rows:.0%}"
    if counts := about.get("counts"):
        whole = max(1, about["known"])
        shares = [f"{name} {'hidden' if n is None else f'{n / whole:.0%}'}" for name, n in counts.items()]
        return [missing, ", ".join(shares), "", ""]
    quartiles = ", ".join(f"{value:.4g}" for value in about["quartiles"])
    most = max((n or 0 for n in about["histogram"]), default=0) or 1
    bars = "".join("·" if n is None else " " if n == 0 else BARS[min(7, n * 8 // most)] for n in about["histogram"])
    return [missing, f"{about['mean']:.4g} ± {about['deviation']:.3g}", quartiles, bars]

"""Statistics of columns, for all rows and by group."""

from __future__ import annotations

from collections.abc import Iterator

from .base import Result, Values
from .texts import Note, exponent, format_number


class ColumnSummary(Values):
    """The statistics of one column. A count of None is suppressed, because it is small or would reveal a small one.

    Attributes:
        hidden: Why the column has no statistics; otherwise empty.
        known: The number of rows with a value; None if the number of missing values is suppressed.
        counts: The rows in each category.
        by_outcome: The rows in each category, by the outcome's categories.
        mean: The mean of a continuous variable; None if it would reveal a suppressed count.
        deviation: Its sample standard deviation.
        quartiles: Its first quartile, median and third quartile.
        histogram: The rows in eight equal parts of its range.
    """

    hidden: str = ""
    known: int | None = 0
    counts: dict[str, int | None] = {}
    by_outcome: dict[str, dict[str, int | None]] = {}
    mean: float | None = None
    deviation: float | None = None
    quartiles: list[float] = []
    histogram: list[int | None] = []

    def count_text(self, count: int | None, hidden: str = "hidden") -> str:
        """Return a count as a percentage of the rows with a value, or as it is if their number is suppressed.

        Args:
            count: The count; None if it is suppressed.
            hidden: The text for a suppressed count.
        """
        if count is None:
            return hidden
        if not self.known:
            return str(count)
        return f"{count / self.known:.0%}"

    def missing_text(self, rows: int, hidden: str = "hidden") -> str:
        """Return the percentage of these rows that have no value, or the text `hidden` if that is suppressed."""
        if self.known is None:
            return hidden
        return f"{1 - self.known / max(1, rows):.0%}"

    @property
    def moment_texts(self) -> list[str]:
        """The mean and the standard deviation, with three digits of the latter."""
        deviation = self.deviation or 0.0
        decimals = 2 - exponent(deviation)
        return [format_number(self.mean or 0.0, decimals), format_number(deviation, decimals)]


class Group(Values):
    """The statistics of one group's rows, by column. They have no histograms."""

    code: str
    label: str
    rows: int
    columns: dict[str, ColumnSummary]


class Summary(Result):
    """The statistics of a study's columns.

    Attributes:
        columns: The statistics by column.
        quartile_type: The rule for quartiles in Hyndman and Fan (1996). 7 is the default of R and NumPy.
        quartile_steps: Quartiles are exact to a column's range divided by this.
        by: The column or expression that divides the rows into `groups`; otherwise empty.
        differences: Each column's standardized difference between the groups; None if it needs a suppressed number.
    """

    columns: dict[str, ColumnSummary]
    quartile_type: int
    quartile_steps: int = 4096
    by: str = ""
    groups: list[Group] = []
    differences: dict[str, float | None] = {}

    def labelled_by_outcome(self, column: str) -> dict[str, dict[str, int | None]]:
        """Return a column's `by_outcome` with labels instead of codes."""
        table: dict[str, dict[str, int | None]] = {}
        for code, counts in self.columns[column].by_outcome.items():
            table[self.label(column, code)] = {
                self.label(self.dictionary["outcome"], outcome): count for outcome, count in counts.items()
            }
        return table

    def note_values(self) -> Iterator[Note]:
        """Yield each note as its key in NOTES and its values, so that pages can translate it."""
        yield "rows", {"rows": self.rows, "sites": self.sites}
        if self.by:
            yield "complete", {"columns": self.label(self.by)}
        if any(column.quartiles for column in self.columns.values()):
            yield "quartiles", {"type": self.quartile_type, "steps": self.quartile_steps}
        yield "hidden", {"limit": self.min_people}
        yield from super().note_values()

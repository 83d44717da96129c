"""Statistics of columns, for all rows and by group."""

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Literal, Self

from .base import Result, Values
from .texts import HIDDEN_COLUMNS, SUPPRESSED, Note, exponent, format_fixed

QUARTERS = 4  # quartiles are published if each quarter of the people reaches the minimum cell size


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

    def count_text(self, count: int | None, hidden: str = SUPPRESSED) -> str:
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

    def missing_text(self, rows: int, hidden: str = SUPPRESSED) -> str:
        """Return the percentage of these rows that have no value, or the text `hidden` if that is suppressed."""
        if self.known is None:
            return hidden
        return f"{1 - self.known / max(1, rows):.0%}"

    def known_text(self, hidden: str = SUPPRESSED) -> str:
        """Return the number of values. Padded results show it, because they can't tell how many values are missing."""
        return hidden if self.known is None else f"{self.known:,}"

    @property
    def moment_decimals(self) -> int:
        """The decimals of the mean and the standard deviation, which give the latter three digits."""
        return max(0, 2 - exponent(self.deviation or 0.0))

    @property
    def moment_texts(self) -> list[str]:
        """The mean and the standard deviation, with three digits of the latter."""
        return [format_fixed(moment or 0.0, self.moment_decimals) for moment in (self.mean, self.deviation)]

    @property
    def most_quartile_decimals(self) -> int:
        """The decimals to which quartiles are rounded: those of the mean, or more to give the IQR two digits."""
        lower, median, upper = self.quartiles
        spread = self.deviation or upper - lower or median
        return max(0, 2 - exponent(spread), 1 - exponent(upper - lower or spread))

    @property
    def quartile_decimals(self) -> int:
        """The decimals that the rounded quartiles need, so none for whole numbers."""
        decimals = self.most_quartile_decimals
        rounded = [round(quartile, decimals) for quartile in self.quartiles]
        while decimals and all(round(quartile, decimals - 1) == quartile for quartile in rounded):
            decimals -= 1
        return decimals

    @property
    def quartile_texts(self) -> list[str]:
        """The quartiles with equal decimals; none if they are suppressed."""
        return [format_fixed(quartile, self.quartile_decimals) for quartile in self.quartiles]

    @property
    def has_suppressed_counts(self) -> bool:
        """Whether the count of a category, or that of the missing values, is suppressed."""
        return None in (self.known, *self.counts.values())

    @property
    def has_suppressed_details(self) -> bool:
        """Whether a bar of the histogram, or a count by outcome, is suppressed."""
        return None in self.histogram or any(None in counts.values() for counts in self.by_outcome.values())


class Group(Values):
    """The statistics of one group's rows, by column. They have no histograms."""

    code: str
    label: str
    rows: int
    columns: dict[str, ColumnSummary]


class GroupTest(Values):
    """A test that a column differs between the groups.

    Attributes:
        test: Welch's `t` test or one-way `anova`, or Pearson's `chi_square` test, which is `yates` if it has the
            continuity correction.
        p: Its p-value.
        small_expected: Whether a chi-square test has an expected count below 5.
    """

    test: Literal["t", "anova", "chi_square", "yates"]
    p: float
    small_expected: bool = False


class Summary(Result):
    """The statistics of a study's columns.

    Attributes:
        people: The number of people, if some have several rows; otherwise None. All other counts are of rows.
        columns: The statistics by column.
        quartile_type: The rule for quartiles in Hyndman and Fan (1996). 7 is the default of R and NumPy.
        quartile_steps: Quartiles are exact to a column's range divided by this.
        by: The column or expression that divides the rows into `groups`; otherwise empty. With `by_site`, the
            groups are the named sites.
        differences: Each column's standardized difference between the groups; None if it needs a suppressed number.
        tests: Each column's test, if tests were asked for; None if it needs a suppressed number, or has nothing to
            compare, or if people have several rows.
    """

    people: int | None = None
    columns: dict[str, ColumnSummary]
    quartile_type: int
    quartile_steps: int = 4096
    by: str = ""
    groups: list[Group] = []
    differences: dict[str, float | None] = {}
    tests: dict[str, GroupTest | None] = {}

    def with_site_labels(self, labels: Mapping[str, str]) -> Self:
        if not self.by_site:
            return self
        by_code = {group.code: group for group in self.groups}
        groups = [
            by_code[code].model_copy(update={"code": label, "label": label})
            for code, label in labels.items()
            if code in by_code
        ]
        return self.model_copy(update={"groups": groups})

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
        if self.people:
            yield "counts_rows", {"people": self.people}
        if self.by:
            yield "complete", {"columns": self.label(self.by)}
        if self.names_sites and len(self.groups) < self.sites:
            yield "unnamed_sites", {"unnamed": self.sites - len(self.groups), "sites": self.sites}
        yield from self._quartile_notes()
        yield from self._test_notes()
        yield from self._suppression_notes()
        yield from super().note_values()

    def _quartile_notes(self) -> Iterator[Note]:
        """Yield the rule for quartiles, and the accuracy of those whose last printed digit is uncertain."""
        with_quartiles = {name: column for name, column in self.columns.items() if column.quartiles}
        if with_quartiles:
            yield "quartiles", {"type": self.quartile_type}

        for name, column in with_quartiles.items():
            definition = self.dictionary["columns"][name]
            low, high = definition["range"]
            error = (high - low) / self.quartile_steps
            last_digit = 1 if definition.get("type") == "whole" else 10**-column.most_quartile_decimals
            if error > last_digit:
                power = 10 ** exponent(error)
                rounded_up = math.ceil(error / power) * power
                yield "coarse_quartiles", {"column": self.label(name), "error": f"{rounded_up:g}"}

    def _test_notes(self) -> Iterator[Note]:
        """Yield which test each column has, which have small expected counts, and which have no test."""
        if self.tests and self.people:
            yield "no_tests_of_rows", {}
            return

        labels_by_key: dict[str, list[str]] = {}
        for name, test in self.tests.items():
            labels_by_key.setdefault(f"{test.test}_test" if test else "no_test", []).append(self.label(name))
            if test and test.small_expected:
                labels_by_key.setdefault("small_expected", []).append(self.label(name))
        for key, labels in labels_by_key.items():
            yield key, {"columns": ", ".join(labels)}

    def _suppression_notes(self) -> Iterator[Note]:
        """Yield a note for each rule that has suppressed something, with the columns that it concerns.

        The notes follow from what is published. They don't say which count is the small one, or whether it is at a
        single site: a site could combine that with its own count to learn those of the others.
        """
        for key in HIDDEN_COLUMNS:
            if columns := self._labels_with_reason(key):
                yield f"hidden_{key}", {"columns": columns}

        without_counts = self._labels_where(lambda column: column.has_suppressed_counts)
        without_moments = self._labels_where(lambda column: not column.counts and column.mean is None)
        without_quartiles = self._labels_where(lambda column: not column.counts and not column.quartiles)
        if without_counts:
            yield "hidden_counts", {"columns": without_counts}
        if without_counts or any(column.has_suppressed_details for column in self.columns.values()):
            yield "hidden", {"limit": self.min_people}
        if without_moments:
            yield "hidden_moments", {"columns": without_moments}
        if without_quartiles:
            yield "hidden_quartiles", {"columns": without_quartiles, "people": QUARTERS * self.min_people}
        if self.groups and (without_counts or without_moments or without_quartiles):
            yield "hidden_at_sites" if self.by_site else "hidden_in_groups", {}

    def _labels_with_reason(self, key: str) -> str:
        """Return the labels of the columns that are suppressed, in all rows or else in the groups, for this reason."""
        key_by_reason = {reason: reason_key for reason_key, reason in HIDDEN_COLUMNS.items()}
        labels: list[str] = []
        for name in self.columns:
            reasons = [column.hidden for column in self._in_all_parts(name) if column.hidden]
            if reasons and key_by_reason.get(reasons[0], "few") == key:  # earlier releases stored other words
                labels.append(self.label(name))
        return ", ".join(labels)

    def _labels_where(self, condition: Callable[[ColumnSummary], bool]) -> str:
        """Return the labels of the published columns that meet a condition in all rows or in any group."""
        labels: list[str] = []
        for name in self.columns:
            if any(condition(column) for column in self._in_all_parts(name) if not column.hidden):
                labels.append(self.label(name))
        return ", ".join(labels)

    def _in_all_parts(self, name: str) -> list[ColumnSummary]:
        """Return a column's statistics for all rows, and then for each group."""
        return [part.columns[name] for part in (self, *self.groups)]

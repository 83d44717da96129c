"""The tables, figures and sections in which results are shown."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from markupsafe import Markup

from murmur.protocol.study_results import Estimate

from ..text.language import _

INDENT = "  "  # before the first cell of a row that belongs to the one above
Record = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Table:
    """A table with its caption.

    Attributes:
        name: The stem of its file's name.
        caption: The text above it.
        rows: Its cells as a paper prints them. The first row is the header.
    """

    name: str
    caption: str
    rows: Sequence[Sequence[str]]


@dataclass(frozen=True, slots=True)
class Figure:
    """A figure with its caption. `name` is the stem of its file's name."""

    name: str
    caption: str
    svg: Markup


@dataclass(frozen=True, slots=True)
class Section:
    """Everything that is shown of one result.

    Attributes:
        title: The heading.
        parts: The tables and figures, in the order in which to show them.
        records: The main table's numbers with all digits, as a dictionary for each row.
        notes: Sentences that explain the result.
        warnings: Sentences that a reader must not miss.
        internal_warnings: Those of the warnings that are for the study's lead and its sites, and not for a paper.
        attachments: Further tables and figures, which a report has only as files.
    """

    title: str
    parts: Sequence[Table | Figure]
    records: Sequence[Record]
    notes: Sequence[str]
    warnings: Sequence[str]
    internal_warnings: Sequence[str] = ()
    attachments: Sequence[Table | Figure] = ()

    @property
    def paper_warnings(self) -> list[str]:
        """The warnings that the files of a report show."""
        return [warning for warning in self.warnings if warning not in self.internal_warnings]


def interval_text(value: str, low: str, high: str) -> str:
    return _("{value} ({low} to {high})", value=value, low=low, high=high)


def effect_text(estimate: Estimate) -> str:
    """Return a regression's estimate with its interval, as in "0.54 (0.35 to 0.83)"."""
    return with_minus_signs(interval_text(*estimate.effect_texts))


def with_minus_signs(numbers: str) -> str:
    """Replace hyphens by true minus signs, which spreadsheets don't take for the start of a formula."""
    return numbers.replace("-", "−")

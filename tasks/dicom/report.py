"""What an import of DICOM files did with each series, row and file. It has identifiers, so it stays at the site."""

from collections import defaultdict
from dataclasses import astuple, dataclass, field, fields
from enum import StrEnum
from pathlib import Path

from murmur.protocol.export import write_rows


class Outcome(StrEnum):
    """The outcomes, in the order in which they are listed."""

    IMPORTED = "imported"
    SKIPPED = "skipped"  # expected in any export, or the user's choice
    UNMATCHED = "unmatched"
    REFUSED = "refused"


@dataclass(frozen=True, kw_only=True, slots=True)
class Entry:
    """One line of the report.

    Attributes:
        outcome: What happened.
        kind: "file", "series" or "row".
        name: Its name for a person.
        cause: Why it was left out. For an imported series, its modality and description.
        remedy: What the user can do.
        series_uid: The SeriesInstanceUID of a series.
        file: The file in the table of cases, for an imported series.
    """

    outcome: Outcome
    kind: str
    name: str
    cause: str
    remedy: str = ""
    series_uid: str = ""
    file: str = ""


@dataclass(slots=True)
class Report:
    """The entries of an import, and its notes: what it assumed, and what the user should check."""

    entries: list[Entry] = field(default_factory=list[Entry])
    notes: list[str] = field(default_factory=list[str])

    def add(self, outcome: Outcome, kind: str, name: str, cause: str, remedy: str = "") -> None:
        self.entries.append(Entry(outcome=outcome, kind=kind, name=name, cause=cause, remedy=remedy))

    def groups(self, outcome: Outcome) -> list[list[Entry]]:
        """Return the entries with this outcome, grouped by kind and cause, with the largest group first."""
        groups = defaultdict[tuple[str, str], list[Entry]](list)
        for entry in self.entries:
            if entry.outcome == outcome:
                groups[entry.kind, entry.cause].append(entry)
        return sorted(groups.values(), key=len, reverse=True)

    def write(self, path: Path) -> None:
        """Write all entries and notes as a CSV file for a spreadsheet program."""
        header = [column.name for column in fields(Entry)]
        rows = [astuple(entry) for outcome in Outcome for group in self.groups(outcome) for entry in group]
        rows += [("note", "", "", note, "", "", "") for note in self.notes]

        # Old media have file names that are not UTF-8.
        with path.open("w", encoding="utf-8-sig", errors="backslashreplace", newline="") as file:
            write_rows(file, [header, *rows])

"""The parts of a report that could not be computed. Only the English report has them."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from .parts import Section

DASH = "–"  # in place of a number


@dataclass(frozen=True, slots=True)
class Unanswered:
    """A part of a report, such as a column or a regression, and why it has no numbers."""

    subject: str
    reason: str


def unanswered_section(parts: Sequence[Unanswered]) -> Section:
    return Section("Not computed", parts=[], records=[], notes=[], warnings=reason_sentences(parts))


def reason_sentences(parts: Iterable[Unanswered]) -> list[str]:
    """Return a sentence for each reason, which begins with the parts that have it."""
    subjects_by_reason = dict[str, list[str]]()
    for part in parts:
        subjects_by_reason.setdefault(part.reason.rstrip("."), []).append(part.subject)
    return [f"{', '.join(subjects)} {DASH} {reason}." for reason, subjects in subjects_by_reason.items()]

"""What the sections that combine several regressions take over from them. Only the English report has such sections."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from murmur.protocol.study_results import NOTES, Estimate, Fit

from .comparable import ReportedFit
from .parts import Record, Section
from .sections import section
from .wording import enumeration

# The notes that change how an estimate is read.
METHOD_NOTES = (
    "rounded",
    "weights",
    "people",
    "repeated",
    "few_rows",
    *(key for key in NOTES if key.endswith("_errors")),
)
PADDED_MARK = "*"
PADDED_NOTE = f"{PADDED_MARK} Padded: the sites left out a few randomly chosen people (see Methods)."
OUTDATED_MARK = "†"
OUTDATED_NOTE = f"{OUTDATED_MARK} Outdated by a later correction."


def with_sources(content: Section, sources: Sequence[ReportedFit]) -> Section:
    """Return a section with the warnings of these regressions, and their notes on weights and standard errors.

    Each sentence appears once, after the numbers of the results that have it. If a source is padded or outdated, the
    captions explain its mark, so that a table or figure can be copied alone.
    """
    parts = content.parts
    notes = [*content.notes, *_with_numbers(sources, _method_notes)]
    if padded := [source.number for source in sources if source.fit.padded]:
        parts = [replace(part, caption=f"{part.caption} {PADDED_NOTE}") for part in parts]
        notes.append(f"Padded ({PADDED_MARK}): {results_text(padded)}.")
    if any(source.fit.outdated for source in sources):
        parts = [replace(part, caption=f"{part.caption} {OUTDATED_NOTE}") for part in parts]

    warnings = _with_numbers(sources, lambda fit: section(fit).paper_warnings)
    return replace(content, parts=parts, notes=notes, warnings=[*content.warnings, *warnings])


def results_text(numbers: Iterable[int]) -> str:
    """Return "result 3", or "results 3, 4 and 6"."""
    texts = [str(number) for number in sorted(set(numbers))]
    return f"{'result' if len(texts) == 1 else 'results'} {enumeration(texts)}"


def counts_heading(fit: Fit) -> str:
    return "n" if fit.events is None else "Events/n"


def counts_text(fit: Fit) -> str:
    """Return a regression's events and rows, as in "90/349", with marks if it is padded or outdated."""
    counts = f"{fit.rows:,}" if fit.events is None else f"{fit.events:,}/{fit.rows:,}"
    return with_marks(f"≈\xa0{counts}" if fit.rounded_to else counts, fit)


def with_marks(number: str, fit: Fit) -> str:
    if fit.padded:
        number += PADDED_MARK
    if fit.outdated:
        number += OUTDATED_MARK
    return number


def estimate_record(source: ReportedFit, estimate: Estimate) -> Record:
    """Return an estimate with all digits, and the number and the counts of its result."""
    counts = source.fit.model_dump(include={"rows", "events", "padded"})
    return {"result": source.number, **counts, **estimate.model_dump()}


def _method_notes(fit: Fit) -> list[str]:
    return [NOTES[key].format(**values) for key, values in fit.note_values() if key in METHOD_NOTES]


def _with_numbers(sources: Sequence[ReportedFit], sentences_of: Callable[[Fit], Iterable[str]]) -> list[str]:
    numbers_by_sentence = dict[str, list[int]]()
    for source in sources:
        for sentence in sentences_of(source.fit):
            numbers_by_sentence.setdefault(sentence, []).append(source.number)
    return [f"{results_text(numbers).capitalize()}: {sentence}" for sentence, numbers in numbers_by_sentence.items()]

"""Findings that a table lists in its column `label`, as in "Edema|Effusion", instead of in a column for each."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from difflib import get_close_matches
from functools import cache

from murmur.tables.grid import find
from murmur.tables.values import MISSING

from .examples import Case
from .problems import Problems
from .rows import cell, is_no_value_mark

SEPARATORS = "|;,"  # a column uses the first one that it contains, so names can contain the later ones
MOST_SHOWN = 20  # of the names that are no findings
SIMILARITY = 0.85  # "oedema" resembles "edema", but "pneumonia" not "pneumothorax"
NO_FINDING_LISTED = (
    "the column label names none of the recipe's findings",
    "list them there as in the recipe, separated by |, or give each a column",
)
SIMILAR_NAME = (
    "a label resembles a finding, but doesn't count as it",
    "if it should, write it as in the recipe, with | between findings",
)


def with_a_cell_for_each_finding(cases: list[Case], findings: Sequence[str], problems: Problems) -> list[Case]:
    """Return the cases with their lists as cells of 1 and 0. Those of a table with columns for findings don't change.

    A finding that no list names gets no cell, because the site may not have looked for it.
    """
    listing = [case for case in cases if "label" in case.cells and case.cells.keys().isdisjoint(findings)]
    if not listing:
        return cases

    @cache
    def finding_called(name: str) -> str | None:
        return next((findings[position] for position in find(findings, name)), None)

    lists = _lists_of(listing)
    names = Counter(name for own_names in lists for name in own_names or ())
    labelled = {finding for name in names if (finding := finding_called(name))}
    if not labelled:
        problems.errors[NO_FINDING_LISTED] += map(repr, sorted(names) or [""])
        return []
    _report_other_names([name for name, _ in names.most_common() if not finding_called(name)], findings, problems)

    cells_by_case = dict[int, dict[str, str]]()
    for case, own_names in zip(listing, lists, strict=True):
        present = {*map(finding_called, own_names or ())}
        answers = {finding: "" if own_names is None else str(int(finding in present)) for finding in labelled}
        cells_by_case[id(case)] = answers
    return [replace(case, cells={**case.cells, **cells_by_case.get(id(case), {})}) for case in cases]


def _report_other_names(names: Sequence[str], findings: Sequence[str], problems: Problems) -> None:
    """Show the most frequent names that are no findings, because one such as "todo" makes all findings absent."""
    if names:
        listed = ", ".join(names[:MOST_SHOWN]) + (", …" if len(names) > MOST_SHOWN else "")
        problems.remarks.append(f"not in the recipe, and so none of its findings: {listed}")
    for name in sorted(names):
        if _resembles(name, findings):
            problems.warnings[SIMILAR_NAME].append(repr(name))


def _resembles(name: str, findings: Sequence[str]) -> bool:
    """Return whether a name, or one of its words, is spelled almost like a finding."""
    spellings = [finding.casefold() for finding in findings]
    words = [name.casefold(), *re.split(r"\W+", name.casefold())]
    return any(get_close_matches(word, spellings, cutoff=SIMILARITY) for word in words)


def _lists_of(cases: list[Case]) -> list[list[str] | None]:
    """Return the names in each case's cell, or None if the cell has no value."""
    texts = [_text_of(case) for case in cases]
    separator = next((mark for mark in SEPARATORS if any(mark in text for text in texts)), SEPARATORS[0])

    lists = list[list[str] | None]()
    for text in texts:
        if text.casefold() in MISSING or is_no_value_mark(text):
            lists.append(None)
            continue
        names = [name.strip("[]'\" ") for name in text.split(separator)]  # pandas writes a list as ['a', 'b']
        lists.append([name for name in names if name])
    return lists


def _text_of(case: Case) -> str:
    value = case.cells["label"]
    if isinstance(value, list):  # of a JSON file
        return f"[{SEPARATORS[0].join(map(str, value))}]"
    return str(value) if isinstance(value, dict) else cell(case.cells, "label")

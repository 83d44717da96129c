"""Who a case is about, so that one person's cases stay in one split."""

import re
from collections import Counter

from murmur.protocol.errors import OperatorError

from .examples import Case, Example
from .problems import Problems, Unusable
from .rows import cell, filled_cell, names_nobody


def named_person(case: Case, pattern: str) -> str:
    """Return the person from the case's column, or from the part of its file's name that `pattern` matches."""
    if "person" in case.cells:
        person = filled_cell(case.cells, "person")
        if names_nobody(person):
            raise Unusable("a row's person is a missing value, such as NA", "fill it in, or remove the row")
        return person
    if not pattern:
        return ""

    try:
        match = re.search(pattern, cell(case.cells, "file"))
    except re.error as error:
        raise OperatorError(f"the option person is no column and no regular expression: {error}") from None
    person = match and match[match.lastindex or 0]
    if not match or not person:
        raise Unusable("a name does not match the option person", "correct the name or the pattern")
    if any(group not in person for group in match.groups("")):
        remedy = "keep (…) around the person, and write the others as (?:…)"
        raise Unusable("the option person has several groups", remedy)
    return person


def review_people(examples: list[Example], problems: Problems) -> None:
    """Warn if only some examples have a person, or if one has most of them, as a placeholder such as "Anonymous"."""
    counts = Counter(example.person for example in examples if example.person)
    if not counts:
        return
    remedy = "name the people with the column or the option person"

    for example in examples:
        if names_nobody(example.person):
            problems.warnings["no person is known for some cases", remedy].append(example.case.name)

    person, count = counts.most_common(1)[0]
    if count > max(1, len(examples) / 2):
        rule = "most cases have the same person, which may be a placeholder", remedy
        problems.warnings[rule] += [example.case.name for example in examples if example.person == person]

"""Compares the output that a page shows with what its commands print."""

import math
import re

OMITTED = "…"
NUMBER = r"-?\d+(?:,\d{3})*(?:\.\d+)?(?:e-\d+)?"
ANY_NUMBERS = math.inf  # the tolerance for a test whose data is made up


def matches(shown: str, printed: str, tolerance: float = 0) -> bool:
    """Whether `printed` is what a page shows, apart from empty lines and the widths of columns.

    On a line of its own, … stands for any lines. Within a line, it stands for any text of that line.
    tolerance: how much numbers with decimals may differ. With ANY_NUMBERS, whole numbers may differ too.
    """
    pattern = ""
    expected: list[str] = []
    for line in _lines(shown):
        if line == OMITTED:
            pattern += r"(?:.*\n)*?"
            continue
        for part in re.split(f"({OMITTED}|{NUMBER})", line):
            if part == OMITTED:
                pattern += ".*"
            elif not re.fullmatch(NUMBER, part):
                pattern += re.escape(part)
            elif tolerance == ANY_NUMBERS:
                pattern += NUMBER
            elif tolerance and "." in part:
                pattern += f"({NUMBER})"
                expected.append(part)
            else:
                pattern += re.escape(part)
        pattern += "\n"
    found = re.fullmatch(pattern, "".join(f"{line}\n" for line in _lines(printed)))
    if found is None:
        return False
    return all(abs(float(a) - float(b)) <= tolerance for a, b in zip(expected, found.groups(), strict=True))


def _lines(text: str) -> list[str]:
    return [" ".join(line.split()) for line in text.splitlines() if line.strip()]

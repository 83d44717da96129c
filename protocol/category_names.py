"""A category has a code and a label. A value that is the code of one and the label of another has two readings.

Formulas, filters and options all refuse such a value by the rule in this file.
"""

from collections.abc import Mapping, Sequence
from itertools import product
from typing import Any, NamedTuple


class TwoReadings(NamedTuple):
    """A value that could name two categories.

    Attributes:
        text: The value.
        code: The category that it names as a code, whose label is `label`.
        other_code: The category that it names as a label, which is spelled `other_label`.
    """

    text: str
    code: str
    label: str
    other_code: str
    other_label: str

    def describe(self, column: str) -> str:
        """Return both readings in a sentence about this column."""
        return (
            f"{self.text} could mean two categories of {column}: as a code, the one labelled {in_quotes(self.label)}; "
            f"as a label, the one with the code {self.other_code}"
        )


def two_readings(
    text: str, categories: Sequence[str], labels: Mapping[str, str], *, as_code: str = ""
) -> TwoReadings | None:
    """Return both readings if a value is the code of one category and the label of another, and otherwise None.

    `as_code` is the code that the value stands for if it has another spelling, as 1 stands for "yes".
    """
    by_code = [code for code in categories if is_same_value(code, as_code or text)]
    by_label = [code for code in categories if code in labels and is_same_value(labels[code], text)]
    for code, other_code in product(by_code, by_label):
        if code != other_code:
            return TwoReadings(text, code, labels.get(code, code), other_code, labels[other_code])
    return None


def spell_code(code: str, column: Mapping[str, Any]) -> str:
    """Return how a question names the category with this code. `column` is an entry of a dictionary, as JSON."""
    if two_readings(code, column.get("categories", ()), column.get("labels", {})):
        return f"code({in_quotes(code)})"
    return code


def is_same_value(left: str, right: str) -> bool:
    """Return whether two texts are equal, or spell the same number, as 1 and 1.0 do."""
    try:
        return left == right or float(left) == float(right)
    except ValueError:
        return False


def in_quotes(text: str) -> str:
    """Return a text as a formula spells it."""
    return f"'{text}'" if '"' in text else f'"{text}"'

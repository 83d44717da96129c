"""Expressions in a reader's words: with the dictionary's labels and units instead of names and codes."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum, auto

from murmur.tables.columns import Column

MOST_ALTERNATIVES = 3  # the opposite of a condition lists the other categories if there are at most this many


class Binding(IntEnum):
    """How tightly the parts of a text belong together. A looser text needs brackets inside a tighter one."""

    LIST = auto()
    OR = auto()
    AND = auto()
    COMPARISON = auto()
    SUM = auto()
    PRODUCT = auto()
    SIGN = auto()
    POWER = auto()
    NAME = auto()


# The sign of each comparison, and that of its opposite.
_COMPARISONS = {"==": "=≠", "!=": "≠=", "<": "<≥", "<=": "≤>", ">": ">≤", ">=": "≥<"}
_OPERATORS = {
    "+": (" + ", Binding.SUM),
    "-": (" - ", Binding.SUM),
    "*": (" × ", Binding.PRODUCT),
    "/": (" / ", Binding.PRODUCT),
    "^": ("^", Binding.POWER),
}
_FUNCTIONS = {"pmin": "min", "pmax": "max"}  # those with a more familiar name


@dataclass(frozen=True, slots=True)
class Words:
    """An expression for readers, such as "Age ≥ 65 years".

    Attributes:
        text: The words.
        binding: How tightly they belong together.
        opposite: For a condition, the words for the rows that fail it, such as "Age < 65 years".
    """

    text: str
    binding: Binding = Binding.NAME
    opposite: Words | None = None

    def within(self, binding: int) -> str:
        """Return the text as a part of another one, in brackets if it binds less tightly than this."""
        return self.text if self.binding >= binding else f"({self.text})"


def negation(condition: Words) -> Words:
    """Return the opposite of a condition."""
    assert condition.opposite, "only conditions are negated"
    return replace(condition.opposite, opposite=replace(condition, opposite=None))


def and_or(operator: str, conditions: Sequence[Words]) -> Words:
    """Return conditions that are joined by & or |."""
    binding, opposite_binding = (Binding.AND, Binding.OR) if operator == "&" else (Binding.OR, Binding.AND)
    opposite = _joined([negation(condition) for condition in conditions], opposite_binding)
    return replace(_joined(conditions, binding), opposite=opposite)


def comparison(operator: str, left: Words, right: Words, unit: str = "") -> Words:
    """Return a comparison of numbers or dates. The unit follows it, unless the left side states it."""
    left_text = left.within(Binding.SUM)
    right_text = right.within(Binding.SUM)
    if _needs_unit(left, unit):
        right_text += f" {unit}"

    sign, opposite_sign = _COMPARISONS[operator]
    opposite = Words(f"{left_text} {opposite_sign} {right_text}", Binding.COMPARISON)
    return Words(f"{left_text} {sign} {right_text}", Binding.COMPARISON, opposite)


def among_categories(subject: Words, column: Column, codes: Collection[str], *, missing_fails: bool = False) -> Words:
    """Return the condition that a variable has one of these categories, as in "Status = transplant or dead"."""
    if subject.opposite and len(codes) == 1 and not missing_fails:  # a condition that is compared with yes or no
        return subject if "yes" in codes else negation(subject)

    labels = [column.labels.get(code) or code for code in column.categories]
    chosen: list[str] = []
    others: list[str] = []
    for code, label in zip(column.categories, labels, strict=True):
        distinct_label = f"{label} ({code})" if labels.count(label) > 1 else label
        (chosen if code in codes else others).append(distinct_label)
    return among(subject, chosen, others, missing_fails=missing_fails)


def among(subject: Words, values: Sequence[str], others: Sequence[str] = (), *, missing_fails: bool) -> Words:
    """Return the condition that a variable has one of these values.

    Args:
        subject: The variable.
        values: The values that meet the condition.
        others: All other values, if they are known.
        missing_fails: Whether a row without a value fails the condition, instead of leaving it undecided.
    """
    missing = ["missing"] if missing_fails else []
    if 0 < len(others) <= MOST_ALTERNATIVES:
        opposite = _one_of(subject, [*others, *missing])
    else:
        text = f"{subject.within(Binding.SUM)} ≠ {', '.join(values)}"
        opposite = Words(f"{text}, or missing", Binding.LIST) if missing_fails else Words(text, Binding.COMPARISON)
    return replace(_one_of(subject, values), opposite=opposite)


def is_missing(subject: Words) -> Words:
    """Return the condition that a variable has no value."""
    name = subject.within(Binding.SUM)
    return Words(f"{name} missing", Binding.COMPARISON, opposite=Words(f"{name} known", Binding.COMPARISON))


def calculation(operation: str, operands: Sequence[Words]) -> Words:
    """Return an arithmetic operator or a function with its operands."""
    if operation == "ifelse":
        test, yes, no = (operand.within(Binding.COMPARISON) for operand in operands)
        return Words(f"{yes} if {test}, otherwise {no}", Binding.LIST)
    if operation not in _OPERATORS:
        arguments = ", ".join(operand.within(Binding.OR) for operand in operands)
        return Words(f"{_FUNCTIONS.get(operation, operation)}({arguments})")
    if len(operands) == 1:
        return Words(f"-{operands[0].within(Binding.POWER)}", Binding.SIGN)

    sign, binding = _OPERATORS[operation]
    left, right = operands
    left_text = left.within(Binding.NAME if operation == "^" else binding)
    return Words(f"{left_text}{sign}{right.within(binding + 1)}", binding)


def with_unit(subject: Words, unit: str) -> Words:
    """Return a number's words with its unit, as in "Age (years)", unless they state it."""
    return Words(f"{subject.text} ({unit})") if _needs_unit(subject, unit) else subject


def _needs_unit(subject: Words, unit: str) -> bool:
    states_unit = subject.text == unit or subject.text.endswith((f"({unit})", f"[{unit}]", f" {unit}"))
    return unit not in ("", "1") and not states_unit


def _one_of(subject: Words, values: Sequence[str]) -> Words:
    name = subject.within(Binding.SUM)
    *earlier, last = values or ["nothing"]
    if not earlier:
        return Words(f"{name} = {last}", Binding.COMPARISON)
    return Words(f"{name} = {', '.join(earlier)} or {last}", Binding.LIST)


def _joined(conditions: Sequence[Words], binding: Binding) -> Words:
    """Join conditions with "and" or "or". Those of the other kind get brackets, whatever the usual precedence."""
    texts = [part.text if part.binding is binding else part.within(Binding.COMPARISON) for part in conditions]
    return Words(f" {binding.name.lower()} ".join(texts), binding)

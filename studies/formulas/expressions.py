"""Variables that sites derive from a study's columns. Their categories and ranges follow from the dictionary alone."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date
from functools import reduce
from itertools import pairwise, product
from typing import Any

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import COMPARISONS, Node, read
from murmur.tables.columns import YES_NO, Column
from murmur.tables.study import Study

# N = rows

Array = np.ndarray[Any, Any]
Columns = Mapping[str, Array]  # (N,) numbers by column; categories are numbered from 0, and missing values are NaN

CONDITION = Column(type="yes/no")
MOST_CATEGORIES = 64  # of `cut` and `factor`
MOST_DAYS = 50_000.0  # between two dates of a life
_GRID_POINTS = 33  # values of each operand at which a function is tried, to find the range of its result

# By operator or function, and number of operands.
_ARITHMETIC: dict[tuple[str, int], Callable[..., Array]] = {
    ("+", 2): np.add,
    ("-", 2): np.subtract,
    ("*", 2): np.multiply,
    ("/", 2): np.divide,
    ("^", 2): np.power,
    ("-", 1): np.negative,
    ("log", 1): np.log,
    ("log2", 1): np.log2,
    ("log10", 1): np.log10,
    ("log1p", 1): np.log1p,
    ("exp", 1): np.exp,
    ("sqrt", 1): np.sqrt,
    ("abs", 1): np.abs,
    ("pmin", 2): np.minimum,
    ("pmax", 2): np.maximum,
}
_COMPARE = dict(
    zip(COMPARISONS, (np.equal, np.not_equal, np.less, np.less_equal, np.greater, np.greater_equal), strict=True)
)

# The parameters of each function. A question mark makes one optional.
_FUNCTIONS = {
    **{name: "x" if count == 1 else "x y" for name, count in _ARITHMETIC if name.isalnum()},
    "log": "x base?",
    "I": "x",
    "cut": "x breaks right?",
    "factor": "x",
    "as.factor": "x",
    "relevel": "x ref",
    "days": "start end",
    "ifelse": "test yes no",
    "is.na": "x",
    "spline": "x knots",
    "offset": "x",
    "code": "x",
    "label": "x",
}


@dataclass(frozen=True, slots=True)
class Variable:
    """A column of the study, or values that are computed from its columns.

    Attributes:
        name: The column's name, or the expression as it was written.
        column: Its type, categories and range.
        columns: The study's columns that it needs. A constant needs none.
        compute: Computes its values from these columns. `values` calls it.
        bounded: Whether all values are within the range. If x can be 0, the range of log(x) is only typical.
        inner: The intermediate variables of a computed number, which disclosure control also checks.
        reference: The reference category. If it is empty, the first category is the reference.
        misreading: Why a new question can't use it: R reads its text differently. It is empty if R agrees. Stored
            models keep the meaning that they were fitted with, so the variable can still be computed.
    """

    name: str
    column: Column = field(compare=False)
    columns: tuple[str, ...]
    compute: Callable[[Columns], Any] = field(compare=False, repr=False)
    bounded: bool = True
    inner: tuple[Variable, ...] = field(default=(), compare=False, repr=False)
    reference: str = ""
    misreading: str = field(default="", compare=False, repr=False)

    @property
    def derived(self) -> bool:
        """Whether it is computed, rather than a column of the study as it is."""
        return self.columns != (self.name,)

    def values(self, columns: Columns) -> Array:
        """Return the (N,) values, encoded like the columns. An undefined value, such as log(0), is missing (NaN)."""
        with np.errstate(all="ignore"):
            values = np.asarray(self.compute(columns), np.float64)
        return np.where(np.isfinite(values), values, np.nan)


def parse_variable(text: str, study: Study) -> Variable:
    """Return the variable for a column's name or an expression, or raise OperatorError."""
    node = Node("name", text) if text in study.columns else read(text)
    return variable_of(node, study)


def variable_of(node: Node, study: Study) -> Variable:
    """Return the variable for a parsed expression. Raise OperatorError if it is invalid or uses no column."""
    compiled = _compile(node, study)
    if not compiled.columns:
        raise OperatorError(f"{node.source} names no column of {study.name}")
    return compiled


def derived_columns(variables: Iterable[Variable]) -> dict[str, dict[str, Any]]:
    """Return the definitions of the derived variables as JSON values, by name, for `Result.derived`."""
    return {
        variable.name: variable.column.model_dump(mode="json", exclude_defaults=True)
        for variable in variables
        if variable.derived
    }


def require_condition(variable: Variable) -> Variable:
    """Return the variable if it is a condition, which is 1 for yes and 0 for no. Otherwise raise OperatorError."""
    categories = variable.column.categories
    if categories != CONDITION.categories:
        example = f'== "{categories[0]}"' if categories else "> 0"
        raise OperatorError(f"{variable.name} is not a condition: compare it, as in {variable.name} {example}")
    return variable


def require_number(variable: Variable) -> Variable:
    """Return the variable if it is a number, or a condition, which counts as 0 or 1. Otherwise raise OperatorError."""
    column = variable.column
    if column.type not in ("number", "whole") and column.categories != CONDITION.categories:
        remedy = "use days(start, end)" if column.type == "date" else "compare it with =="
        raise OperatorError(f"{variable.name} is a {column.type}, not a number: {remedy}")
    return variable


def bind_arguments(call: Node) -> dict[str, Node]:
    """Return a call's arguments by the names of the function's parameters, in the order of the parameters.

    As in R, named arguments are matched first, and the others fill the remaining parameters from left to right.

    Raises:
        OperatorError: There is no such function, or the arguments don't match its parameters.
    """
    if call.value in ("mi", "mice", "impute"):
        raise OperatorError("Murmur has no multiple imputation: regressions use complete rows, and count the others")
    if call.value not in _FUNCTIONS:
        raise OperatorError(f"there is no function {call.value}: use {', '.join(_FUNCTIONS)}")

    signature = _FUNCTIONS[call.value].split()
    parameters = [name.rstrip("?") for name in signature]
    required = {name for name in signature if not name.endswith("?")}

    # `call.parts` are the arguments. The `key` of one is its name, as in `ref = "a"`, or else empty.
    arguments = {part.key: part for part in call.parts if part.key}
    positional = [part for part in call.parts if not part.key]
    unbound = [name for name in parameters if name not in arguments]
    arguments |= dict(zip(unbound, positional, strict=False))

    has_surplus = len(arguments) < len(call.parts)  # too many arguments, or a name twice
    has_unknown = not arguments.keys() <= set(parameters)
    lacks_required = not required <= arguments.keys()
    if has_surplus or has_unknown or lacks_required:
        raise OperatorError(f"{call.source}: write it as {call.value}({', '.join(parameters)})")
    return {name: arguments[name] for name in parameters if name in arguments}


def rising_numbers(node: Node, fewest: int) -> list[float]:
    """Return the numbers of a list, such as breaks or knots. A single number counts as a list.

    Raises:
        OperatorError: There are fewer than `fewest` numbers or too many, or they don't rise strictly.
    """
    entries = node.parts if node.kind == "list" else [node]
    numbers = [_literal_number(entry) for entry in entries]
    is_rising = all(earlier < later for earlier, later in pairwise(numbers))
    if not fewest <= len(numbers) < MOST_CATEGORIES or not is_rising:
        raise OperatorError(f"{node.source}: list {fewest} to {MOST_CATEGORIES - 1} rising numbers, as in [60, 70, 80]")
    return numbers


def _compile(node: Node, study: Study) -> Variable:
    """Turn a parsed expression into a variable, recursively, and check the types of its operands.

    Calls and operators are treated alike: both are an operation with operands. No data is read here. The variable
    carries a function that sites later apply to their columns.

    Raises:
        OperatorError: The expression names an unknown column, or an operand does not suit its operation.
    """
    # `node.kind` is "number", "text", "name", "list", "call" or an operator. `node.source` is the text as written.
    if node.kind == "call":
        arguments = bind_arguments(node)
        operation = node.value
        operands = tuple(arguments.values())
    else:
        arguments = {}
        operation = node.kind
        operands = node.parts

    if operation == "name":
        return _column_variable(node.value, study)
    if operation == "number":
        return _constant(node.value, float(node.value), Column())
    if operation in ("text", "list", "~", ":", "spline", "offset", "code", "label"):
        raise OperatorError(f"{node.source} can't be used here: a column, a number or a condition is needed")

    if operation in COMPARISONS and (operands[0].kind in ("text", "number") or _is_code_or_label(operands[0])):
        # Put the literal on the right: 60 < age becomes age > 60.
        operation = operation.translate(str.maketrans("<>", "><"))
        operands = operands[::-1]

    first = _compile(operands[0], study)
    match operation:
        case "I":  # as in R, it only keeps a formula from reading arithmetic as terms
            return first
        case "relevel":
            return _relevel(node, first, operands[1])
        case "factor" | "as.factor":
            return first if first.column.categories else _factor(node, first)
        case "cut":
            return _cut(node, require_number(first), arguments)
        case "is.na":
            return _derive(node, CONDITION, np.isnan, [first], keep_missing=False)
        case "in":
            return _membership(node, first, operands[1])
        case _ if operation in COMPARISONS:
            sides = _comparison_sides(node, first, operands[1], study)
            return _derive(node, CONDITION, _COMPARE[operation], sides)
        case _:
            others = [_compile(operand, study) for operand in operands[1:]]
            return _combine(node, operation, [first, *others])


def _membership(node: Node, variable: Variable, choices: Node) -> Variable:
    """Return the condition that a variable has one of the listed values. As in R, a missing value is in no list."""
    entries = choices.parts if choices.kind == "list" else [choices]
    if variable.column.categories:
        codes = [_category_index(variable, entry) for entry in entries]
    else:
        codes = [_literal_number(entry) for entry in entries]
    return _derive(node, CONDITION, lambda values: np.isin(values, codes), [variable], keep_missing=False)


def _combine(node: Node, operation: str, operands: Sequence[Variable]) -> Variable:
    """Return the variable for a logical operation, a difference of two dates, or arithmetic on compiled operands."""
    if operation == "!":
        return _derive(node, CONDITION, np.logical_not, [require_condition(operands[0])])
    if operation in ("&", "|"):
        return _and_or(node, operation, operands)

    if operation in ("days", "-") and [operand.column.type for operand in operands] == ["date", "date"]:
        duration = Column(type="whole", unit="days", range=(-MOST_DAYS, MOST_DAYS))
        end_and_start = operands[::-1] if operation == "days" else operands  # days(start, end) is end - start
        return _derive(node, duration, np.subtract, end_and_start)
    if operation == "days":
        raise OperatorError(f"{node.source}: both columns must be dates")

    return _arithmetic(node, operation, operands)


def _and_or(node: Node, operation: str, operands: Sequence[Variable]) -> Variable:
    """Return the condition a & b, or a | b. As in R, one side can decide even if the other is missing."""
    decisive = 1.0 if operation == "|" else 0.0

    def decide(left: Array, right: Array) -> Array:
        is_decided = (left == decisive) | (right == decisive)
        # Otherwise both sides are equal, or one is missing. Their mean is right in either case.
        return np.where(is_decided, decisive, (left + right) / 2)

    conditions = [require_condition(operand) for operand in operands]
    return _derive(node, CONDITION, decide, conditions, keep_missing=False)


def _arithmetic(node: Node, operation: str, operands: Sequence[Variable]) -> Variable:
    """Return the number that `ifelse`, `log` with a base, or an entry of `_ARITHMETIC` computes from the operands.

    Sites scale a number by its range, which must not depend on their data. So the range is found by trying the
    function on a grid over the operands' ranges. If a trial is not finite, as for log(0), the result is not `bounded`.
    """
    if operation == "ifelse":
        require_condition(operands[0])
        function = _if_else
    elif operation == "log" and len(operands) == 2:
        function = _log_with_base
    else:
        function = _ARITHMETIC[operation, len(operands)]

    grids = [_grid(require_number(operand)) for operand in operands]
    with np.errstate(all="ignore"):
        trials = function(*np.meshgrid(*grids))
    finite = trials[np.isfinite(trials)]
    value_range = None
    if len(finite) and finite.min() < finite.max():
        value_range = (float(finite.min()), float(finite.max()))

    derived = _derive(node, Column(range=value_range), function, operands, keep_missing=operation != "ifelse")
    bounded = derived.bounded and len(finite) == trials.size
    return replace(derived, bounded=bounded, inner=_inner_variables(node, operation, operands))


def _inner_variables(node: Node, operation: str, operands: Sequence[Variable]) -> tuple[Variable, ...]:
    """Return the intermediate variables of a computation, without constants, for disclosure control to check."""
    inner: list[Variable] = []
    for operand in operands:
        if operand.columns:
            inner += [operand, *operand.inner]

    if operation in ("pmin", "pmax", "abs"):
        # Together with the number itself, these functions single out the rows beyond their bend. So the condition
        # that divides the rows at the bend counts as a step too.
        left = operands[0]
        right = _constant("0", value=0.0, column=Column()) if operation == "abs" else operands[1]
        comparison = replace(node, source=f"{left.name} < {right.name}")
        inner.append(_derive(comparison, CONDITION, np.less, [left, right]))
    return tuple(inner)


def _if_else(test: Array, yes: Array, no: Array) -> Array:
    """Choose `yes` or `no` for each row. The result is missing where the test is."""
    return np.where(test == 1, yes, np.where(test == 0, no, np.nan))


def _log_with_base(values: Array, base: Array) -> Array:
    """Return the logarithm to a base. As in R, it is exact for powers of the bases 2 and 10."""
    return np.where(base == 10, np.log10(values), np.log2(values) / np.log2(base))


def _grid(variable: Variable) -> Array:
    """Return evenly spaced values across a variable's range, and the value in it that is nearest to 0.

    A constant has only its value, and a variable without a range has none.
    """
    if not variable.columns:
        return variable.values({}).reshape(1)

    value_range = (0.0, 1.0) if variable.column.categories else variable.column.range
    if not value_range:
        return np.zeros(0)
    low, high = value_range
    return np.append(np.linspace(low, high, _GRID_POINTS), np.clip(0.0, low, high))


def _derive(
    node: Node, column: Column, function: Callable[..., Any], operands: Sequence[Variable], *, keep_missing: bool = True
) -> Variable:
    """Return the variable that applies a function to the values of other variables.

    Args:
        node: The expression, whose text becomes the variable's name.
        column: The type, categories and range of the result.
        function: Takes the (N,) values of each operand.
        operands: The variables that it is applied to.
        keep_missing: Whether the result is missing wherever an operand is. If False, the function decides.
    """

    def compute(columns: Columns) -> Array:
        values = [operand.values(columns) for operand in operands]
        any_missing = reduce(np.logical_or, map(np.isnan, values))
        return np.where(keep_missing & any_missing, np.nan, function(*values))

    needed_columns = tuple(dict.fromkeys(name for operand in operands for name in operand.columns))
    bounded = bool(column.categories) or all(operand.bounded for operand in operands)
    misreading = next((operand.misreading for operand in operands if operand.misreading), "")
    return Variable(node.source, column, needed_columns, compute, bounded, misreading=misreading)


def _column_variable(name: str, study: Study) -> Variable:
    """Return the variable for a column, or raise OperatorError if the study has none that formulas may use."""
    if name not in study.columns:
        raise OperatorError(f"{name!r}: there is no such column; {study.name} has {', '.join(study.columns)}")
    if name == study.person:
        raise OperatorError(f"{name} identifies people, so no formula may use it")
    if study.columns[name].type == "text":
        raise OperatorError(f"{name} is a text: a formula can only have numbers, categories and dates")
    return Variable(name, study.columns[name], (name,), lambda columns: columns[name])


def _constant(name: str, value: float, column: Column) -> Variable:
    return Variable(name, column, (), lambda _: value)


def _literal_number(node: Node) -> float:
    """Return the value of a number as it is written, which may have a minus sign, or raise OperatorError."""
    if node.kind == "-" and len(node.parts) == 1:
        return -_literal_number(node.parts[0])
    if node.kind != "number":
        raise OperatorError(f"{node.source} is not a number")
    return float(node.value)


def _category_index(variable: Variable, node: Node) -> int:
    """Return the position, from 0, of the variable's category that a node names.

    A category can be named by its code, or by a label that no other category has. A condition also accepts the usual
    spellings of yes and no. `code(x)` is only read as a code, and `label(x)` only as a label.

    Raises:
        OperatorError: The variable has no such category, or the value is the code of one and the label of another.
    """
    column = variable.column
    if not column.categories:
        raise OperatorError(f"{variable.name} has no categories: use cut() or factor()")
    if _is_code_or_label(node):
        return column.categories.index(_explicit_category(variable, node))

    text = _category_text(node)
    _check_one_reading(variable, text)
    if text in column.categories:
        return column.categories.index(text)

    code_by_alias = YES_NO if column.categories == CONDITION.categories else {}
    labels = [*column.labels.values()]
    code_by_alias = code_by_alias | {label: code for code, label in column.labels.items() if labels.count(label) == 1}
    code = code_by_alias.get(text) or code_by_alias.get(text.lower())
    if code not in column.categories:
        raise OperatorError(f"{variable.name} has no category {text!r}; it has {', '.join(column.categories)}")
    return column.categories.index(code)


def _is_code_or_label(node: Node) -> bool:
    return node.kind == "call" and node.value in ("code", "label")


def _category_text(node: Node) -> str:
    return node.source if node.parts else node.value  # a code such as -1 is parsed as an operator with an operand


def _explicit_category(variable: Variable, call: Node) -> str:
    """Return the code of the one category that `code(x)` or `label(x)` names, or raise OperatorError."""
    column = variable.column
    text = _category_text(bind_arguments(call)["x"])
    labels = column.labels if call.value == "label" else {}
    # Results show a code if it has no label.
    name_by_code = {code: labels.get(code, code) for code in column.categories}

    codes = [code for code, name in name_by_code.items() if name == text]
    if not codes:
        raise OperatorError(f"{variable.name} has no {call.value} {text!r}; it has {', '.join(name_by_code.values())}")
    if len(codes) > 1:
        choices = " or ".join(f"code({_in_quotes(code)})" for code in codes)
        raise OperatorError(f"several categories of {variable.name} have the label {text!r}: write {choices}")
    return codes[0]


def _check_one_reading(variable: Variable, text: str) -> None:
    """Raise OperatorError, with both readings, if a value is the code of one category and the label of another."""
    column = variable.column
    code_text = text
    if column.categories == CONDITION.categories:
        code_text = YES_NO.get(text.lower(), text)

    as_code = [code for code in column.categories if _is_same_value(code, code_text)]
    as_label = [code for code in column.categories if _is_same_value(column.labels.get(code, ""), text)]
    for code, other_code in product(as_code, as_label):
        if code == other_code or other_code not in column.labels:
            continue
        label = _in_quotes(column.labels.get(code, code))
        other_label = _in_quotes(column.labels[other_code])
        raise OperatorError(
            f"{text} could mean two categories of {variable.name}: as a code, the one labelled {label}; as a label, "
            f"the one with the code {other_code}. Write code({_in_quotes(code)}) or label({other_label})"
        )


def _is_same_value(left: str, right: str) -> bool:
    """Return whether two texts are equal, or spell the same number, as 1 and 1.0 do."""
    try:
        return left == right or float(left) == float(right)
    except ValueError:
        return False


def _in_quotes(text: str) -> str:
    return f"'{text}'" if '"' in text else f'"{text}"'


def _comparison_sides(node: Node, left: Variable, right_node: Node, study: Study) -> list[Variable]:
    """Return both sides of the comparison `node` as variables whose encoded values can be compared.

    The left side decides how the right one is read. Next to categories it names a category, or else another column.
    Next to a date, a text is a date.

    Raises:
        OperatorError: The sides are of different kinds, categories are compared by order, or the right side is both
            a column and a label.
    """
    if left.column.categories:
        if node.kind not in ("==", "!="):
            raise OperatorError(f"{node.source}: compare categories with ==, != or in, and join conditions with &")
        names_column = right_node.kind == "name" and right_node.value in study.columns
        if not names_column or right_node.value in left.column.categories:
            return [left, _constant(right_node.source, _category_index(left, right_node), left.column)]
        if right_node.value in left.column.labels.values():
            raise OperatorError(
                f"{right_node.source} is both a column and a category of {left.name}: put the category in quotes, or "
                "swap the two sides to compare the columns"
            )

    if left.column.type == "date" and right_node.kind == "text":
        try:
            day = date.fromisoformat(right_node.value).toordinal()
        except ValueError:
            raise OperatorError(f'{right_node.source} is not a date: write it as "2024-12-31"') from None
        return [left, _constant(right_node.source, day, left.column)]

    right = _compile(right_node, study)
    only_one_is_date = (left.column.type == "date") != (right.column.type == "date")
    if only_one_is_date or left.column.categories != right.column.categories:
        raise OperatorError(f"{node.source} compares values of different kinds; put categories and dates in quotes")
    return [left, right]


def _relevel(node: Node, variable: Variable, reference_node: Node) -> Variable:
    """Return the variable with another reference category. R reads a number without quotes as a position instead."""
    reference = variable.column.categories[_category_index(variable, reference_node)]
    relevelled = replace(variable, reference=reference)

    levels = sorted(variable.column.categories, key=lambda code: code != variable.reference)
    is_position = reference_node.kind == "number" and 1 <= float(reference_node.value) < len(levels) + 1
    if not is_position:
        return relevelled

    reference_in_r = levels[int(float(reference_node.value)) - 1]
    if reference_in_r == reference:
        return relevelled
    misreading = (
        f"{node.source}: R reads {reference_node.value} as a position, which is the category {reference_in_r}. "
        f"Write ref = code({_in_quotes(reference_in_r)}) for that, or ref = code({_in_quotes(reference)}) for the "
        f"category {reference}"
    )
    return replace(relevelled, misreading=misreading)


def _factor(node: Node, variable: Variable) -> Variable:
    """Return a whole number as categories, one for each value in its range, or raise OperatorError."""
    low, high = variable.column.range or (0, MOST_CATEGORIES)  # without a range, there are too many values
    codes = range(math.ceil(low), math.floor(high) + 1)
    if variable.column.type != "whole" or not 2 <= len(codes) <= MOST_CATEGORIES:
        raise OperatorError(f"{node.source} needs whole numbers with a range of 2 to {MOST_CATEGORIES}: use cut()")

    column = Column(categories=tuple(map(str, codes)))
    return _derive(node, column, lambda values: values - codes[0], [variable])


def _cut(node: Node, variable: Variable, arguments: Mapping[str, Node]) -> Variable:
    """Return a number as categories: the intervals between the breaks of `cut(x, breaks, right)`.

    As in R, intervals include their upper end, unless `right` is FALSE. Unlike in R, the values below the first break
    and above the last have categories too. Breaks that don't divide the number's range are ignored.

    Raises:
        OperatorError: An argument is invalid, or no break is inside the range.
    """
    right_argument = arguments["right"].source.upper() if "right" in arguments else "TRUE"
    if right_argument not in ("TRUE", "FALSE"):
        raise OperatorError(f"{node.source}: right is TRUE or FALSE")
    includes_upper_end = right_argument == "TRUE"

    if variable.bounded and variable.column.range:
        low, high = variable.column.range
    else:
        low, high = -math.inf, math.inf
    finite_breaks = [point for point in rising_numbers(arguments["breaks"], fewest=1) if math.isfinite(point)]
    if includes_upper_end:
        breaks = [point for point in finite_breaks if low <= point < high]
    else:
        breaks = [point for point in finite_breaks if low < point <= high]
    if not breaks:
        raise OperatorError(f"{node.source} has no break inside the range of {variable.name}")

    column = Column(categories=_interval_names(breaks, includes_upper_end))
    side = "left" if includes_upper_end else "right"  # with "left", a value on a break is in the lower interval
    intervals = _derive(node, column, lambda values: np.searchsorted(breaks, values, side), [variable])
    return replace(intervals, misreading=intervals.misreading or _cut_misreading(node, arguments))


def _cut_misreading(node: Node, arguments: Mapping[str, Node]) -> str:
    """Return the refusal for a call of `cut` that has another meaning in R, or an empty text."""
    breaks = arguments["breaks"]
    points = rising_numbers(breaks, fewest=1)
    has_square_brackets = breaks.kind == "list" and breaks.value != "c"
    if len(points) == 1 and points[0] >= 2 and not has_square_brackets:  # R itself refuses fewer than 2 intervals
        point = repr(points[0]).removesuffix(".0")
        return (
            f"{node.source}: R reads {point} as the number of intervals, whose breaks would depend on the data. List "
            f"the breaks in square brackets, as in cut({arguments['x'].source}, [{point}]) for one break at {point}"
        )

    if "right" in arguments and not arguments["right"].key:
        return f"{node.source}: R reads the third argument as labels. Write right = {arguments['right'].source}"
    return ""


def _interval_names(breaks: Sequence[float], includes_upper_end: bool) -> tuple[str, ...]:
    """Return the names of the intervals around the breaks, as in "≤ 60", "(60, 70]" and "> 70"."""
    if includes_upper_end:
        below, between, above = "≤ {}", "({}, {}]", "> {}"
    else:
        below, between, above = "< {}", "[{}, {})", "≥ {}"

    ends = [repr(point).removesuffix(".0") for point in breaks]
    inner_names = [between.format(lower, upper) for lower, upper in pairwise(ends)]
    return (below.format(ends[0]), *inner_names, above.format(ends[-1]))

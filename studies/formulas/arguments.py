"""The functions that a formula may call, and how their arguments are read."""

from itertools import pairwise

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import Node

MOST_CATEGORIES = 64  # of `cut` and `factor`

# The parameters of each function. A question mark makes one optional.
_FUNCTIONS = {
    "log": "x base?",
    **dict.fromkeys(("log2", "log10", "log1p", "exp", "sqrt", "abs", "floor"), "x"),
    "pmin": "x y",
    "pmax": "x y",
    "I": "x label?",
    "cut": "x breaks right? include.lowest?",
    "factor": "x",
    "as.factor": "x",
    "as.numeric": "x",
    "relevel": "x ref",
    "scale": "x center? scale?",
    "days": "start end",
    "ifelse": "test yes no",
    "is.na": "x",
    "poly": "x degree raw?",
    "spline": "x knots",
    "ns": "x df? knots? Boundary.knots?",
    "strata": "x",
    "offset": "x",
    "code": "x",
    "label": "x",
}
_FLAGS = {"TRUE": True, "T": True, "FALSE": False, "F": False}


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


def rising_numbers(node: Node, min_count: int) -> list[float]:
    """Return the numbers of a list, such as breaks or knots. A single number counts as a list.

    Raises:
        OperatorError: There are fewer than `min_count` numbers or too many, or they don't rise strictly.
    """
    numbers = [literal_number(entry) for entry in list_entries(node)]
    is_rising = all(earlier < later for earlier, later in pairwise(numbers))
    if not min_count <= len(numbers) < MOST_CATEGORIES or not is_rising:
        raise OperatorError(
            f"{node.source}: list {min_count} to {MOST_CATEGORIES - 1} rising numbers, as in [60, 70, 80]"
        )
    return numbers


def list_entries(node: Node) -> tuple[Node, ...]:
    """Return the entries of a list, or of a sequence such as 1:3. Anything else counts as a list with one entry."""
    if node.kind == ":" and all(part.kind == "number" and part.value.isdecimal() for part in node.parts):
        first, last = (int(part.value) for part in node.parts)
        if 0 < last - first < MOST_CATEGORIES:
            return tuple(Node("number", str(number), source=str(number)) for number in range(first, last + 1))
    return node.parts if node.kind == "list" else (node,)


def literal_number(node: Node) -> float:
    """Return the value of a number as it is written, which may have a minus sign, or raise OperatorError."""
    if node.kind == "-" and len(node.parts) == 1:
        return -literal_number(node.parts[0])
    if node.kind != "number":
        raise OperatorError(f"{node.source} is not a number")
    return float(node.value)


def literal_flag(node: Node | None, *, default: bool) -> bool:
    """Return the value of an argument that is TRUE or FALSE, or the default if it was omitted."""
    if node is None:
        return default
    if not is_flag(node):
        raise OperatorError(f"{node.source} is neither TRUE nor FALSE")
    return _FLAGS[node.value.upper()]


def is_flag(node: Node) -> bool:
    """Return whether an argument is TRUE or FALSE."""
    return node.kind == "name" and node.value.upper() in _FLAGS

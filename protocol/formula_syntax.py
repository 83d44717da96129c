"""Read and write formulas and filters, with the operators and the precedence of R.

Sites, coordinator and pages must agree on what a formula says, so this is its only parser and its only writer.
`studies.formulas` gives the tree its meaning.
"""

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from .errors import OperatorError

MOST_CHARACTERS = 4000
MOST_DEPTH = 20
MOST_TOKENS = 400  # a chain of operators is a tree of half this depth, which Python's stack must hold
COMPARISONS = ("==", "!=", "<", "<=", ">", ">=")

_TOKEN = re.compile(
    r"""\s*(?:
        (?P<number> (?:\d+\.?\d*|\.\d+) (?:[eE][+-]?\d+)? | Inf\b )
      | (?P<text>   "[^"]*" | '[^']*' )
      | (?P<sign>   %in% | \*\* | && | \|\| | [<>=!]= | [-+*/^:~&|!<>=(),\[\]] | (?:and|or|not|in)(?![\w.]) )
      | (?P<name>   `(?:[^`]|``)+` | [^\W\d][\w.]* )
    )""",
    re.VERBOSE,
)
_SPELLINGS = {"and": "&", "&&": "&", "or": "|", "||": "|", "not": "!", "%in%": "in", "**": "^"}

# An operator with a higher number binds more tightly.
_PRECEDENCE = {
    "~": 1,
    "|": 2,
    "&": 3,
    **dict.fromkeys(COMPARISONS, 5),
    "+": 6,
    "-": 6,
    "*": 7,
    "/": 7,
    "in": 8,
    ":": 9,
    "^": 11,
}
_PREFIX_PRECEDENCE = {"!": 4, "-": 10}


@dataclass(frozen=True, slots=True)
class Node:
    """A part of a formula or filter.

    Attributes:
        kind: `number`, `text`, `name`, `list`, `call` or an operator.
        value: The number, text or name, or the name of the called function.
        parts: The operands, arguments or items.
        source: The part as it was written.
        key: The name of an argument, as in `ref = "a"`.
    """

    kind: str
    value: str = ""
    parts: tuple[Node, ...] = ()
    source: str = ""
    key: str = ""

    @property
    def names(self) -> set[str]:
        """All names of columns in this part."""
        if self.kind == "name":
            return {self.value}
        return {name for part in self.parts for name in part.names}


@dataclass(frozen=True, kw_only=True, slots=True)
class Roles:
    """The parts of a formula, by what they stand for.

    Attributes:
        outcome: The left side, or the event of `Surv`.
        terms: The right side as one tree, or one name for each column of a plain sum.
        time: The follow-up time of `Surv`.
        entry: The time of a late entry in `Surv`.
        is_plain_sum: Whether the formula only lists columns, without quotes.
    """

    outcome: Node
    terms: tuple[Node, ...]
    time: Node | None = None
    entry: Node | None = None
    is_plain_sum: bool = False

    @property
    def left_side(self) -> list[Node]:
        """The outcome, and its times if it has any."""
        return [node for node in (self.outcome, self.time, self.entry) if node]


def read(text: str) -> Node:
    """Return the tree of a formula, a filter or an expression.

    Raises:
        OperatorError: The text is too long or has a mistake. The message says where.
    """
    parser = _Parser(text.strip())
    tree = parser.expression(0, 0)
    parser.expect("end")
    return tree


def split_formula(formula: str, columns: Collection[str]) -> Roles:
    """Split a formula into its outcome, its times and its terms.

    Args:
        formula: For example `ill ~ age + sex` or `Surv(days, died) ~ arm`.
        columns: The study's columns. In a plain sum of these, names need no quotes, even with spaces or brackets.

    Raises:
        OperatorError: The text is not a formula.
    """
    not_a_formula = OperatorError(f"{formula!r} is not a formula: write it as in 'ill ~ age + sex'")
    left, _tilde, right = formula.partition("~")
    if not left.strip() or not right.strip():
        raise not_a_formula

    names = [name.strip() for name in (left, *right.split("+"))]
    if all(name in columns for name in names):
        outcome, *terms = (Node("name", name) for name in names)
        return Roles(outcome=outcome, terms=tuple(terms), is_plain_sum=True)

    tree = read(formula)
    if tree.kind != "~":
        raise not_a_formula

    match tree.parts[0]:
        case Node("call", "Surv", parts=(Node(key="") as time, Node(key="") as event)):
            return Roles(outcome=event, time=time, terms=tree.parts[1:])
        case Node("call", "Surv", parts=(Node(key="") as entry, Node(key="") as time, Node(key="") as event)):
            return Roles(outcome=event, time=time, entry=entry, terms=tree.parts[1:])
        case Node("call", "Surv", source=source):
            raise OperatorError(f"{source}: write Surv(time, event) or Surv(entry, time, event)")
        case outcome:
            return Roles(outcome=outcome, terms=tree.parts[1:])


def formula_of(outcome: str, columns: Sequence[str], *, time: str | None = None) -> str:
    """Write the formula that explains an outcome by a sum of columns, or by the intercept if there are none.

    Args:
        outcome: The column to explain.
        columns: The columns that explain it.
        time: The column with the follow-up time, which makes the outcome the event of `Surv`.
    """
    left = quoted(outcome)
    if time is not None:
        left = f"Surv({quoted(time)}, {left})"
    right = " + ".join(map(quoted, columns)) or "1"
    formula = f"{left} ~ {right}"

    if len(formula) > MOST_CHARACTERS and time is None:
        # A plain sum is not parsed, so it has no limit.
        return f"{outcome} ~ {' + '.join(columns)}"
    return formula


def quoted(column: str) -> str:
    """Return a column's name as a formula must spell it: in backticks, unless it is read as a name without them."""
    token = _TOKEN.match(column)
    if token and token["name"] == column and "`" not in column:
        return column
    return "`" + column.replace("`", "``") + "`"


def all_of(filters: Sequence[str]) -> str:
    """Return one filter for the rows that meet all of these."""
    conditions: list[str] = []
    for condition in filters:
        needs_brackets = len(filters) > 1 and read(condition).kind == "|"
        conditions.append(f"({condition})" if needs_brackets else condition)
    return " & ".join(conditions)


class _Token(NamedTuple):
    kind: str  # number, text, name, an operator or a bracket; `end` or `unknown` if there is no token
    value: str
    end: int


class _Parser:
    """A parser by precedence climbing. Its limits bound the time and stack that a text from the network can use."""

    def __init__(self, text: str) -> None:
        if len(text) > MOST_CHARACTERS:
            raise OperatorError(f"a formula or filter can have {MOST_CHARACTERS} characters: shorten it")
        self._text = text
        self._position = 0
        self._token_count = 0

    def expression(self, outer_precedence: int, depth: int) -> Node:
        """Read operands for as long as the operators between them bind more tightly than the enclosing one."""
        if depth > MOST_DEPTH:
            raise OperatorError(f"a formula or filter can be nested {MOST_DEPTH} levels deep: simplify it")

        start = self._position
        node = self._operand(depth)
        while True:
            if not node.source:
                node = replace(node, source=self._text[start : self._position].strip())

            operator = self._peek().kind
            precedence = _PRECEDENCE.get(operator, 0)
            if precedence <= outer_precedence:
                return node

            self._take()
            if operator == "^":
                precedence -= 1  # it groups from the right: a^b^c is a^(b^c)
            right = self.expression(precedence, depth + 1)
            node = Node(operator, parts=(node, right))

    def expect(self, kind: str) -> None:
        """Skip the next token, which must be of this kind."""
        if self._peek().kind != kind:
            raise self._mistake("an operator" if kind == "end" else kind)
        self._take()

    def _operand(self, depth: int) -> Node:
        """Read a value, a name, a call, a list, or an expression in brackets or after a prefix operator."""
        if self._peek().kind not in ("number", "text", "name", "(", "[", *_PREFIX_PRECEDENCE):
            raise self._mistake("a column or a value")

        token = self._take()
        if token.kind in _PREFIX_PRECEDENCE:
            operand = self.expression(_PREFIX_PRECEDENCE[token.kind], depth + 1)
            return Node(token.kind, parts=(operand,))
        if token.kind == "(":
            inner = self.expression(outer_precedence=0, depth=depth + 1)
            self.expect(")")
            return inner
        if token.kind == "[":
            return Node("list", parts=self._arguments("]", depth))
        if token.kind == "name" and self._peek().kind == "(":
            self._take()
            kind = "list" if token.value == "c" else "call"  # R writes a list as c(1, 2)
            return Node(kind, token.value, self._arguments(")", depth))
        return Node(token.kind, token.value)

    def _arguments(self, closing: str, depth: int) -> tuple[Node, ...]:
        """Read expressions with commas between them, up to and including the closing bracket."""
        arguments: list[Node] = []
        while self._peek().kind != closing:
            if arguments:
                if self._peek().kind != ",":
                    raise self._mistake(closing)
                self._take()

            argument = self.expression(outer_precedence=0, depth=depth + 1)
            if argument.kind == "name" and self._peek().kind == "=":
                self._take()
                argument = replace(self.expression(outer_precedence=0, depth=depth + 1), key=argument.value)
            arguments.append(argument)

        self._take()
        return tuple(arguments)

    def _peek(self) -> _Token:
        """Return the next token without consuming it. Quotes are removed, and each operator has one spelling."""
        match = _TOKEN.match(self._text, self._position)
        if match is None:
            kind = "end" if self._position == len(self._text) else "unknown"
            return _Token(kind, "", self._position)

        kind = str(match.lastgroup)
        value = match[kind]
        if kind == "sign":
            kind = _SPELLINGS.get(value, value)
        elif kind == "text":
            value = value[1:-1]
        elif value.startswith("`"):
            value = value[1:-1].replace("``", "`")
        return _Token(kind, value, match.end())

    def _take(self) -> _Token:
        self._token_count += 1
        if self._token_count > MOST_TOKENS:
            raise OperatorError(f"a formula or filter can have {MOST_TOKENS} names, values and signs: shorten it")
        token = self._peek()
        self._position = token.end
        return token

    def _mistake(self, expected: str) -> OperatorError:
        rest = self._text[self._position :].strip()
        place = f"before {rest!r}" if rest else "at its end"
        hint = "; compare with ==" if rest.startswith("=") else ""
        return OperatorError(f"{self._text!r} needs {expected} {place}{hint}")

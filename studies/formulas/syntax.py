"""The text of a formula or a filter as a tree, with the operators and the precedence of R."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from murmur.protocol.errors import OperatorError

MOST_CHARACTERS = 4000
MOST_DEPTH = 20
MOST_TOKENS = 400  # a chain of operators is a tree of half this depth, which Python's stack must hold
_TOKEN = re.compile(
    r"""\s*(?:(?P<number>(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?|Inf\b)|(?P<text>"[^"]*"|'[^']*')"""
    r"|(?P<sign>%in%|\*\*|&&|\|\||[<>=!]=|[-+*/^:~&|!<>=(),\[\]]|(?:and|or|not|in)(?![\w.]))"
    r"|(?P<name>`[^`]+`|[^\W\d][\w.]*))"
)
_SPELLINGS = {"and": "&", "&&": "&", "or": "|", "||": "|", "not": "!", "%in%": "in", "**": "^"}
COMPARISONS = ("==", "!=", "<", "<=", ">", ">=")
_BINDING = {"~": 1, "|": 2, "&": 3, **dict.fromkeys(COMPARISONS, 5), "+": 6, "-": 6, "*": 7, "/": 7, "in": 8, ":": 9}
_BINDING["^"] = 11
_PREFIXES = {"!": 4, "-": 10}


@dataclass(frozen=True, slots=True)
class Node:
    """kind: number, text, name, list, call or an operator. value: of the first three, or the function's name.

    source: as it was written. key: the name of an argument, as in `ref = "a"`.
    """

    kind: str
    value: str = ""
    parts: tuple[Node, ...] = ()
    source: str = ""
    key: str = ""


def read(text: str) -> Node:
    """The tree of a text. Raises OperatorError with the place of a mistake."""
    parser = _Parser(text.strip())
    tree = parser.expression(0, 0)
    parser.expect("end")
    return tree


def all_of(filters: Sequence[str]) -> str:
    """Several filters as one."""
    return " & ".join(f"({one})" if len(filters) > 1 and read(one).kind == "|" else one for one in filters)


class _Parser:
    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0
        self._count = 0
        if len(text) > MOST_CHARACTERS:
            raise OperatorError(f"a formula or filter can have {MOST_CHARACTERS} characters: shorten it")

    def expression(self, binding: int, depth: int) -> Node:
        if depth > MOST_DEPTH:
            raise OperatorError(f"a formula or filter can be nested {MOST_DEPTH} levels deep: simplify it")
        start = self._at
        node = self._operand(depth)
        while True:
            node = replace(node, source=node.source or self._text[start : self._at].strip())
            if _BINDING.get(sign := self._peek()[0], 0) <= binding:
                return node
            self._take()
            node = Node(sign, parts=(node, self.expression(_BINDING[sign] - (sign == "^"), depth + 1)))

    def expect(self, kind: str) -> None:
        if self._peek()[0] != kind:
            raise self._mistake("an operator" if kind == "end" else kind)
        self._take()

    def _operand(self, depth: int) -> Node:
        if self._peek()[0] not in ("number", "text", "name", "(", "[", *_PREFIXES):
            raise self._mistake("a column or a value")
        kind, value = self._take()
        if kind in _PREFIXES:
            return Node(kind, parts=(self.expression(_PREFIXES[kind], depth + 1),))
        if kind == "(":
            inner = self.expression(0, depth + 1)
            self.expect(")")
            return inner
        if kind == "[":
            return Node("list", parts=self._arguments("]", depth))
        if kind == "name" and self._peek()[0] == "(":
            self._take()
            return Node("list" if value == "c" else "call", value, self._arguments(")", depth))
        return Node(kind, value)

    def _arguments(self, closing: str, depth: int) -> tuple[Node, ...]:
        arguments: list[Node] = []
        while self._peek()[0] != closing:
            if arguments:
                self.expect("," if self._peek()[0] == "," else closing)
            argument = self.expression(0, depth + 1)
            if argument.kind == "name" and self._peek()[0] == "=":
                self._take()
                argument = replace(self.expression(0, depth + 1), key=argument.value)
            arguments.append(argument)
        self._take()
        return tuple(arguments)

    def _peek(self) -> tuple[str, str, int]:
        """The next token's kind, value and end."""
        if not (token := _TOKEN.match(self._text, self._at)):
            return "end" if self._at == len(self._text) else "unknown", "", self._at
        kind = str(token.lastgroup)
        value = token[kind][1:-1] if token[kind][0] in "`'\"" else token[kind]
        return _SPELLINGS.get(value, value) if kind == "sign" else kind, value, token.end()

    def _take(self) -> tuple[str, str]:
        kind, value, self._at = self._peek()
        self._count += 1
        if self._count > MOST_TOKENS:
            raise OperatorError(f"a formula or filter can have {MOST_TOKENS} names, values and signs: shorten it")
        return kind, value

    def _mistake(self, expected: str) -> OperatorError:
        rest = self._text[self._at :].strip()
        hint = "; compare with ==" if rest.startswith("=") else ""
        return OperatorError(f"{self._text!r} needs {expected} {f'before {rest!r}' if rest else 'at its end'}{hint}")

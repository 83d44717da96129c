"""The causes of a refusal, which are all named at once."""

from collections.abc import Iterable
from typing import NamedTuple

from murmur.protocol.errors import OperatorError

MOST_LISTED = 6


class Cause(NamedTuple):
    """Why an analysis can't be published.

    Attributes:
        subjects: The names of the variables, interactions or columns that it concerns.
        text: The cause and its remedy, without any count.
    """

    subjects: tuple[str, ...]
    text: str


def refuse(causes: Iterable[Cause], hint: str = "") -> None:
    """Raise OperatorError if there is any cause. A subject's later causes are left out: they follow from its first.

    Args:
        causes: The causes, the simplest first.
        hint: A sentence to add, or nothing.
    """
    texts: list[str] = []
    named = set[str]()
    for cause in causes:
        if named.isdisjoint(cause.subjects):
            texts.append(cause.text)
            named.update(cause.subjects)
    if not texts:
        return

    sentences = texts
    if len(texts) > 1:
        numbered = [f"({number}) {text}" for number, text in enumerate(texts[:MOST_LISTED], 1)]
        sentences = [f"there are {len(texts)} causes", *numbered]
    raise OperatorError(". ".join(filter(None, [*sentences, hint])))

"""The question who may learn a site's totals and results, as enrollment, the command line and the page ask it."""

from pathlib import Path
from typing import NamedTuple

from murmur.protocol.errors import OperatorError
from murmur.protocol.totals_answers import Answer
from murmur.web.text.language import _

from ..settings import VARIABLES, change_settings, variables

NEW_SITES: Answer = "coordinator"  # if nobody answers at enrollment


class Choice(NamedTuple):
    """One answer in words: who may learn the totals, and what follows from that."""

    who: str
    consequence: str


def question() -> str:
    return _("Who may learn this site's totals and results, such as its numbers of patients and events, or mean age?")


def reassurance() -> str:
    return _(
        "With any answer, this site's updates stay masked, and results hide small groups of people. But the metrics of "
        "training runs can show its number of examples, and roughly its own metrics."
    )


def choices() -> dict[Answer, Choice]:
    """Return the answers that a site can give, in the reader's language."""
    return {
        "yes": Choice(
            _("Anyone who sees results"),
            _(
                "Evaluations can name this site's main metrics, and they continue if it joins late, is away or leaves. "
                "A study may show its statistics and estimates by name, and use columns that it lacks."
            ),
        ),
        "coordinator": Choice(
            _("Only the coordinator"),
            _(
                "If this site joins late, is away or leaves, new models can still be evaluated, but without counts and "
                "curves. Whoever controls the coordinator can work out this site's totals and metrics, and the other "
                "sites can estimate them."
            ),
        ),
        "no": Choice(
            _("Nobody"),
            _("This site can neither join nor leave a task's evaluations after the first one."),
        ),
    }


def describe_answer(answer: Answer) -> str:
    """Return what follows from a site's answer, in sentences."""
    choice = choices()["no" if answer == "unanswered" else answer]
    return _("Who may learn its totals and results: {who}. {consequence}", **choice._asdict())


def save_answer(directory: Path, answer: str) -> None:
    """Write a site's answer to client.toml, from which a running agent takes it.

    Raises:
        OperatorError: It is none of the `choices`, a variable overrides the file, or the file can't be written.
    """
    if answer not in choices():
        raise OperatorError(f"answer with one of: {', '.join(choices())}")
    if "share_totals" in variables():
        raise OperatorError(f"the variable {VARIABLES}SHARE_TOTALS gives this site's answer: change it there")
    try:
        change_settings(directory, (), {"share_totals": answer})
    except OSError as error:
        raise OperatorError(f"cannot write {error.filename}: {error.strerror}") from None

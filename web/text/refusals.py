"""Texts for refusals: why a client refused a round, or was refused."""

from collections.abc import Iterable, Sequence
from typing import cast

from murmur.protocol.reasons import Why, as_reason
from murmur.protocol.refusals import REASONS

from .language import _
from .reasons import translate_reason

MOST_NAMES = 3  # that are listed for one reason; the others are counted


def client_reason_text(text: str, *, brief: bool = False) -> str:
    """Return why a client failed, refused or was dropped, for display: translated, and without internal codes.

    Args:
        text: The stored reason. An unknown text is not translated.
        brief: Whether to leave out a refusal's detail, which has the numbers and names of the round.
    """
    reason = as_reason(text)
    # These two reasons wrap a site's own message.
    if reason.code not in (Why.SITE_FAILED, Why.SITE_REFUSED):
        return translate_reason(reason)

    detail = cast("str", reason.values["why"])
    if reason.code is Why.SITE_FAILED:
        return translate_reason(detail)

    refusal_code = str(reason.values["refusal"])
    explanation = REASONS.get(refusal_code)
    if explanation is None:
        return _("refused: {why}", why=detail or refusal_code)

    sentence = _("refused: {why}", why=_(explanation))
    if detail and not brief:
        sentence += f" ({translate_reason(detail)})"
    return sentence


def absence_lines(clients: Iterable[tuple[str, str]]) -> list[str]:
    """Return a line for each reason why clients are missing, as in "va, st-mary: no contact for 60 s".

    Args:
        clients: Each missing client's name and stored reason. The most common reason gets the first line.
    """
    clients_by_reason: dict[str, list[str]] = {}
    for client, reason in clients:
        clients_by_reason.setdefault(client_reason_text(reason, brief=True), []).append(client)

    lines: list[str] = []
    for reason in sorted(clients_by_reason, key=lambda reason: -len(clients_by_reason[reason])):
        client_names = names(clients_by_reason[reason])
        lines.append(_("{names}: {reason}", names=client_names, reason=reason) if reason else client_names)
    return lines


def names(clients: Sequence[str]) -> str:
    """Return the first few of these names and the number of the others, as in "a, b, c and 4 more"."""
    first_names = ", ".join(clients[:MOST_NAMES])
    other_count = len(clients) - MOST_NAMES
    if other_count > 0:
        return _("{names} and {n:,} more", names=first_names, n=other_count)
    return first_names

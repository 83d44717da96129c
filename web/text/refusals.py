"""Texts for refusals: why a client refused a round, or was refused."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import cast

from murmur.protocol.errors import without_markers
from murmur.protocol.reasons import Why, read
from murmur.protocol.refusals import REASONS

from .language import _
from .reasons import told

SHOWN = 3  # names listed for one reason; others are counted


def in_words(text: str, *, brief: bool = False) -> str:
    """A client's reason for display, without its code; other texts are unchanged.

    brief: without the detail, which has the numbers and names of the round.
    """
    reason = read(text)
    if reason.code not in (Why.SITE_FAILED, Why.SITE_REFUSED):
        return without_markers(told(reason))
    detail = cast("str", reason.values["why"])
    if reason.code is Why.SITE_FAILED:
        return without_markers(told(detail))
    name = str(reason.values["refusal"])
    words = REASONS.get(name)
    if words is None:  # from a newer agent
        return _("refused: {why}", why=detail or name)
    return _("refused: {why}", why=_(words)) + (f" ({told(detail)})" if detail and not brief else "")


def absent(clients: Iterable[tuple[str, str]]) -> list[str]:
    """The missing clients, grouped by reason: "va, st-mary: no contact for 60 s"."""
    by_reason: dict[str, list[str]] = {}
    for client, reason in clients:
        by_reason.setdefault(in_words(reason, brief=True), []).append(client)
    lines: list[str] = []
    for reason, clients_of in sorted(by_reason.items(), key=lambda item: -len(item[1])):
        listed = names(clients_of)
        lines.append(_("{names}: {reason}", names=listed, reason=reason) if reason else listed)
    return lines


def names(clients: Sequence[str]) -> str:
    """Some of these names, and the number of others."""
    listed = ", ".join(clients[:SHOWN])
    more = len(clients) - SHOWN
    return _("{names} and {n:,} more", names=listed, n=more) if more > 0 else listed

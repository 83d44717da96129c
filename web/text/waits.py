"""Texts for sites that are not working: which, why, and whom to call."""

from __future__ import annotations

from collections.abc import Sequence

from murmur.protocol.views import SiteWait

from .language import _
from .reasons import translate_reason

MOST_LINES = 20  # further sites are counted


def wait_lines(waits: Sequence[SiteWait]) -> list[str]:
    """Return a line for each site that is not working, as in "lyon: stopped by its staff. Contact: Dr. Roux"."""
    lines = [_("{names}: {reason}", names=wait.client, reason=wait_text(wait)) for wait in waits[:MOST_LINES]]
    if len(waits) > MOST_LINES:
        lines.append(_("and {n} more", n=len(waits) - MOST_LINES))
    return lines


def wait_text(wait: SiteWait) -> str:
    """Return why a site is not working, with the run and the contact if they are known, but without its name."""
    text = translate_reason(wait.why)
    if wait.run:
        text = f"{text} ({wait.run})"
    if wait.contact:
        return _("{reason}. Contact: {contact}", reason=text.rstrip("."), contact=wait.contact)
    return text

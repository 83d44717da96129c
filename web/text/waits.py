"""Texts for sites that are not working: which, why, and whom to call."""

from __future__ import annotations

from collections.abc import Sequence

from murmur.protocol.views import SiteWait

from .language import _
from .reasons import told

SHOWN = 20  # lines; further sites are counted


def wait_lines(waits: Sequence[SiteWait]) -> list[str]:
    """One line for each wait, as in "lyon: stopped by its staff. Contact: Dr. Roux"."""
    lines = [_("{names}: {reason}", names=wait.client, reason=wait_text(wait)) for wait in waits[:SHOWN]]
    return lines + ([_("and {n} more", n=len(waits) - SHOWN)] if len(waits) > SHOWN else [])


def wait_text(wait: SiteWait) -> str:
    """The same without the site's name."""
    text = f"{told(wait.why)} ({wait.run})" if wait.run else told(wait.why)
    return _("{reason}. Contact: {contact}", reason=text.rstrip("."), contact=wait.contact) if wait.contact else text

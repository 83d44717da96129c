"""Texts for sites that are not working: which, why, and whom to call."""

from collections.abc import Sequence

from murmur.protocol.views import SiteWait

from .language import _
from .reasons import translate_reason
from .refusals import names

MOST_LINES = 20  # further sites are counted
MOST_BRIEF_LINES = 4


def wait_lines(waits: Sequence[SiteWait]) -> list[str]:
    """Return a line for each site that is not working, as in "lyon: stopped by its staff. Contact: Dr. Roux"."""
    lines = [_("{names}: {reason}", names=wait.client, reason=wait_text(wait)) for wait in waits[:MOST_LINES]]
    if len(waits) > MOST_LINES:
        lines.append(_("and {n} more", n=len(waits) - MOST_LINES))
    return lines


def brief_wait_lines(waits: Sequence[SiteWait]) -> list[str]:
    """Return the `wait_lines` for a page's first screen: of many sites, those with the same reason share a line."""
    if len(waits) <= MOST_BRIEF_LINES:
        return wait_lines(waits)

    sites_by_text: dict[str, list[str]] = {}
    for wait in waits:
        sites_by_text.setdefault(wait_text(wait), []).append(wait.client)

    groups = list(sites_by_text.items())
    lines = [_("{names}: {reason}", names=names(sites), reason=text) for text, sites in groups[:MOST_BRIEF_LINES]]
    if other_count := sum(len(sites) for _text, sites in groups[MOST_BRIEF_LINES:]):
        lines.append(_("and {n} more", n=other_count))
    return lines


def wait_text(wait: SiteWait) -> str:
    """Return why a site is not working, with the run and the contact if they are known, but without its name."""
    text = translate_reason(wait.why)
    if wait.run:
        text = f"{text} ({wait.run})"
    if wait.contact:
        return _("{reason}. Contact: {contact}", reason=text.rstrip("."), contact=wait.contact)
    return text

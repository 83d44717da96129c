"""The site's page on which its staff read an error or a script's output, edit the text, and send it."""

from collections.abc import Callable
from typing import Literal, NamedTuple

from murmur.protocol import script_output, site_errors
from murmur.protocol.errors import BadRequest, Conflict, NotFound, Unavailable
from murmur.protocol.messages import Assignment
from murmur.web.text.language import _

from ..agent.agent_state import AgentState
from ..agent.coordinator_api import Link
from ..agent.failure_report import without_paths
from .script_outputs import GAP

FORM_BYTES = 13 * script_output.MAX_CHARACTERS  # a form encodes a character in up to 12 bytes


class Draft(NamedTuple):
    """A text about an assignment, which may quote the site's data."""

    kind: Literal["error", "output"]
    about: Assignment
    text: str
    max_characters: int
    send: Callable[[Link, str], None]

    def proposed_text(self) -> str:
        """Return the text without paths. A long one loses its middle, which is marked."""
        text = without_paths(self.text)
        if len(text) <= self.max_characters:
            return text
        kept = self.max_characters // 2 - 10
        return f"{text[:kept]}{GAP}{text[-kept:]}"


def draft_of_error(site: AgentState, run: str, assignment_id: str) -> Draft:
    """Raises NotFound unless the assignment has an error."""
    entry = next((entry for entry in site.record.assignments(run) if entry.about.id == assignment_id), None)
    if entry is None or not entry.why:
        raise NotFound(_("This request has no error."))

    def send(link: Link, text: str) -> None:
        link.send_error_text(entry.about, site_errors.ErrorText(text=text))

    return Draft("error", entry.about, entry.why, site_errors.MAX_CHARACTERS, send)


def draft_of_output(site: AgentState, run: str) -> Draft:
    """Raises NotFound unless the site has worked on the run."""
    entries = site.record.assignments(run)
    if not entries:
        raise NotFound(_("This site has not worked on that run."))

    def send(link: Link, text: str) -> None:
        link.send_output(entries[-1].about, script_output.OutputText(text=text))
        site.outputs.wanted = [other for other in site.outputs.wanted if other != run]

    text = site.outputs.text_of(run) or _("The script has printed nothing.")
    return Draft("output", entries[-1].about, text, script_output.MAX_CHARACTERS, send)


def send_text(site: AgentState, draft: Draft, text: str) -> None:
    """Send the text from the form. Raises a MurmurError that says why it did not arrive."""
    text = text.replace("\r\n", "\n").replace("\0", "").strip()
    if not 0 < len(text) <= draft.max_characters:
        raise BadRequest(_("Enter a text of up to {n:,} characters.", n=draft.max_characters))
    if site.switch.stopped():
        raise Conflict(_("A stopped site sends nothing. Resume it first."))
    if site.link is None:
        raise Unavailable(_("Coordinator not reachable"))

    try:
        draft.send(site.link, text)
    except NotFound:
        raise NotFound(_("The coordinator no longer has this round.")) from None

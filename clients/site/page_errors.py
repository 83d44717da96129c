"""The site's page on which its staff read the text of one error, edit it, and send it to the coordinator."""

from murmur.protocol.errors import BadRequest, Conflict, NotFound, Unavailable
from murmur.protocol.site_errors import MAX_CHARACTERS, ErrorText
from murmur.web.text.language import _

from ..agent.agent_state import AgentState
from ..agent.failure_report import without_paths
from .record import Record, RecordedAssignment

FORM_BYTES = 13 * MAX_CHARACTERS  # a form encodes a character in up to 12 bytes


def find_error(record: Record, run: str, assignment_id: str) -> RecordedAssignment:
    """Return the record's entry of an assignment that has an error. Raises NotFound."""
    for entry in record.assignments(run):
        if entry.about.id == assignment_id and entry.why:
            return entry
    raise NotFound(_("This request has no error."))


def proposed_text(entry: RecordedAssignment) -> str:
    """Return an error's text without paths. A long one loses its middle, which is marked."""
    text = without_paths(entry.why)
    if len(text) <= MAX_CHARACTERS:
        return text
    kept = MAX_CHARACTERS // 2 - 10
    return f"{text[:kept]}\n[…]\n{text[-kept:]}"


def send_error(site: AgentState, entry: RecordedAssignment, text: str) -> None:
    """Send the text from the form. Raises a MurmurError that says why it did not arrive."""
    text = text.replace("\r\n", "\n").replace("\0", "").strip()
    if not 0 < len(text) <= MAX_CHARACTERS:
        raise BadRequest(_("Enter a text of up to {n:,} characters.", n=MAX_CHARACTERS))
    if site.switch.stopped():
        raise Conflict(_("A stopped site sends nothing. Resume it first."))
    if site.link is None:
        raise Unavailable(_("Coordinator not reachable"))

    try:
        site.link.send_error_text(entry.about, ErrorText(text=text))
    except NotFound:
        raise NotFound(_("The coordinator no longer has this round.")) from None

"""What a script has printed during a run. An admin asks a site for it, and its staff read it before they send it."""

from datetime import datetime

from pydantic import Field

from .messages import Message, Ref
from .views.base import View

ROUTE = "/v1/output-requests"
MAX_CHARACTERS = 50_000
MAX_REQUESTS = 20  # that a site gets at once


class OutputRequests(Message):
    """The runs for which a site is asked, the newest request first."""

    runs: tuple[Ref, ...] = Field(default=(), max_length=MAX_REQUESTS)


class OutputText(Message):
    """A script's output in one run, which may quote the site's data."""

    text: str = Field(min_length=1, max_length=MAX_CHARACTERS, pattern=r"^[^\x00]*$")  # PostgreSQL can't store NUL


class ScriptOutput(View):
    """The newest text that a site has sent for a run, if any.

    Attributes:
        is_wanted: Whether it was asked, and has sent nothing since.
    """

    client: str
    is_wanted: bool = False
    text: str = ""
    sent_at: datetime | None = None

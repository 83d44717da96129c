"""The text of an error that a site's staff have read and chosen to send. Earlier coordinators lack the route."""

from __future__ import annotations

from datetime import datetime

from pydantic import Field

from .messages import Message
from .views.base import View

MAX_CHARACTERS = 8000
SEE_SITE = "the site's staff can send the error from their page"


class ErrorText(Message):
    """The text of one assignment's error, which may quote the site's data."""

    text: str = Field(min_length=1, max_length=MAX_CHARACTERS, pattern=r"^[^\x00]*$")  # PostgreSQL can't store NUL


class SiteError(View):
    """Such a text on a run's page."""

    client: str
    round: int
    text: str
    sent_at: datetime

"""Who is notified of which events."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from ..system.delivery import Email, Webhook
from .base import View

Topic = Literal["finished", "failed", "offline", "approval"]
TOPICS: dict[Topic, str] = {  # pages translate these
    "finished": "Run finished",
    "failed": "Run failed",
    "offline": "Site offline",
    "approval": "Approval needed",
}


class Subscription(View):
    """The events to send messages about, and where to send them.

    Attributes:
        dashboard: The dashboard's address, for links.
        language: The language of the messages.
    """

    topics: tuple[Topic, ...] = Field(min_length=1)
    destination: Email | Webhook
    dashboard: str
    language: str = "en"


class NotificationView(View):
    """A stored subscription with its state.

    Attributes:
        after: The last event that it has handled.
        error: Why its last message was not delivered.
        readable: False if its secrets can't be decrypted. It must not be used then.
    """

    id: str
    settings: Subscription
    after: int
    error: str
    readable: bool = True

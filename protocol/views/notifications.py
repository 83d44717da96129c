"""Who is notified of which events."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from ..system.delivery import Email, Webhook
from . import View

Topic = Literal["finished", "failed", "offline", "approval"]
TOPICS: dict[Topic, str] = {  # pages translate these
    "finished": "Run finished",
    "failed": "Run failed",
    "offline": "Site offline",
    "approval": "Approval needed",
}


class Subscription(View):
    """dashboard: its address, for links. language: of the messages."""

    topics: tuple[Topic, ...] = Field(min_length=1)
    destination: Email | Webhook
    dashboard: str
    language: str = "en"


class NotificationView(View):
    """after: the last event that it has handled. error: why its last message was not delivered.

    readable: False if its secrets can't be decrypted; it must not be used then.
    """

    id: str
    settings: Subscription
    after: int
    error: str
    readable: bool = True

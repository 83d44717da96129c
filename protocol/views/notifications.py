"""Who is notified of which events."""

from datetime import datetime
from typing import Literal

from pydantic import Field

from ..system.delivery import Email, Notice, Webhook
from .base import View

Topic = Literal["finished", "failed", "waiting", "offline", "approval"]
TOPICS: dict[Topic, str] = {  # pages translate these
    "finished": "Run finished",
    "failed": "Run failed",
    "waiting": "Run waits",
    "offline": "Site offline",
    "approval": "Approval needed",
}
NOTIFICATIONS_SINK = "notifications"  # in the event log, the name of the sink that stands for all subscriptions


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

    def shares_login(self, other: Subscription) -> bool:
        """Return whether both log in at the same mail server with the same user name and password."""
        mine = self.destination
        theirs = other.destination
        if not (isinstance(mine, Email) and isinstance(theirs, Email) and mine.user):
            return False
        return (mine.host, mine.user, mine.password) == (theirs.host, theirs.user, theirs.password)


class QueuedMessage(View):
    """A message that is still to be sent.

    Attributes:
        recipients: The e-mail addresses that lack it; empty for the subscription's own destination.
        delay: Why the last attempt failed; empty if there was none.
    """

    notice: Notice
    queued_at: datetime
    recipients: tuple[str, ...] = ()
    delay: str = ""


class RejectedMessage(View):
    """A message that some or all of its recipients will never get."""

    subject: str
    why: str
    at: datetime


class RunWait(View):
    """What a subscription remembers about a round that waits.

    Attributes:
        since: Since when it has had a cause that is not reported yet; None if it has none.
        reported: The site and the code of each cause that was reported. The site is empty if no site is named.
    """

    round: int
    since: datetime | None = None
    reported: tuple[tuple[str, str], ...] = ()


class NotificationView(View):
    """A stored subscription with its state.

    Attributes:
        after: The last event that it has handled.
        error: Why its last message was not delivered.
        readable: False if its secrets can't be decrypted. It must not be used then.
        queue: The messages that are still to be sent, oldest first.
        rejected: The newest messages that were rejected, oldest first.
        login_refused_at: When the mail server refused the password; None if it has not.
        waits: The runs that wait, by id.
    """

    id: str
    settings: Subscription
    after: int
    error: str
    readable: bool = True
    queue: tuple[QueuedMessage, ...] = ()
    rejected: tuple[RejectedMessage, ...] = ()
    login_refused_at: datetime | None = None
    waits: dict[str, RunWait] = Field(default_factory=dict)

"""Sends a subscription's messages, and sets aside those that are deferred or rejected, so that none blocks others."""

import logging
from datetime import timedelta

from murmur.protocol.views.notifications import NOTIFICATIONS_SINK, NotificationView, QueuedMessage, RejectedMessage

from ..store import Store
from ..store.sql.times import utc

log = logging.getLogger(__name__)

RETRY_S = 60.0  # after a failure
MAX_RETRY_S = 3600.0  # the pause between the attempts at a deferred message doubles up to this
GIVE_UP_AFTER = timedelta(days=5)  # for a deferred message, as RFC 5321 suggests in 4.5.4.1
REJECTIONS_KEPT = 5  # for each subscription
ALERT_PAUSE = timedelta(hours=1)  # a subscription's rejections cause no alert this soon after an earlier one


class Outbox:
    """The queues of all subscriptions. They are stored; only the times of the next attempts are not."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._retry_at: dict[tuple[str, str], float] = {}  # monotonic time, by the ids of subscription and message

    def due(self, subscription: NotificationView, now: float) -> list[QueuedMessage]:
        """Return the queued messages that are to be tried at the monotonic time `now`."""
        due: list[QueuedMessage] = []
        for message in subscription.queue:
            retry_at = self._retry_at.get((subscription.id, message.notice.id), now)
            if retry_at <= now:
                due.append(message)
        return due

    def send(
        self, subscription: NotificationView, message: QueuedMessage, now: float, *, after: int | None = None
    ) -> NotificationView:
        """Try a new or queued message once, store the outcome, and return the subscription's new state.

        Args:
            subscription: Its state so far.
            message: The message.
            now: The monotonic time.
            after: The subscription's position after this message, if it is about new events.

        Raises:
            Unavailable: The destination takes no messages at present. Nothing is stored.
        """
        notice = message.notice
        outcome = subscription.settings.destination.attempt(notice, message.recipients)
        sent_at = utc(self._store.db.clock())
        age = sent_at - message.queued_at

        queue = [queued for queued in subscription.queue if queued.notice.id != notice.id]
        rejections = [outcome.rejection] if outcome.rejection else []
        self._retry_at.pop((subscription.id, notice.id), None)
        if outcome.deferred and age > GIVE_UP_AFTER:
            rejections.append(outcome.delay)
        elif outcome.deferred:
            log.warning("notification failed, retrying", extra={"why": outcome.delay})
            queue.append(message.model_copy(update={"recipients": outcome.deferred, "delay": outcome.delay}))
            self._retry_at[subscription.id, notice.id] = now + min(max(age.total_seconds(), RETRY_S), MAX_RETRY_S)

        rejected = [RejectedMessage(subject=notice.subject, why=why, at=sent_at) for why in rejections]
        changes = {
            "after": subscription.after if after is None else after,
            "queue": tuple(queue),
            "rejected": (*subscription.rejected, *rejected)[-REJECTIONS_KEPT:],
            "error": next((queued.delay for queued in queue if queued.delay), ""),
            "login_refused_at": None,
        }
        self._store.notifications.record(subscription.id, **changes)

        if rejections:
            log.warning("notification rejected", extra={"subject": notice.subject, "why": rejections[0]})
            if all(sent_at - earlier.at > ALERT_PAUSE for earlier in subscription.rejected):
                self.alert_admins()
        return subscription.model_copy(update=changes)

    def alert_admins(self) -> None:
        """Show on the overview that a message was not delivered. All users see that, so it names no recipient."""
        self._store.events.sink(NOTIFICATIONS_SINK, "", rejected=True)

"""Sends the e-mails and webhook messages that admins set up on the Settings page."""

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from itertools import groupby

from murmur.protocol.errors import Unavailable
from murmur.protocol.reasons import Why
from murmur.protocol.system.delivery import LOGIN_RETRY_S, LoginRefused, Notice
from murmur.protocol.views import ClientView, EventView, RunView
from murmur.protocol.views.notifications import TOPICS, NotificationView, QueuedMessage, Topic
from murmur.web.text import labels
from murmur.web.text.events import describe_event
from murmur.web.text.language import _, use_language
from murmur.web.text.refusals import client_reason_text

from ..store import Store
from ..store.sql.times import ONLINE_S, utc
from .long_waits import LongWaits
from .outbox import RETRY_S, Outbox

log = logging.getLogger(__name__)

POLL_S = 2.0  # between two reads of the event log
WAITS_POLL_S = 20.0  # between two checks for runs that wait
MAX_CAUSE_CHARACTERS = 500  # of a site's error in a message

# The topic of an event, by its kind and state.
TOPIC_OF: dict[tuple[str, object], Topic] = {
    ("run", "finished"): "finished",
    ("run", "failed"): "failed",
    ("client", "offline"): "offline",
    ("client", "pending"): "approval",
}


class Notifier:
    """A thread that delivers each message at least once, while `leads` says that this coordinator is the leader."""

    def __init__(
        self, store: Store, leads: Callable[[], bool] = lambda: True, long_waits: LongWaits | None = None
    ) -> None:
        self._store = store
        self._leads = leads
        self._long_waits = long_waits
        self._check_waits_at = 0.0  # monotonic time
        self._outbox = Outbox(store)
        self._stopping = threading.Event()
        self._retry_at: dict[str, float] = {}  # monotonic time, by the id of a subscription that has failed
        self.thread = threading.Thread(target=self._run, name="notifications", daemon=True)

    def close(self) -> None:
        self._stopping.set()
        self.thread.join()

    def _run(self) -> None:
        """Look for absent clients and waiting runs, and deliver new messages, every few seconds until closed."""
        working_since = time.monotonic()
        while not self._stopping.wait(POLL_S):
            try:
                if self._leads():
                    now = time.monotonic()
                    if now - working_since > ONLINE_S:  # after an outage here, agents need time to return
                        self._store.notifications.log_absences()
                        self._check_waits(now)
                    self.deliver(now)
            except Exception as error:  # the database is unavailable; later messages must still be sent
                log.warning("notifications stalled, retrying", extra={"why": str(error)})
                working_since = time.monotonic()

    def _check_waits(self, now: float) -> None:
        if self._long_waits and self._check_waits_at <= now:
            self._check_waits_at = now + WAITS_POLL_S
            self._long_waits.queue_messages()

    def deliver(self, now: float) -> None:
        """Send each subscription its queued messages and new events. `now` is in monotonic seconds.

        A subscription is left out for a minute after a failure, and for `LOGIN_RETRY_S` after a refused password.
        """
        subscriptions = self._store.notifications.all()
        refused_since = utc(self._store.db.clock()) - timedelta(seconds=LOGIN_RETRY_S)
        refused = [one for one in subscriptions if one.login_refused_at and one.login_refused_at > refused_since]

        for subscription in subscriptions:
            if holder := next((one for one in refused if one.settings.shares_login(subscription.settings)), None):
                if subscription.error != holder.error:
                    self._record_refused_login(subscription, holder)
                continue

            try:
                if self._retry_at.get(subscription.id, now) <= now:
                    self._deliver(subscription, now)
            except LoginRefused as error:
                log.warning("notification failed, retrying", extra={"why": error.detail})
                refusal = {"error": error.detail, "login_refused_at": utc(self._store.db.clock())}
                refused.append(subscription.model_copy(update=refusal))
                self._record_refused_login(subscription, refused[-1])
                self._outbox.alert_admins()
            except Unavailable as error:
                log.warning("notification failed, retrying", extra={"why": error.detail})
                self._retry_at[subscription.id] = now + RETRY_S
                self._store.notifications.record(subscription.id, error=error.detail, login_refused_at=None)

    def _record_refused_login(self, subscription: NotificationView, refused: NotificationView) -> None:
        self._store.notifications.record(
            subscription.id, error=refused.error, login_refused_at=refused.login_refused_at
        )

    def _deliver(self, subscription: NotificationView, now: float = 0.0) -> None:
        """Send a subscription its queued messages and the events of its topics, and advance its position.

        Consecutive events with the same topic and run share a message.

        Raises:
            Unavailable: The subscription's settings can't be read, or its destination takes no messages at present.
        """
        if not subscription.readable:
            raise Unavailable(subscription.error)

        for message in self._outbox.due(subscription, now):
            if self._stopping.is_set():
                return
            subscription = self._outbox.send(subscription, message, now)

        settings = subscription.settings
        after = subscription.after
        while not self._stopping.is_set() and (events := self._store.events.since(after)):
            subscribed = [event for event in events if _topic(event) in settings.topics]
            for _key, group in groupby(subscribed, key=lambda event: (_topic(event), event.run)):
                related_events = list(group)
                with use_language(settings.language):
                    notice = self._compose(related_events, settings.dashboard)
                message = QueuedMessage(notice=notice, queued_at=utc(self._store.db.clock()))
                subscription = self._outbox.send(subscription, message, now, after=related_events[-1].id)

            after = events[-1].id
            self._store.notifications.record(subscription.id, after=after)

    def _compose(self, events: Sequence[EventView], dashboard: str) -> Notice:
        """Return one message for events with the same topic and run, or about clients if they have no run.

        Its text has a line for each event, then the site that made the run fail, the run's latest metrics and
        description, and a link to the dashboard.
        """
        first = events[0]
        last = events[-1]

        clients = {client.id: client for client in self._store.clients.all()}
        lines = [_describe(event, clients) for event in events]
        for run in self._store.runs.by_ids([first.run or ""]):  # at most one
            metrics = ", ".join(f"{name} {labels.number(value)}" for name, value in run.latest.items())
            cause = _describe_cause(run) if _topic(first) == "failed" else ""
            lines = [f"{run.id}: {line}" for line in lines]
            lines.extend(filter(None, (cause, metrics, run.description)))
        link = f"{dashboard}/runs/{first.run}" if first.run else f"{dashboard}/clients"
        lines.append(link)

        # Subscribed events always have a topic, so "failed" is only a fallback.
        topic = _topic(first) or "failed"
        run_or_clients = first.run or ", ".join(event.data["client"] for event in events)
        _sentence, tone = describe_event(first)
        facts = {  # further keys for a webhook's JSON
            "topic": topic,
            "level": tone,
            "run": first.run,
            "events": [event.model_dump(mode="json") for event in events],
        }
        subject = f"[Murmur] {_(TOPICS[topic])}: {run_or_clients}"
        return Notice(f"events-{first.id}-{last.id}", subject, "\n".join(lines), facts, link)


def _describe(event: EventView, clients: Mapping[str, ClientView]) -> str:
    """Return an event's sentence, with the display name and the contact of its client if these are known."""
    sentence, _tone = describe_event(event)
    client = clients.get(event.data.get("client", ""))
    if client and (client.display_name or client.contact):
        profile = ", ".join(filter(None, (client.display_name, client.contact)))
        sentence += f" ({profile})"
    return sentence


def _describe_cause(run: RunView) -> str:
    """Return the first error or refusal of a site in a failed run's last round; empty if there was none."""
    if not run.cause:
        return ""
    why = client_reason_text(run.cause.why)
    if len(why) > MAX_CAUSE_CHARACTERS:
        why = why[:MAX_CAUSE_CHARACTERS] + "…"
    return _("{client}: {why}", client=run.cause.client, why=why)


def _topic(event: EventView) -> Topic | None:
    """Return the topic under which admins can subscribe to an event, or None if it has none."""
    if (event.kind, event.data.get("state"), event.why.code) == ("client", "waiting", Why.AWAITS_APPROVAL):
        return "approval"
    return TOPIC_OF.get((event.kind, event.data.get("state")))

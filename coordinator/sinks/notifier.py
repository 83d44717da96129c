"""Sends the e-mails and webhook messages that admins set up on the Settings page."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from itertools import groupby

from murmur.protocol.errors import BadRequest, Unavailable
from murmur.protocol.reasons import Why
from murmur.protocol.system.delivery import Notice
from murmur.protocol.views import ClientView, EventView
from murmur.protocol.views.notifications import TOPICS, NotificationView, Topic
from murmur.web.text import labels
from murmur.web.text.events import describe_event
from murmur.web.text.language import _, use_language

from ..store import Store
from ..store.sql.times import ONLINE_S

log = logging.getLogger(__name__)

POLL_S = 2.0  # between two reads of the event log
RETRY_S = 60.0  # after a subscription's delivery has failed

# The topic of an event, by its kind and state.
TOPIC_OF: dict[tuple[str, object], Topic] = {
    ("run", "finished"): "finished",
    ("run", "failed"): "failed",
    ("client", "offline"): "offline",
    ("client", "pending"): "approval",
}


class Notifier:
    """A thread that delivers each message at least once, while `leads` says that this coordinator is the leader."""

    def __init__(self, store: Store, leads: Callable[[], bool] = lambda: True) -> None:
        self._store = store
        self._leads = leads
        self._stopping = threading.Event()
        self._retry_at: dict[str, float] = {}  # monotonic time, by the id of a subscription that has failed
        self.thread = threading.Thread(target=self._run, name="notifications", daemon=True)

    def close(self) -> None:
        self._stopping.set()
        self.thread.join()

    def _run(self) -> None:
        """Log the clients that have gone offline and deliver new messages, every few seconds until closed."""
        working_since = time.monotonic()
        while not self._stopping.wait(POLL_S):
            try:
                if self._leads():
                    if time.monotonic() - working_since > ONLINE_S:  # after an outage here, agents need time to return
                        self._store.notifications.log_absences()
                    self.deliver(time.monotonic())
            except Exception as error:  # the database is unavailable; later messages must still be sent
                log.warning("notifications stalled, retrying", extra={"why": str(error)})
                working_since = time.monotonic()

    def deliver(self, now: float) -> None:
        """Send the new events of each subscription, unless it has failed within the last minute."""
        for subscription in self._store.notifications.all():
            try:
                if self._retry_at.get(subscription.id, now) <= now:
                    self._deliver(subscription)
            except Unavailable as error:
                log.warning("notification failed, retrying", extra={"why": error.detail})
                self._retry_at[subscription.id] = now + RETRY_S
                self._store.notifications.record(subscription.id, error=error.detail)

    def _deliver(self, subscription: NotificationView) -> None:
        """Send a subscription the events of its topics since its position, and advance the position.

        Consecutive events with the same topic and run share a message. A message that the destination refuses
        permanently is skipped, and its error is recorded.

        Raises:
            Unavailable: The subscription's settings can't be read, or its destination may accept the message later.
        """
        if not subscription.readable:
            raise Unavailable(subscription.error)

        settings = subscription.settings
        after = subscription.after
        while not self._stopping.is_set() and (events := self._store.events.since(after)):
            subscribed = [event for event in events if _topic(event) in settings.topics]
            for _key, group in groupby(subscribed, key=lambda event: (_topic(event), event.run)):
                related_events = list(group)
                error = ""
                try:
                    with use_language(settings.language):
                        settings.destination.send(self._compose(related_events, settings.dashboard))
                except BadRequest as refusal:  # repeating it would block all later messages
                    error = refusal.detail
                self._store.notifications.record(subscription.id, after=related_events[-1].id, error=error)

            after = events[-1].id
            self._store.notifications.record(subscription.id, after=after)

    def _compose(self, events: Sequence[EventView], dashboard: str) -> Notice:
        """Return one message for events with the same topic and run, or about clients if they have no run.

        Its text has a line for each event, then the run's latest metrics and description, and a link to the dashboard.
        """
        first = events[0]
        last = events[-1]

        clients = {client.id: client for client in self._store.clients.all()}
        lines = [_describe(event, clients) for event in events]
        for run in self._store.runs.by_ids([first.run or ""]):  # at most one
            metrics = ", ".join(f"{name} {labels.number(value)}" for name, value in run.latest.items())
            lines = [f"{run.id}: {line}" for line in lines]
            lines.extend(filter(None, (metrics, run.description)))
        lines.append(f"{dashboard}/runs/{first.run}" if first.run else f"{dashboard}/clients")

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
        return Notice(f"events-{first.id}-{last.id}", subject, "\n".join(lines), facts)


def _describe(event: EventView, clients: Mapping[str, ClientView]) -> str:
    """Return an event's sentence, with the display name and the contact of its client if these are known."""
    sentence, _tone = describe_event(event)
    client = clients.get(event.data.get("client", ""))
    if client and (client.display_name or client.contact):
        profile = ", ".join(filter(None, (client.display_name, client.contact)))
        sentence += f" ({profile})"
    return sentence


def _topic(event: EventView) -> Topic | None:
    """Return the topic under which admins can subscribe to an event, or None if it has none."""
    if (event.kind, event.data.get("state"), event.why.code) == ("client", "waiting", Why.AWAITS_APPROVAL):
        return "approval"
    return TOPIC_OF.get((event.kind, event.data.get("state")))

"""Sends the e-mails and webhook messages that admins set up on the Settings page."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from itertools import groupby

from murmur.protocol.errors import BadRequest, Unavailable
from murmur.protocol.reasons import Why
from murmur.protocol.system.delivery import Notice
from murmur.protocol.views import EventView
from murmur.protocol.views.notifications import TOPICS, NotificationView, Topic
from murmur.web.text import labels
from murmur.web.text.language import _, speaking

from ..store import Store
from ..store.sql.times import ONLINE_S

log = logging.getLogger(__name__)

LOOK_S = 2.0
RETRY_S = 60.0
TOPIC_OF: dict[tuple[str, object], Topic] = {
    ("run", "finished"): "finished",
    ("run", "failed"): "failed",
    ("client", "offline"): "offline",
    ("client", "pending"): "approval",
}


class Notifier:
    """A thread that delivers each message at least once. leads: whether this coordinator is the leader."""

    def __init__(self, store: Store, leads: Callable[[], bool] = lambda: True) -> None:
        self._store = store
        self._leads = leads
        self._ended = threading.Event()
        self._retry_at: dict[str, float] = {}
        self.thread = threading.Thread(target=self._run, name="notifications", daemon=True)

    def close(self) -> None:
        self._ended.set()
        self.thread.join()

    def _run(self) -> None:
        working_since = time.monotonic()
        while not self._ended.wait(LOOK_S):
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
        for one in self._store.notifications.all():
            try:
                if self._retry_at.get(one.id, now) <= now:
                    self._deliver(one)
            except Unavailable as error:
                log.warning("notification failed, retrying", extra={"why": error.detail})
                self._retry_at[one.id] = now + RETRY_S
                self._store.notifications.record(one.id, error=error.detail)

    def _deliver(self, one: NotificationView) -> None:
        if not one.readable:
            raise Unavailable(one.error)
        after = one.after
        while not self._ended.is_set() and (events := self._store.events.since(after)):
            wanted = [event for event in events if _topic(event) in one.settings.topics]
            for _key, group in groupby(wanted, key=lambda event: (_topic(event), event.run)):
                alike = list(group)
                error = ""
                try:
                    with speaking(one.settings.language):
                        one.settings.destination.send(self._notice(alike, one.settings.dashboard))
                except BadRequest as refusal:  # repeating it would block all later messages
                    error = refusal.detail
                self._store.notifications.record(one.id, after=alike[-1].id, error=error)
            after = events[-1].id
            self._store.notifications.record(one.id, after=after)

    def _notice(self, events: Sequence[EventView], dashboard: str) -> Notice:
        """One message for events with the same topic and run."""
        first = events[0]
        last = events[-1]
        lines = list[str]()
        clients = {client.id: client for client in self._store.clients.all()}
        for event in events:
            lines.append(labels.event(event)[0])
            if (client := clients.get(event.data.get("client", ""))) and (client.display_name or client.contact):
                lines[-1] += f" ({', '.join(filter(None, (client.display_name, client.contact)))})"
        for run in self._store.runs.some([first.run or ""]):
            metrics = ", ".join(f"{name} {labels.number(value)}" for name, value in run.latest.items())
            lines = [f"{run.id}: {line}" for line in lines] + [*filter(None, (metrics, run.description))]
        lines.append(f"{dashboard}/runs/{first.run}" if first.run else f"{dashboard}/clients")
        topic = _topic(first) or "failed"
        about = first.run or ", ".join(event.data["client"] for event in events)
        facts = {"topic": topic, "level": labels.event(first)[1], "run": first.run}
        facts |= {"events": [event.model_dump(mode="json") for event in events]}
        return Notice(f"events-{first.id}-{last.id}", f"[Murmur] {_(TOPICS[topic])}: {about}", "\n".join(lines), facts)


def _topic(event: EventView) -> Topic | None:
    if (event.kind, event.data.get("state"), event.why.code) == ("client", "waiting", Why.AWAITS_APPROVAL):
        return "approval"
    return TOPIC_OF.get((event.kind, event.data.get("state")))

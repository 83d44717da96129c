"""Sends alerts to a webhook, with the same texts as the pages."""

import time
from collections import deque
from collections.abc import Callable, Mapping
from datetime import datetime
from pathlib import Path

import httpx

from murmur.protocol.errors import Unavailable
from murmur.protocol.reasons import Why
from murmur.protocol.system.delivery import Notice
from murmur.protocol.system.proxies import transport_to
from murmur.protocol.views import EventView, RunView, VersionView
from murmur.web.text.events import describe_event

from .answers import check
from .following import BATCH
from .settings import WebhookSettings

TONES_OF_LEVEL = {"bad": ("bad",), "warn": ("bad", "warn")}  # which events a level sends; "all" sends every one
BUDGET_ALERT_SHARE = 0.8  # of a privacy budget, at which an alert is sent
MAX_EVENT_AGE_S = 3 * 86_400  # maximum age of events for a webhook that was unreachable


class WebhookSink:
    """A sink that posts {"text", "level", "run", "event"}, or only the text. Any 2xx response accepts a message.

    With a secret, messages are signed according to https://www.standardwebhooks.com. A repeated message keeps its id.
    """

    def __init__(
        self,
        settings: WebhookSettings,
        *,
        transport: httpx.BaseTransport | None = None,
        now: Callable[[], float] = time.time,
    ) -> None:
        self._settings = settings
        self._now = now
        self._http = httpx.Client(timeout=15, transport=transport or transport_to(settings.url))
        self._alerted: set[str] = set()  # alerts that are sent only once: keys of refusals, and run ids for budgets
        self._handled_ids = deque[int](maxlen=BATCH)  # events not to send again if a later one of their batch fails
        self._planned_rounds: dict[str, int] = {}  # by run, to recognize the final evaluation

    def event(self, event: EventView) -> None:
        """Post an event if it is recent and reaches the level in the settings.

        A site's refusal recurs in every round of a run, so it is posted only once, except at the level "all".
        """
        if event.id in self._handled_ids or event.at.timestamp() < self._now() - MAX_EVENT_AGE_S:
            return

        sentence, tone = describe_event(event, self._planned_rounds)
        refusal = _refusal_key(event)
        level = self._settings.level
        if level == "all" or (tone in TONES_OF_LEVEL[level] and refusal not in self._alerted):
            self._post(f"event-{event.id}", sentence, tone, event.run, event.model_dump(mode="json"))
            if refusal:
                self._alerted.add(refusal)
        self._handled_ids.append(event.id)

    def began(self, run: RunView) -> None:
        self._planned_rounds[run.id] = run.rounds

    def measured(self, run: RunView, version: int, at: datetime, values: Mapping[str, float]) -> None:
        """Warn once per run when it has used most of its privacy budget."""
        self._planned_rounds[run.id] = run.rounds  # its start event may have been handled by an earlier process
        privacy = run.privacy
        if self._settings.level == "bad" or not privacy or not privacy.budget or run.id in self._alerted:
            return
        if privacy.value is None or privacy.value >= BUDGET_ALERT_SHARE * privacy.budget:  # None: epsilon is unbounded
            text = f"has used most of its privacy budget: {privacy.text}"
            self._post(f"budget-{run.id}", text, "warn", run.id, None)
            self._alerted.add(run.id)

    def ended(self, run: RunView, version: VersionView | None, model: Callable[[Path], None]) -> None:
        self._planned_rounds.pop(run.id, None)

    def flush(self) -> None: ...

    def close(self) -> None:
        self._http.close()

    def _post(self, id: str, text: str, level: str, run: str | None, event: object) -> None:
        """Post one message. Raises BadRequest if the webhook will never accept it, and otherwise Unavailable."""
        full_text = f"{run}: {text}" if run else text
        notice = Notice(id, text, full_text, {"level": level, "run": run, "event": event})
        try:
            response = self._http.post(**self._settings.request(notice, self._now()))
        except httpx.TransportError as error:
            raise Unavailable(f"the webhook cannot be reached: {error}", unreachable=True) from None
        check(response, "the webhook")


def _refusal_key(event: EventView) -> str:
    """Return a key that is the same whenever a site refuses a run for the same reason; empty for other events."""
    if event.why.code is not Why.SITE_REFUSED:
        return ""
    return f"{event.run} {event.data.get('client')} {event.why}"

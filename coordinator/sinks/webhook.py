"""Sends alerts to a webhook, with the same texts as the pages."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping
from datetime import datetime
from pathlib import Path

import httpx

from murmur.protocol.errors import Unavailable
from murmur.protocol.reasons import Why
from murmur.protocol.system.delivery import Notice
from murmur.protocol.system.proxies import proxy_options
from murmur.protocol.views import EventView, RunView, VersionView
from murmur.web.text import labels

from .answers import check
from .following import BATCH
from .settings import WebhookSettings

TONES = {"bad": ("bad",), "warn": ("bad", "warn")}
SHARE = 0.8  # of a privacy budget, at which an alert is sent
NEWS_S = 3 * 86_400  # maximum age of events for a webhook that was unreachable


class WebhookSink:
    """Posts {"text", "level", "run", "event"} or only the text; any 2xx response accepts a message.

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
        self._http = httpx.Client(timeout=15, transport=transport, **proxy_options(settings.url))
        self._warned: set[str] = set()
        self._heard = deque[int](maxlen=BATCH)  # sent events, not repeated if a later one of their batch fails
        self._planned: dict[str, int] = {}  # number of rounds by run, to recognize the final evaluation

    def event(self, event: EventView) -> None:
        if event.id in self._heard or event.at.timestamp() < self._now() - NEWS_S:
            return
        sentence, tone = labels.event(event, self._planned)
        refusal = _refusal(event)
        if self._settings.level == "all" or (tone in TONES[self._settings.level] and refusal not in self._warned):
            self._post(f"event-{event.id}", sentence, tone, event.run, event.model_dump(mode="json"))
            if refusal:
                self._warned.add(refusal)
        self._heard.append(event.id)

    def began(self, run: RunView) -> None:
        self._planned[run.id] = run.rounds

    def measured(self, run: RunView, version: int, at: datetime, values: Mapping[str, float]) -> None:
        self._planned[run.id] = run.rounds  # its start event may have been handled by an earlier process
        privacy = run.privacy
        if self._settings.level == "bad" or not privacy or not privacy.budget or run.id in self._warned:
            return
        if privacy.value is None or privacy.value >= SHARE * privacy.budget:
            said = f"has used most of its privacy budget: {privacy.text}"
            self._post(f"budget-{run.id}", said, "warn", run.id, None)
            self._warned.add(run.id)

    def ended(self, run: RunView, version: VersionView | None, model: Callable[[Path], None]) -> None:
        self._planned.pop(run.id, None)

    def flush(self) -> None: ...

    def close(self) -> None:
        self._http.close()

    def _post(self, id: str, text: str, level: str, run: str | None, event: object) -> None:
        notice = Notice(id, text, f"{run}: {text}" if run else text, {"level": level, "run": run, "event": event})
        try:
            response = self._http.post(**self._settings.request(notice, self._now()))
        except httpx.TransportError as error:
            raise Unavailable(f"the webhook cannot be reached: {error}", unreachable=True) from None
        check(response, "the webhook")


def _refusal(event: EventView) -> str:
    """A client's refusal that recurs in every round of a run, so that it is sent once. Empty for any other event."""
    return f"{event.run} {event.data.get('client')} {event.why}" if event.why.code is Why.SITE_REFUSED else ""

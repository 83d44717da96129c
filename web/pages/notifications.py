"""The page of the settings where admins set up e-mails and webhooks."""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from pydantic import ValidationError
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from murmur.protocol.errors import BadRequest, MurmurError, NotFound, Unavailable
from murmur.protocol.mistakes import mistakes
from murmur.protocol.system.delivery import Email, Notice, Webhook
from murmur.protocol.views.notifications import TOPICS, Subscription, Topic
from murmur.protocol.views.roles import Right

from ..console import Console
from ..security import base_url
from ..text.language import _, spoken
from .start_run import Fields

PATH = "/settings/notifications"


class NotificationsPage:
    def __init__(self, console: Console, html: Callable[..., Response]) -> None:
        self._console = console
        self._html = html

    def routes(self) -> Iterator[tuple[str, Callable[..., Any], Right, str]]:
        yield PATH, self.page, Right.ADMINISTER, "GET"
        yield PATH, self.add, Right.ADMINISTER, "POST"
        yield PATH + "/{notification}/test", self.test, Right.ADMINISTER, "POST"
        yield PATH + "/{notification}/remove", self.remove, Right.ADMINISTER, "POST"

    def page(self, request: Request) -> Response:
        return self._page(request, {})

    def add(self, request: Request, given: Fields) -> Response:
        """Add a subscription once a test message has been delivered."""
        try:
            wanted = _subscription(given, base_url(request))
            done = _send_test(wanted)
        except MurmurError as error:
            return self._page(request, given, error.detail, 422)
        self._console.subscribe(wanted, request.state.account.name)
        return self._page(request, {}, done)

    def test(self, request: Request, notification: str) -> Response:
        one = next((n for n in self._console.notifications() if n.id == notification), None)
        if one is None:
            raise NotFound(_("This notification was removed."))
        if not one.readable:
            raise Unavailable(one.error)
        try:
            return self._page(request, {}, _send_test(one.settings))
        except MurmurError as error:
            return self._page(request, {}, error.detail, 422)

    def remove(self, request: Request, notification: str) -> Response:
        self._console.unsubscribe(notification, request.state.account.name)
        return RedirectResponse(PATH, 303)

    def _page(self, request: Request, given: Mapping[str, str], outcome: str = "", status: int = 200) -> Response:
        values = {"given": given, "outcome": outcome, "failed": status != 200, "topics": TOPICS}
        return self._html(request, "notifications.html", status, rows=self._console.notifications(), **values)


def _subscription(given: Mapping[str, str], dashboard: str) -> Subscription:
    kind = Webhook if "url" in given else Email
    values: dict[str, Any] = {name: given[name] for name in kind.model_fields if given.get(name)}
    if "to" in values:
        values["to"] = re.findall(r"[^\s,;]+", values["to"])
    topics: tuple[Topic, ...] = tuple(topic for topic in TOPICS if topic in given)
    if not topics:
        raise BadRequest(_("Choose at least one event."))
    try:
        return Subscription(topics=topics, destination=kind(**values), dashboard=dashboard, language=spoken())
    except ValidationError as error:
        raise BadRequest("; ".join(map(str, mistakes(error, kind)))) from None


def _send_test(wanted: Subscription) -> str:
    text = _("This is a test message from the coordinator at {address}.", address=wanted.dashboard)
    wanted.destination.send(Notice(f"test-{secrets.token_hex(8)}", "[Murmur] " + _("Test"), text, {"topic": "test"}))
    return _("A test message was sent to {target}.", target=wanted.destination.target)

"""The page of the settings where admins set up e-mails and webhooks."""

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
from ..text.language import _, current_language
from .start_run import Fields

PATH = "/settings/notifications"


class NotificationsPage:
    """The routes of the notification settings. `html` renders a template for a request."""

    def __init__(self, console: Console, html: Callable[..., Response]) -> None:
        self._console = console
        self._html = html

    def routes(self) -> Iterator[tuple[str, Callable[..., Any], Right, str]]:
        """Yield each route's path, endpoint, required right and method."""
        yield PATH, self.page, Right.ADMINISTER, "GET"
        yield PATH, self.add, Right.ADMINISTER, "POST"
        yield PATH + "/{notification}/test", self.test, Right.ADMINISTER, "POST"
        yield PATH + "/{notification}/remove", self.remove, Right.ADMINISTER, "POST"

    def page(self, request: Request) -> Response:
        return self._render(request, {})

    def add(self, request: Request, given: Fields) -> Response:
        """Add a subscription once a test message has been delivered."""
        try:
            subscription = _parse_subscription(given, base_url(request))
            confirmation = _send_test(subscription)
        except MurmurError as error:
            return self._render(request, given, error.detail, 422)

        self._console.subscribe(subscription, request.state.account.name)
        return self._render(request, {}, confirmation)

    def test(self, request: Request, notification: str) -> Response:
        """Send a test message. If the password that was refused before works now, resume the subscription."""
        subscription = next((stored for stored in self._console.notifications() if stored.id == notification), None)
        if subscription is None:
            raise NotFound(_("This notification was removed."))
        if not subscription.readable:
            raise Unavailable(subscription.error)

        try:
            confirmation = _send_test(subscription.settings)
        except MurmurError as error:
            return self._render(request, {}, error.detail, 422)

        if subscription.login_refused_at:
            self._console.subscribe(subscription.settings, request.state.account.name)
        return self._render(request, {}, confirmation)

    def remove(self, request: Request, notification: str) -> Response:
        self._console.unsubscribe(notification, request.state.account.name)
        return RedirectResponse(PATH, 303)

    def _render(self, request: Request, fields: Mapping[str, str], outcome: str = "", status: int = 200) -> Response:
        """Render the page with `fields` in its forms.

        `outcome` is a sentence about the last action. It is shown as an error unless `status` is 200.
        """
        values = {"given": fields, "outcome": outcome, "failed": status != 200, "topics": TOPICS}
        return self._html(request, "notifications.html", status, rows=self._console.notifications(), **values)


def _parse_subscription(fields: Mapping[str, str], dashboard_url: str) -> Subscription:
    """Return the subscription that a form describes: a webhook if the form has a URL field, otherwise e-mail.

    Its messages will be in the current language, and link to `dashboard_url`.

    Raises:
        BadRequest: No topic is chosen, or a field is invalid.
    """
    destination_type = Webhook if "url" in fields else Email
    values: dict[str, Any] = {name: fields[name] for name in destination_type.model_fields if fields.get(name)}
    if "to" in values:
        values["to"] = re.findall(r"[^\s,;]+", values["to"])

    # Each topic is a checkbox, which the form has only if it is ticked.
    topics: tuple[Topic, ...] = tuple(topic for topic in TOPICS if topic in fields)
    if not topics:
        raise BadRequest(_("Choose at least one event."))

    try:
        return Subscription(
            topics=topics, destination=destination_type(**values), dashboard=dashboard_url, language=current_language()
        )
    except ValidationError as error:
        raise BadRequest("; ".join(map(str, mistakes(error, destination_type)))) from None


def _send_test(subscription: Subscription) -> str:
    """Send a test message to a subscription's destination, and return a sentence that confirms it."""
    text = _("This is a test message from the coordinator at {address}.", address=subscription.dashboard)
    notice = Notice(f"test-{secrets.token_hex(8)}", "[Murmur] " + _("Test"), text, {"topic": "test"})
    destination = subscription.destination
    destination.send(notice)
    if isinstance(destination, Webhook) and destination.format == "teams":
        return _("Teams has accepted a test message. Check that it appears in the channel: Teams reports no failures.")
    return _("A test message was sent to {target}.", target=destination.target)

"""Delivery of messages to people, by e-mail or to a webhook. Coordinators and sites both use it."""

import base64
import hmac
import json
import re
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, model_validator

from ..errors import BadRequest, OperatorError, Unavailable
from .chat_formats import chat_message, teams_message
from .host_names import host_name
from .proxies import transport_to

if TYPE_CHECKING:
    from email.message import EmailMessage

TIMEOUT_S = 15.0
# HTTP statuses which say that the message itself is invalid. Other errors end when the server or the settings change.
PERMANENT_ERRORS = (400, 413, 414, 415, 422)
# After a refused password. Accounts are often locked after three to ten wrong ones, within minutes or within a day.
LOGIN_RETRY_S = 12 * 3600.0
SENDER_NAME = "Murmur"  # unless the settings name one

_ADDRESS = r"[\w.+'=-]+@[\w.-]+"
_NAMED_ADDRESS = re.compile(rf"([^<>\x00-\x1f\x7f\x85\u2028\u2029]*)<({_ADDRESS})>")
_AROUND_ADDRESSES = re.compile(r"""[\s,;:/<>()\[\]"，；：、。（）]+""")
Address = Annotated[str, Field(pattern=rf"^{_ADDRESS}$", max_length=254)]


class Notice(NamedTuple):
    """A message for people.

    Attributes:
        id: An identifier that stays the same when the message is repeated.
        facts: Further keys for a webhook's JSON.
        link: The address of a page, which is also a line of the text.
    """

    id: str
    subject: str
    text: str
    facts: dict[str, Any]
    link: str = ""


class Outcome(NamedTuple):
    """What a destination that works did with one message. All fields are empty if everyone got it.

    Attributes:
        rejection: Who will never get it, and why.
        deferred: The recipients who may get it at a later attempt.
        delay: Why they did not get it now.
    """

    rejection: str = ""
    deferred: tuple[str, ...] = ()
    delay: str = ""

    def require_delivered(self) -> None:
        """Raise BadRequest if anyone will never get the message, or else Unavailable if anyone has to wait for it."""
        if self.rejection:
            raise BadRequest(self.rejection)
        if self.deferred:
            raise Unavailable(self.delay)


class LoginRefused(Unavailable):
    """A mail server has refused the password. Don't try it again for `LOGIN_RETRY_S`, or the account may be locked."""


def _check_secret(text: str) -> str:
    try:
        key = base64.b64decode(text.removeprefix("whsec_"), validate=True)
    except ValueError:
        key = b""
    if text and not (text.startswith("whsec_") and len(key) >= 24):
        raise ValueError("whsec_ and the base64 of 24 bytes or more are needed")
    return text


def _check_sender(text: str) -> str:
    if not (re.fullmatch(_ADDRESS, text) or _NAMED_ADDRESS.fullmatch(text)):
        raise ValueError("use an address, or a name and an address, as in Murmur <murmur@example.org>")
    return text


class Webhook(BaseModel):
    """An address that receives messages as POST requests."""

    model_config = ConfigDict(extra="forbid", frozen=True)
    url: str = Field(pattern=r"^https?://", description="Address of the webhook")
    format: Literal["json", "chat", "teams", "text"] = Field(
        default="json",
        description="json: text, level, run and event; chat: only text, for Slack and similar tools; teams: an "
        "Adaptive Card; text: plain",
    )
    secret: Annotated[str, AfterValidator(_check_secret)] = Field(
        default="", repr=False, description="Signs each message according to Standard Webhooks"
    )

    @property
    def target(self) -> str:
        """The host alone, because the path of a chat tool's webhook is a secret."""
        authority = self.url.split("/")[2].partition("?")[0]
        return authority.rpartition("@")[2]  # without user name and password

    def request(self, notice: Notice, now: float) -> dict[str, Any]:
        """Return the arguments of `httpx.post` for a message in this webhook's format, signed if it has a secret.

        Args:
            notice: The message.
            now: The current time, in seconds since 1970.
        """
        content_type = "application/json"
        if self.format == "text":
            content_type = "text/plain; charset=utf-8"
            body = notice.text.encode(errors="replace")
        elif self.format == "chat":
            body = json.dumps(chat_message(notice.text, self.target)).encode()
        elif self.format == "teams":
            body = json.dumps(teams_message(notice.text, notice.link)).encode()
        else:
            body = json.dumps({"text": notice.text, **notice.facts}).encode()

        timestamp = str(int(now))
        headers = {"Content-Type": content_type, "webhook-id": notice.id, "webhook-timestamp": timestamp}
        if self.secret:
            headers["webhook-signature"] = signature(self.secret, notice.id, timestamp, body)
        return {"url": self.url, "content": body, "headers": headers}

    def send(self, notice: Notice) -> None:
        """Post a message, once. Raises BadRequest if the webhook will never accept it, and otherwise Unavailable."""
        self.attempt(notice).require_delivered()

    def attempt(self, notice: Notice, recipients: Sequence[str] = ()) -> Outcome:
        """Post a message, once, and return whether it was rejected. `recipients` only matters for e-mail.

        Raises:
            Unavailable: The webhook can't be reached or answered with another error, so it may accept it later.
        """
        import httpx

        try:
            with httpx.Client(timeout=TIMEOUT_S, transport=transport_to(self.url)) as http:
                response = http.post(**self.request(notice, time.time()))
        except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
            raise Unavailable(f"the webhook cannot be reached: {error}") from None

        if response.is_success:
            return Outcome()
        answer = f"the webhook answered {response.status_code} {response.reason_phrase}"
        if response.status_code in PERMANENT_ERRORS:
            return Outcome(rejection=answer)
        raise Unavailable(answer)


class Email(BaseModel):
    """Recipients, and the SMTP server that delivers to them."""

    model_config = ConfigDict(extra="forbid", frozen=True)
    to: tuple[Address, ...] = Field(min_length=1, description="Recipients")
    sender: Annotated[str, AfterValidator(_check_sender)] = Field(
        max_length=400, description="Address that messages come from, with or without a name: `Name <address>`"
    )
    host: str = Field(min_length=1, description="SMTP server")
    port: int = Field(default=587, ge=1, le=65_535, description="Its port")
    security: Literal["starttls", "tls", "none"] = Field(
        default="starttls", description="Encryption; on port 465, starttls also works with a server that expects tls"
    )
    user: str = Field(default="", description="User name, if the server needs one")
    password: str = Field(default="", repr=False, description="Its password")

    @model_validator(mode="after")
    def _check_password_is_encrypted(self) -> Self:
        if self.user and self.security == "none":
            raise ValueError("the password would be sent unencrypted: use starttls or tls")
        return self

    @property
    def target(self) -> str:
        """The recipients, separated by commas."""
        return ", ".join(self.to)

    def send(self, notice: Notice) -> None:
        """Send a message to all recipients, once. Raises BadRequest or Unavailable unless all of them got it."""
        self.attempt(notice).require_delivered()

    def attempt(self, notice: Notice, recipients: Sequence[str] = ()) -> Outcome:
        """Send a message once, to `recipients` or else to those in the settings, and return who did not get it.

        Raises:
            LoginRefused: The server refused the password.
            Unavailable: The server can't be reached or takes no messages from this sender. No one got the message.
        """
        from . import smtp

        server_name = f"{self.host}:{self.port}"
        refusal_by_recipient: dict[str, str] = {}
        address_by_recipient: dict[str, str] = {}
        for recipient in recipients or self.to:
            try:
                address_by_recipient[recipient] = _encode_address(recipient)
            except OperatorError as error:
                refusal_by_recipient[recipient] = error.detail

        try:
            sender_name, sender = self._split_sender()
            envelope = list(dict.fromkeys(address_by_recipient.values()))
            mail = _make_mail(notice, sender_name, sender, envelope)
            with smtp.connect(_encode_host(self.host), self.port, self.security, TIMEOUT_S) as server:
                if self.user:
                    smtp.log_in(server, self.user, self.password)
                replies = smtp.submit(server, sender, envelope, mail)
        except smtp.PasswordRefused as error:
            raise LoginRefused(f"{server_name} refused the password of {self.user}: {error}") from None
        except (OSError, ValueError, OperatorError) as error:
            raise Unavailable(f"{server_name} did not accept the e-mail: {error}") from None

        deferred: dict[str, str] = {}
        for recipient, address in address_by_recipient.items():
            reply = replies[address]
            if reply.is_permanent:
                refusal_by_recipient[recipient] = str(reply)
            elif not reply.is_success:
                deferred[recipient] = str(reply)
        rejection = ""
        if refusal_by_recipient:
            rejection = f"{server_name} refused the recipients {_list_by_reason(refusal_by_recipient)}"
        return Outcome(
            rejection=rejection,
            deferred=tuple(deferred),
            delay=f"{server_name} deferred the recipients {_list_by_reason(deferred)}" if deferred else "",
        )

    def _split_sender(self) -> tuple[str, str]:
        """Return the sender's name, and its address as it is sent."""
        named = _NAMED_ADDRESS.fullmatch(self.sender)
        name, address = named.groups() if named else ("", self.sender)
        return name.strip(' "') or SENDER_NAME, _encode_address(address)


def addresses_in(text: str) -> tuple[str, ...]:
    """Return the e-mail addresses in a free text, such as "Dr. Lee <lee@example.org>, ext. 4100"."""
    words = (word.strip(".'") for word in _AROUND_ADDRESSES.split(text))
    addresses = (word for word in words if re.fullmatch(rf"{_ADDRESS}\.\w+", word))
    return tuple(dict.fromkeys(addresses))


def signature(secret: str, id: str, timestamp: str, body: bytes) -> str:
    """Return a message's signature according to https://www.standardwebhooks.com."""
    key = base64.b64decode(secret.removeprefix("whsec_"))
    signed_content = f"{id}.{timestamp}.".encode() + body
    mac = hmac.digest(key, signed_content, "sha256")
    return f"v1,{base64.b64encode(mac).decode()}"


def _make_mail(notice: Notice, sender_name: str, sender: str, recipients: Sequence[str]) -> EmailMessage:
    from email.headerregistry import Address as Mailbox
    from email.message import EmailMessage
    from email.utils import formatdate, make_msgid

    sender_user, sender_domain = sender.split("@")
    mail = EmailMessage()
    mail["From"] = Mailbox(sender_name, sender_user, sender_domain)
    mail["To"] = ", ".join(recipients)
    mail["Subject"] = " ".join(notice.subject.split())[:200]  # a header has one line
    mail["Date"] = formatdate()
    mail["Message-ID"] = make_msgid(domain=sender_domain)
    mail["Auto-Submitted"] = "auto-generated"
    encodable_text = notice.text.encode(errors="replace").decode()  # a site's text may have lone surrogates
    mail.set_content(encodable_text, cte="quoted-printable")
    return mail


def _encode_address(address: str) -> str:
    """Return an address with its domain in ASCII. Raises OperatorError if it is not valid."""
    user, domain = address.split("@")
    if "" in domain.split("."):
        raise OperatorError(f"{domain!r} is not a host name")
    return f"{user}@{_encode_host(domain)}"


def _encode_host(name: str) -> str:
    """Return a name in ASCII (IDNA 2008). Python's own encoding would turn straße.example into strasse.example."""
    return name if name.isascii() else host_name(name)


def _list_by_reason(reasons: Mapping[str, str]) -> str:
    """Return recipients with their reasons, as in "a@example.org, b@example.org (550 no such user)"."""
    recipients_by_reason: dict[str, list[str]] = {}
    for recipient, reason in reasons.items():
        recipients_by_reason.setdefault(reason, []).append(recipient)
    return "; ".join(f"{', '.join(names)} ({reason})" for reason, names in recipients_by_reason.items())

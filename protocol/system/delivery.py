"""Delivery of messages to people, by e-mail or to a webhook. Coordinators and sites both use it."""

from __future__ import annotations

import base64
import hmac
import json
import time
from typing import Annotated, Any, Literal, NamedTuple, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, model_validator

from ..errors import BadRequest, Unavailable
from .proxies import proxy_options

TIMEOUT_S = 15.0
# HTTP statuses which say that the message itself is invalid. Other errors end when the server or the settings change.
PERMANENT_ERRORS = (400, 413, 414, 415, 422)
_NO_MENTIONS = str.maketrans({"<": "‹", ">": "›", "@": "@\u200b"})  # prevents mentions by a client's error message
Address = Annotated[str, Field(pattern=r"^[\w.+'=-]+@[\w.-]+$", max_length=254)]


class Notice(NamedTuple):
    """A message for people.

    Attributes:
        id: An identifier that stays the same when the message is repeated.
        facts: Further keys for a webhook's JSON.
    """

    id: str
    subject: str
    text: str
    facts: dict[str, Any]


def _check_secret(text: str) -> str:
    try:
        key = base64.b64decode(text.removeprefix("whsec_"), validate=True)
    except ValueError:
        key = b""
    if text and not (text.startswith("whsec_") and len(key) >= 24):
        raise ValueError("whsec_ and the base64 of 24 bytes or more are needed")
    return text


class Webhook(BaseModel):
    """An address that receives messages as POST requests."""

    model_config = ConfigDict(extra="forbid", frozen=True)
    url: str = Field(pattern=r"^https?://", description="Address of the webhook")
    format: Literal["json", "chat", "text"] = Field(
        default="json",
        description="json: text, level, run and event; chat: only text, for tools that reject other keys; text: plain",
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
        if self.format == "text":
            content_type = "text/plain; charset=utf-8"
            body = notice.text.encode()
        elif self.format == "chat":
            content_type = "application/json"
            body = json.dumps({"text": notice.text.translate(_NO_MENTIONS)}).encode()
        else:
            content_type = "application/json"
            body = json.dumps({"text": notice.text, **notice.facts}).encode()

        timestamp = str(int(now))
        headers = {"Content-Type": content_type, "webhook-id": notice.id, "webhook-timestamp": timestamp}
        if self.secret:
            headers["webhook-signature"] = signature(self.secret, notice.id, timestamp, body)
        return {"url": self.url, "content": body, "headers": headers}

    def send(self, notice: Notice) -> None:
        """Post a message to the webhook, once.

        Raises:
            BadRequest: The webhook will never accept this message.
            Unavailable: It can't be reached or answered with another error, so it may accept the message later.
        """
        import httpx

        try:
            with httpx.Client(timeout=TIMEOUT_S, **proxy_options(self.url)) as http:
                response = http.post(**self.request(notice, time.time()))
        except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
            raise Unavailable(f"the webhook cannot be reached: {error}") from None

        if not response.is_success:
            error_class = BadRequest if response.status_code in PERMANENT_ERRORS else Unavailable
            raise error_class(f"the webhook answered {response.status_code} {response.reason_phrase}")


class Email(BaseModel):
    """Recipients, and the SMTP server that delivers to them."""

    model_config = ConfigDict(extra="forbid", frozen=True)
    to: tuple[Address, ...] = Field(min_length=1, description="Recipients")
    sender: Address = Field(description="Address that messages come from")
    host: str = Field(min_length=1, description="SMTP server")
    port: int = Field(default=587, ge=1, le=65_535, description="Its port")
    security: Literal["starttls", "tls", "none"] = Field(default="starttls", description="tls is usual on port 465")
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
        """Send a message to all recipients through the SMTP server.

        Raises:
            Unavailable: The connection failed, or the server refused the whole message. It can be repeated.
            BadRequest: Only some recipients got it. Don't repeat it then.
        """
        import smtplib
        import ssl
        from email.message import EmailMessage
        from email.utils import formatdate, make_msgid

        mail = EmailMessage()
        tls = ssl.create_default_context()  # smtplib's own default verifies no certificate
        mail["From"] = self.sender
        mail["To"] = self.target
        mail["Subject"] = " ".join(notice.subject.split())[:200]  # a header has one line
        mail["Date"] = formatdate()
        mail["Message-ID"] = make_msgid(domain=self.sender.partition("@")[2])
        mail["Auto-Submitted"] = "auto-generated"
        mail.set_content(notice.text, cte="quoted-printable")

        try:
            if self.security == "tls":
                connection = smtplib.SMTP_SSL(self.host, self.port, timeout=TIMEOUT_S, context=tls)
            else:
                connection = smtplib.SMTP(self.host, self.port, timeout=TIMEOUT_S)
            with connection as server:
                if self.security == "starttls":
                    server.starttls(context=tls)
                if self.user:
                    server.login(self.user, self.password)
                refused = server.send_message(mail)
        except (OSError, ValueError) as error:
            raise Unavailable(f"{self.host}:{self.port} did not accept the e-mail: {error}") from None

        if refused:
            raise BadRequest(f"{self.host}:{self.port} refused the recipients {', '.join(refused)}")


def signature(secret: str, id: str, timestamp: str, body: bytes) -> str:
    """Return a message's signature according to https://www.standardwebhooks.com."""
    key = base64.b64decode(secret.removeprefix("whsec_"))
    signed_content = f"{id}.{timestamp}.".encode() + body
    mac = hmac.digest(key, signed_content, "sha256")
    return f"v1,{base64.b64encode(mac).decode()}"

"""Sends a message to people, by e-mail or to a webhook. Coordinators and sites both use it."""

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
NEVER = (400, 413, 414, 415, 422)  # the message itself is invalid; other errors end when the server or settings change
_NO_MENTIONS = str.maketrans({"<": "‹", ">": "›", "@": "@\u200b"})  # prevents mentions by a client's error message
Address = Annotated[str, Field(pattern=r"^[\w.+'=-]+@[\w.-]+$", max_length=254)]


class Notice(NamedTuple):
    """A message. id: stays the same when it is repeated. facts: more keys for a webhook's JSON."""

    id: str
    subject: str
    text: str
    facts: dict[str, Any]


def _is_secret(text: str) -> str:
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
    secret: Annotated[str, AfterValidator(_is_secret)] = Field(
        default="", repr=False, description="Signs each message according to Standard Webhooks"
    )

    @property
    def target(self) -> str:
        """The host alone, because the path of a chat tool's webhook is a secret."""
        return self.url.split("/")[2].partition("?")[0].rpartition("@")[2]

    def request(self, notice: Notice, now: float) -> dict[str, Any]:
        """The arguments of `httpx.post` for a message."""
        chat = {"text": notice.text.translate(_NO_MENTIONS)}
        values = chat if self.format == "chat" else {"text": notice.text, **notice.facts}
        body = (notice.text if self.format == "text" else json.dumps(values)).encode()
        kind = "text/plain; charset=utf-8" if self.format == "text" else "application/json"
        headers = {"Content-Type": kind, "webhook-id": notice.id, "webhook-timestamp": str(int(now))}
        if self.secret:
            headers["webhook-signature"] = signature(self.secret, notice.id, headers["webhook-timestamp"], body)
        return {"url": self.url, "content": body, "headers": headers}

    def send(self, notice: Notice) -> None:
        """Raises BadRequest if the webhook will never accept this message, and Unavailable if it may later."""
        import httpx

        try:
            with httpx.Client(timeout=TIMEOUT_S, **proxy_options(self.url)) as http:
                response = http.post(**self.request(notice, time.time()))
        except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
            raise Unavailable(f"the webhook cannot be reached: {error}") from None
        if not response.is_success:
            kind = BadRequest if response.status_code in NEVER else Unavailable
            raise kind(f"the webhook answered {response.status_code} {response.reason_phrase}")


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
    def _protects_password(self) -> Self:
        if self.user and self.security == "none":
            raise ValueError("the password would be sent unencrypted: use starttls or tls")
        return self

    @property
    def target(self) -> str:
        return ", ".join(self.to)

    def send(self, notice: Notice) -> None:
        """Raises Unavailable if no one got the message, and BadRequest if only some did: don't repeat it then."""
        import smtplib
        import ssl
        from email.message import EmailMessage
        from email.utils import formatdate, make_msgid

        mail, tls = EmailMessage(), ssl.create_default_context()  # smtplib's own default verifies no certificate
        mail["From"], mail["To"], mail["Subject"] = self.sender, self.target, " ".join(notice.subject.split())[:200]
        mail["Date"], mail["Message-ID"] = formatdate(), make_msgid(domain=self.sender.partition("@")[2])
        mail["Auto-Submitted"] = "auto-generated"
        mail.set_content(notice.text, cte="quoted-printable")
        try:
            with (
                smtplib.SMTP_SSL(self.host, self.port, timeout=TIMEOUT_S, context=tls)
                if self.security == "tls"
                else smtplib.SMTP(self.host, self.port, timeout=TIMEOUT_S)
            ) as server:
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
    """A message's signature according to https://www.standardwebhooks.com."""
    key = base64.b64decode(secret.removeprefix("whsec_"))
    return f"v1,{base64.b64encode(hmac.digest(key, f'{id}.{timestamp}.'.encode() + body, 'sha256')).decode()}"

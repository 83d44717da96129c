"""The dialogue with an SMTP server: encryption, one login, and a reply for each recipient.

`smtplib`'s own `login` tries a wrong password with every mechanism, which can lock the account, and can't send one
beyond ASCII. Its `sendmail` loses the recipients' replies if the server then refuses the message.
"""

import base64
import hmac
import smtplib
import ssl
from collections.abc import Generator, Sequence
from contextlib import closing, contextmanager, suppress
from email import policy
from email.message import EmailMessage
from typing import NamedTuple

TLS_PORT = 465  # servers on it expect TLS from the first byte (RFC 8314)
MECHANISMS = ("PLAIN", "LOGIN", "CRAM-MD5")  # in the order of preference; the connection is encrypted
MAX_REPLY_CHARACTERS = 300  # of a server's reply, in an error message

# Reply codes of RFC 5321 and RFC 4954.
CHALLENGE = 334
UNKNOWN_MECHANISM = 504
LOGIN_REQUIRED = 530
TOO_MANY_RECIPIENTS = 552  # as the reply to a recipient, it counts as temporary (RFC 5321, 4.5.3.1.10)


class Reply(NamedTuple):
    """A server's reply to a command."""

    code: int
    text: bytes

    @property
    def is_success(self) -> bool:
        return 200 <= self.code < 300

    @property
    def is_permanent(self) -> bool:
        """Whether it is an error that repeating the command won't change."""
        return self.code >= 500

    def __str__(self) -> str:
        words = self.text.decode(errors="replace").replace("\0", " ").split()
        return f"{self.code} {' '.join(words)}"[:MAX_REPLY_CHARACTERS]


class PasswordRefused(smtplib.SMTPException):
    """The server has refused the user name and password, and will do so again."""


@contextmanager
def connect(host: str, port: int, security: str, timeout_s: float) -> Generator[smtplib.SMTP]:
    """Yield a connection to a server that has greeted, encrypted unless `security` is "none". Raises OSError."""
    tls = ssl.create_default_context()  # smtplib's own default verifies no certificate
    with closing(_open(host, port, security, timeout_s, tls)) as server:
        if security != "none" and not isinstance(server, smtplib.SMTP_SSL):
            server.starttls(context=tls)
        server.ehlo_or_helo_if_needed()
        yield server
        with suppress(OSError):  # the message must not be repeated because of this
            server.quit()


def log_in(server: smtplib.SMTP, user: str, password: str) -> None:
    """Log in, with a single try of the password. User name and password are sent as UTF-8 (RFC 4616).

    Raises:
        PasswordRefused: They are wrong, or the account may not use them.
        OSError: Any other error, which may be temporary.
    """
    offered = server.esmtp_features.get("auth", "").upper().split()
    for mechanism in (name for name in MECHANISMS if name in offered):
        reply = _authenticate(server, mechanism, user.encode(), password.encode())
        if reply.is_success:
            return
        if reply.code == UNKNOWN_MECHANISM:  # the password was not checked
            continue
        error_class = PasswordRefused if reply.is_permanent else smtplib.SMTPException
        raise error_class(str(reply))

    if any("OAUTH" in name for name in offered):
        raise smtplib.SMTPException("it requires OAuth, which Murmur lacks: use a mail relay that needs none")
    raise smtplib.SMTPException("it offers no login with a password: leave the user name out")


def submit(server: smtplib.SMTP, sender: str, recipients: Sequence[str], mail: EmailMessage) -> dict[str, Reply]:
    """Send a message, and return the server's last reply for each recipient.

    Raises:
        OSError: The connection failed, or the server takes no messages from this sender at present.
    """
    supports_utf8 = server.has_extn("smtputf8")
    if not (supports_utf8 or sender.isascii()):
        raise smtplib.SMTPException("it only supports ASCII before the @ of the sender")
    use_utf8 = supports_utf8 and not "".join((sender, *recipients)).isascii()
    content = mail.as_bytes(policy=policy.SMTPUTF8 if use_utf8 else policy.SMTP)

    reply = Reply(*server.mail(sender, ["SMTPUTF8", "BODY=8BITMIME"] if use_utf8 else []))
    if not reply.is_success:
        raise smtplib.SMTPException(f"it refused the sender {sender}: {reply}")

    replies = {recipient: _add_recipient(server, recipient, use_utf8) for recipient in recipients}
    accepted = [recipient for recipient, reply in replies.items() if reply.is_success]
    if accepted:
        try:
            reply = Reply(*server.data(content))
        except smtplib.SMTPDataError as error:  # refused before the content was sent
            text = error.smtp_error
            reply = Reply(error.smtp_code, text if isinstance(text, bytes) else text.encode())
        replies |= dict.fromkeys(accepted, reply)
    return replies


def _open(host: str, port: int, security: str, timeout_s: float, tls: ssl.SSLContext) -> smtplib.SMTP:
    """Connect and read the greeting. On `TLS_PORT`, the default STARTTLS is only used if the server speaks no TLS."""
    if security == "tls" or (security == "starttls" and port == TLS_PORT):
        try:
            return smtplib.SMTP_SSL(host, port, timeout=timeout_s, context=tls)
        except ssl.SSLError as error:
            if error.reason != "WRONG_VERSION_NUMBER":  # that is OpenSSL's name for a greeting in plain text
                raise
            if security == "tls":
                raise smtplib.SMTPException("it speaks no TLS on this port: choose starttls") from None

    try:
        return smtplib.SMTP(host, port, timeout=timeout_s)
    except smtplib.SMTPServerDisconnected:
        raise smtplib.SMTPException("it sent no greeting. If it expects TLS on this port, choose tls") from None


def _authenticate(server: smtplib.SMTP, mechanism: str, user: bytes, password: bytes) -> Reply:
    """Answer the challenges of one mechanism, and return the server's last reply."""

    def answer(value: bytes) -> Reply:
        return Reply(*server.docmd(base64.b64encode(value).decode()))

    reply = Reply(*server.docmd("AUTH", mechanism))
    if reply.code != CHALLENGE:
        return reply
    if mechanism == "PLAIN":
        return answer(b"\0" + user + b"\0" + password)
    if mechanism == "CRAM-MD5":
        digest = hmac.digest(password, base64.b64decode(reply.text), "md5")
        return answer(user + b" " + digest.hex().encode())
    reply = answer(user)
    return answer(password) if reply.code == CHALLENGE else reply


def _add_recipient(server: smtplib.SMTP, recipient: str, use_utf8: bool) -> Reply:
    if not (use_utf8 or recipient.isascii()):
        return Reply(553, b"the server only supports ASCII before the @")

    reply = Reply(*server.rcpt(recipient))
    if reply.code == LOGIN_REQUIRED:  # this is about the settings, not about the recipient
        raise smtplib.SMTPException(str(reply))
    return reply._replace(code=452) if reply.code == TOO_MANY_RECIPIENTS else reply

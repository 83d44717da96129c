"""An SMTP server and a webhook on free ports of this machine, which keep what they receive."""

import asyncio
import json
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from email import message_from_bytes, policy
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from aiosmtpd.smtp import SMTP


class Mailbox:
    """Refuses the recipient gone@example.org, and everything while `down`. `replies` has other errors, by recipient
    or by a word of the subject.
    """

    def __init__(self) -> None:
        self.mails: list[Any] = []
        self.port, self.down = 0, False
        self.replies: dict[str, str] = {}

    @property
    def settings(self) -> dict[str, Any]:
        return {"sender": "murmur@example.org", "host": "127.0.0.1", "port": self.port, "security": "none"}

    async def handle_RCPT(self, server: Any, session: Any, envelope: Any, address: str, options: Any) -> str:
        if self.down or address == "gone@example.org":
            return "450 try later" if self.down else "550 no such user"
        if address in self.replies:
            return self.replies[address]
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:
        mail = message_from_bytes(envelope.content.replace(b"\r\n", b"\n"), policy=policy.default)
        for word in self.replies.keys() & mail["Subject"].split():
            return self.replies[word]
        mail["Delivered-To"] = ", ".join(envelope.rcpt_tos)
        self.mails.append(mail)
        return "250 OK"


def tls_context(folder: Path) -> ssl.SSLContext:
    """A server's context with a new certificate for 127.0.0.1, which is written to certificate.pem."""
    key, certificate = folder / "key.pem", folder / "certificate.pem"
    request = "req -x509 -newkey ed25519 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run(["openssl", *request.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)
    return context


@contextmanager
def smtp_server(ssl: Any = None, **options: Any) -> Iterator[Mailbox]:
    box, loop = Mailbox(), asyncio.new_event_loop()
    serve = loop.create_server(lambda: SMTP(box, hostname="test", loop=loop, **options), "127.0.0.1", 0, ssl=ssl)
    server = loop.run_until_complete(serve)
    box.port = server.sockets[0].getsockname()[1]
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()

    async def close() -> None:
        server.close()
        sessions = asyncio.all_tasks() - {asyncio.current_task()}
        for session in sessions:
            session.cancel()
        await asyncio.gather(*sessions, return_exceptions=True)

    try:
        yield box
    finally:
        asyncio.run_coroutine_threadsafe(close(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@contextmanager
def webhook_server() -> Iterator[tuple[str, list[Any]]]:
    """Yields its address and the JSON that it has received. The path /404 is not found."""
    received: list[Any] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(404 if self.path == "/404" else 204)
            self.end_headers()

        def log_message(self, format: str, *args: Any) -> None: ...

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", received
        finally:
            server.shutdown()

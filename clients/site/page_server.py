"""Serves the site's own page on 127.0.0.1 for users who can read the client's folder.

`murmur client site` creates a link for a single sign-in, with a key from that folder that changes at each start. The
web server is imported when the first browser connects.
"""

import json
import logging
import secrets
import select
import socket
import threading
from pathlib import Path
from typing import TYPE_CHECKING

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.commands import command_line
from murmur.protocol.system.files import whole_file

from ..agent.agent_state import AgentState
from .page_links import signed_link

if TYPE_CHECKING:
    import uvicorn

log = logging.getLogger(__name__)

FILE = "site.json"
HOST = "127.0.0.1"


class SitePage:
    """The page of one agent; call `start`, and finally `close`."""

    def __init__(self, site: AgentState, port: int) -> None:
        """Start listening on `port`, or on any free one if it is 0. Nothing is served before `start`.

        Raises:
            OperatorError: The port can't be used.
        """
        self._site = site
        self._key = secrets.token_hex(32)
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            self._socket.bind((site.settings.site.host, port))
        except OSError as error:
            self._socket.close()
            raise OperatorError(
                f"this site's page cannot listen on port {port}: {error.strerror}. Set [site] port to another one, "
                f"to 0 for any, or to \"off\". Find the process that uses it with `ss -ltnp 'sport = :{port}'`"
            ) from None
        self._socket.listen(64)

        self.port: int = self._socket.getsockname()[1]
        self.url = f"http://{HOST}:{self.port}"
        self._path = site.settings.directory / FILE
        self._closing = threading.Event()
        self._server: uvicorn.Server | None = None
        self._thread = threading.Thread(target=self._serve, name="site page", daemon=True)

    def start(self) -> None:
        """Write the page's address and key for `murmur client site`, and serve the page in a thread."""
        with whole_file(self._path, mode=0o600) as file:
            file.write(json.dumps({"url": self.url, "key": self._key}).encode())
        self._thread.start()

    def link(self) -> str:
        """Return a link that signs in one browser once, within ten minutes."""
        return signed_link(self.url, self._key)

    def close(self) -> None:
        self._closing.set()
        if self._server is not None:
            self._server.should_exit = True
        if self._thread.is_alive():
            self._thread.join(3.0)
        self._socket.close()
        self._path.unlink(missing_ok=True)

    def _serve(self) -> None:
        """Serve the page until `close` is called. The web server is only imported once a browser connects."""
        if not self._wait_for_browser():
            return
        import uvicorn

        from murmur.web.request_limits import LimitedConnection

        from .page_routes import site_app

        app = site_app(self._site, port=self.port, key=self._key, closing=self._closing.is_set)
        config = uvicorn.Config(
            app,
            http=LimitedConnection,
            ws="none",
            lifespan="off",
            log_config=None,
            log_level="warning",
            access_log=False,
            server_header=False,
            timeout_graceful_shutdown=1,
        )
        self._server = uvicorn.Server(config)
        if not self._closing.is_set():
            self._server.run(sockets=[self._socket])

    def _wait_for_browser(self) -> bool:
        """Return True when the first connection arrives, or False if the page is closed before."""
        while not self._closing.is_set():
            readable, _, _ = select.select([self._socket], [], [], 0.25)
            if readable:
                return True
        return False


def new_link(directory: Path) -> str:
    """Return a link to the page of the agent that uses this folder. Raise OperatorError if none is running."""
    try:
        page = json.loads((directory / FILE).read_text())
        return signed_link(str(page["url"]), str(page["key"]))
    except FileNotFoundError:
        start_command = command_line("murmur", "client", "join", dir=directory)
        raise OperatorError(
            f"no page is served from {directory}: start the agent ({start_command}), and check that [site] port in its "
            'client.toml is not "off"'
        ) from None
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise OperatorError(f"cannot read {directory / FILE}: {error}; restart the agent") from None

"""Runs a coordinator: TLS, the first account, the address for invitations, and a graceful shutdown."""

from __future__ import annotations

import datetime as dt
import gc
import json
import logging
import resource
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import FrameType

import uvicorn

from murmur.protocol.errors import OperatorError
from murmur.protocol.joining import SYSTEM
from murmur.protocol.system.files import whole_file
from murmur.protocol.system.folders import require_shared_memory
from murmur.protocol.system.host_names import valid

from . import tls
from .api.http import Parts
from .app import Studies, create_app
from .backup import record_settings
from .certificates import Keeper
from .data_folder import alone
from .settings import Settings
from .store.access.credentials import MACHINE_TOKEN
from .upgrade import back_up_before_migration

log = logging.getLogger(__name__)

ADMIN = "admin"  # the account created if there is no admin
FILES = 1_024
TOKEN_S = 10 * 365 * 86_400.0
EVERYWHERE = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # listens on every address -> its loopback address
GRACE_S = 5  # long polls return immediately at shutdown; this limits uploads


@dataclass(frozen=True, kw_only=True, slots=True)
class Address:
    """The address of a running coordinator. `login` has a link for 15 minutes, unless a second factor is required."""

    url: str
    login: str
    token_file: str


def serve(settings: Settings, *, started: Callable[[Address], None], studies: Studies | None = None) -> None:
    """Serve until SIGTERM or SIGINT; `started` is called with the address once the port is open.

    Writes `operator.json` (mode 0600) to the data folder, with the address and API token for the CLI on this machine.
    Raises OperatorError if the port is in use or the settings are unsafe.
    """
    settings = settings.checked()
    require_shared_memory("which the aggregation worker needs")
    with alone(settings.data):
        _serve(settings, started, studies)


def _serve(settings: Settings, started: Callable[[Address], None], studies: Studies | None) -> None:
    _allow_files()
    bound = _bind(settings)
    port = bound.getsockname()[1]
    hosts = _hosts(settings)
    name = hosts[0]
    folder = settings.data / "tls"
    certificates = None
    renew = partial(tls.ensure, folder, hosts)
    if not settings.insecure_http and settings.tls_cert is None:
        certificates = renew(now=dt.datetime.now(dt.UTC))
    chain, key = (certificates.chain, certificates.key) if certificates else (settings.tls_cert, settings.tls_key)
    back_up_before_migration(settings)
    app = create_app(settings, ca_pem=certificates.ca.read_text() if certificates else None, studies=studies)
    record_settings(settings)
    parts: Parts = app.state.parts
    if names := parts.store.second_factors.unreadable():
        remedy = "restore tls/ or secret_key, or use `murmur coordinator sign-in --reset NAME`"
        log.warning(f"second factors were stored with another key: {remedy}", extra={"accounts": ", ".join(names)})
    public = settings.public
    system = SYSTEM if settings.https else None
    trusted = certificates.fingerprint if certificates and settings.pins_ca else system
    parts.service.address = (name, public.port if public else port, trusted)
    if public and settings.pins_ca:
        log.info("agents will trust only this coordinator's CA: if the proxy has its own, set proxy_certificate")
    config = uvicorn.Config(
        app,
        log_config=None,
        access_log=False,
        timeout_keep_alive=75,  # longer than agents pause between polls, to avoid new TLS handshakes
        timeout_graceful_shutdown=GRACE_S,
        ssl_certfile=chain,
        ssl_keyfile=key,
        server_header=False,
        proxy_headers=False,  # the app reads them, from trusted proxies only
    )
    if chain and key:
        keeper = Keeper(chain, key, renew=(lambda now: renew(now=now)) if certificates else None)
        keeper.look(dt.datetime.now(dt.UTC))
        config.load()
        assert config.ssl is not None
        keeper.start(config.ssl)
        parts.service.watched = lambda: keeper.warning(dt.datetime.now(dt.UTC))
    scheme = "http" if settings.insecure_http else "https"
    url = f"{scheme}://{_netloc(name, port)}"
    local = f"{scheme}://{_netloc(_local(settings.host), port)}"
    url = str(public) if public else url
    ca = str(certificates.ca.absolute()) if certificates else ""
    server = _Server(config, parts, lambda: started(_introduce(parts, settings, url, ca, local)))
    gc.collect()
    gc.freeze()  # existing objects are permanent; scanning them, and thousands of waiting requests, would cost time
    gc.set_threshold(50_000, 20, 100)
    server.run(sockets=[bound])


def _allow_files() -> None:
    """Raise the limit of open files to the maximum; each waiting client needs a connection."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    if hard < FILES:
        log.warning("too few connections allowed: raise the limit of open files", extra={"limit": hard})


def _hosts(settings: Settings) -> tuple[str, ...]:
    """This machine's names for its certificate; invitations contain the first one."""
    public = settings.public_hosts
    if not public and settings.host in EVERYWHERE:
        public = valid([socket.gethostname()])
        log.warning("no --public-host: invitations have this machine's name", extra={"host": ", ".join(public)})
    return valid((*public, settings.host, "localhost", "127.0.0.1", socket.gethostname()))


def _local(host: str) -> str:
    """The address for reaching a server that listens on `host` from this machine, independent of DNS."""
    return EVERYWHERE.get(host, host)


def _introduce(parts: Parts, settings: Settings, url: str, ca: str, local: str = "") -> Address:
    if not parts.store.accounts.has_admin():
        parts.people.add(ADMIN, "admin")
    path = settings.data / "operator.json"
    token = parts.people.api_token(None, lifetime_s=TOKEN_S, label=MACHINE_TOKEN).token
    with suppress(FileNotFoundError, json.JSONDecodeError):  # earlier releases could leave it empty after a crash
        parts.people.replace(json.loads(path.read_text()).get("token", ""), token)
    with whole_file(path, mode=0o600) as file:  # commands may read it at any moment
        file.write(json.dumps({"url": url, "token": token, "ca": ca, "local": local}).encode())
    link = "" if parts.service.sign_in_policy().second_factor else f"?link={parts.people.link(None)}"
    return Address(url=url, login=f"{url}/login{link}", token_file=str(path))


def _bind(settings: Settings) -> socket.socket:
    family = socket.AF_INET6 if ":" in settings.host else socket.AF_INET
    bound = socket.socket(family)
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    # accepted connections inherit it; on a lossy network it is forty times as fast as CUBIC
    with suppress(OSError, AttributeError):
        bound.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
    try:
        bound.bind((settings.host, settings.port))
    except OSError as error:
        bound.close()
        where = f"{settings.host}:{settings.port}"
        raise OperatorError(
            f"cannot listen on {where}: {error.strerror}; choose another --port, or find the process that uses it "
            f"with `ss -ltnp 'sport = :{settings.port}'`"
        ) from None
    return bound


def _netloc(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class _Server(uvicorn.Server):
    def __init__(self, config: uvicorn.Config, parts: Parts, started: Callable[[], None]) -> None:
        super().__init__(config)
        self._parts = parts
        self._started = started

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        if self.started:
            self._started()

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        """End gracefully at the first signal, with exit code 0, and immediately at the second."""
        self._parts.hub.stop()  # uvicorn waits for open requests, and long polls would take too long
        self.should_exit, self.force_exit = True, self.should_exit

"""Runs a coordinator: TLS, the first account, the address for invitations, and a graceful shutdown."""

import datetime as dt
import gc
import json
import logging
import resource
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from types import FrameType

import uvicorn

from murmur.protocol.errors import Conflict, OperatorError
from murmur.protocol.joining import SYSTEM, is_loopback
from murmur.protocol.system.files import whole_file
from murmur.protocol.system.folders import require_shared_memory
from murmur.protocol.system.forks import freeze_objects
from murmur.protocol.system.host_names import valid_host_names
from murmur.web.request_limits import LimitedConnection

from . import tls
from .admin_commands import admin_command
from .api.http import Parts
from .app import Studies, create_app
from .backup import record_settings
from .certificates import CertificateKeeper
from .data_folder import OPERATOR_FILE, lock_data_folder
from .pairing import check_pair
from .settings import Settings
from .store.access.credentials import MACHINE_TOKEN
from .upgrade import back_up_before_migration

log = logging.getLogger(__name__)

ADMIN = "admin"  # the account created if there is no admin
MIN_OPEN_FILES = 1_024  # a lower limit gets a warning
OPERATOR_TOKEN_S = 10 * 365 * 86_400.0  # lifetime of the token in operator.json; each start replaces it
LOOPBACK_OF_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # for the hosts that mean "listen on every address"
GRACE_S = 5  # long polls return immediately at shutdown; this limits uploads


@dataclass(frozen=True, kw_only=True, slots=True)
class Address:
    """The address of a running coordinator.

    Attributes:
        url: Where people and agents reach it.
        login: The sign-in page, with a link that is valid for 15 minutes unless a second factor is required.
        token_file: The path of `operator.json`.
        own_certificates: The certificates if browsers see one from the coordinator's own CA, and therefore warn.
    """

    url: str
    login: str
    token_file: str
    own_certificates: tls.Certificates | None = None


def serve(settings: Settings, *, started: Callable[[Address], None], studies: Studies | None = None) -> None:
    """Serve until SIGTERM or SIGINT.

    Writes `operator.json` (mode 0600) to the data folder, with the address and API token for the CLI on this machine.

    Args:
        settings: The coordinator's settings.
        started: Is called with the address once the port is open.
        studies: Creates the object that works on studies for pages and routes.

    Raises:
        OperatorError: The port or the data folder is in use, the settings are unsafe, or the database and the model
            store don't belong together.
    """
    settings = settings.checked()
    require_shared_memory("which the aggregation worker needs")
    with lock_data_folder(settings.data):
        check_pair(settings)  # before a CA is created or the database is copied
        _serve(settings, started, studies)


def _serve(settings: Settings, started: Callable[[Address], None], studies: Studies | None) -> None:
    """Open the port, prepare TLS, create the app and run its server. The caller has locked the data folder."""
    _raise_open_file_limit()
    listener = _bind(settings)
    port = listener.getsockname()[1]  # the system chooses it if the setting is 0
    hosts = _certificate_hosts(settings)
    invitation_host = hosts[0]

    # Unless the operator provides a certificate or turns TLS off, the coordinator's own CA issues one.
    ensure_certificates = partial(tls.ensure, settings.data / "tls", hosts)
    certificates = None
    chain = settings.tls_cert
    key = settings.tls_key
    if not settings.insecure_http and settings.tls_cert is None:
        certificates = ensure_certificates(now=dt.datetime.now(dt.UTC))
        chain = certificates.chain
        key = certificates.key

    back_up_before_migration(settings)
    ca_pem = certificates.ca.read_text() if certificates else None
    app = create_app(settings, ca_pem=ca_pem, studies=studies)
    record_settings(settings)  # in the data folder, for backups
    parts: Parts = app.state.parts
    _warn_of_unreadable_second_factors(parts)

    # Invitations tell agents where to connect, and whom to trust.
    public_url = settings.public
    invitation_port = public_url.port if public_url else port
    parts.service.address = (invitation_host, invitation_port, _trust_anchor(settings, certificates))
    if public_url and settings.pins_ca:
        log.info("agents will trust only this coordinator's CA: if the proxy has its own, set proxy_certificate")

    config = uvicorn.Config(
        app,
        http=LimitedConnection,
        ws="none",
        log_config=None,
        access_log=False,
        timeout_keep_alive=75,  # longer than agents pause between polls, to avoid new TLS handshakes
        timeout_graceful_shutdown=GRACE_S,
        ssl_certfile=chain,
        ssl_keyfile=key,
        server_header=False,
        proxy_headers=False,  # the app reads them, from trusted proxies only
    )
    if chain and key:  # renew and reload the certificate without a restart
        keeper = CertificateKeeper(
            chain, key, renew=(lambda now: ensure_certificates(now=now)) if certificates else None
        )
        keeper.refresh(dt.datetime.now(dt.UTC))
        config.load()
        assert config.ssl is not None
        keeper.start(config.ssl)
        parts.service.certificate_warning = lambda: keeper.warning(dt.datetime.now(dt.UTC))

    parts.service.invitation_obstacle = partial(_invitation_obstacle, settings)
    if settings.expects_other_machines and settings.https and is_loopback(settings.listen_host):
        log.warning("listening only on this machine: remove --host, unless a tunnel brings the sites here")

    scheme = "http" if settings.insecure_http else "https"
    url = str(public_url) if public_url else f"{scheme}://{_netloc(invitation_host, port)}"
    local_url = f"{scheme}://{_netloc(_local_host(settings.listen_host), port)}"
    ca_file = str(certificates.ca.absolute()) if certificates else ""

    def announce() -> None:
        address = _grant_operator_access(parts, settings, url, ca_file, local_url)
        started(replace(address, own_certificates=certificates if settings.pins_ca else None))

    server = _Server(config, parts, announce)

    gc.collect()
    freeze_objects()  # they are permanent; scanning them, and thousands of waiting requests, would cost time
    gc.set_threshold(50_000, 20, 100)
    server.run(sockets=[listener])


def _invitation_obstacle(settings: Settings) -> str:
    """Return why no site could use an invitation, or ""."""
    if settings.insecure_http and settings.expects_other_machines:
        return "other machines need TLS: restart the coordinator without --insecure-http"
    if settings.tls_cert and settings.expects_other_machines:
        host = settings.public_hosts[0]
        if not tls.covers(settings.tls_cert, host):
            return f"the certificate {settings.tls_cert} is not for {host}: change --public-host, or the certificate"
    return ""


def _warn_of_unreadable_second_factors(parts: Parts) -> None:
    if names := parts.store.second_factors.unreadable():
        reset_command = admin_command(parts.settings, "sign-in", "--reset", "NAME")
        remedy = f"restore tls/ or secret_key, or use `{reset_command}`"
        log.warning(f"second factors were stored with another key: {remedy}", extra={"accounts": ", ".join(names)})


def _trust_anchor(settings: Settings, certificates: tls.Certificates | None) -> str | None:
    """Return what agents must trust: the fingerprint of Murmur's CA, or their system's CAs; None for plain HTTP."""
    if certificates and settings.pins_ca:
        return certificates.fingerprint
    return SYSTEM if settings.https else None


def _raise_open_file_limit() -> None:
    """Raise the limit of open files to the maximum; each waiting client needs a connection."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    if hard < MIN_OPEN_FILES:
        log.warning("too few connections allowed: raise the limit of open files", extra={"limit": hard})


def _certificate_hosts(settings: Settings) -> tuple[str, ...]:
    """Return this machine's names for its certificate. Invitations contain the first one."""
    public_hosts = settings.public_hosts
    if not public_hosts and settings.host in LOOPBACK_OF_WILDCARD:
        public_hosts = valid_host_names([socket.gethostname()])
        log.warning("no --public-host: invitations have this machine's name", extra={"host": ", ".join(public_hosts)})
    return valid_host_names((*public_hosts, settings.host, "localhost", "127.0.0.1", socket.gethostname()))


def _local_host(host: str) -> str:
    """Return the address for reaching a server that listens on `host` from this machine, independent of DNS."""
    return LOOPBACK_OF_WILDCARD.get(host, host)


def _grant_operator_access(parts: Parts, settings: Settings, url: str, ca_file: str, local_url: str = "") -> Address:
    """Give the operator access to a coordinator that has just started, and return its address.

    Creates an admin's account if there is none. Writes `operator.json`, from which commands on this machine read the
    two URLs, the CA's file (empty without a CA) and a new API token. That token replaces the previous start's.
    """
    if not parts.store.accounts.has_admin():
        with suppress(Conflict):  # another coordinator of this database was faster
            parts.people.add(ADMIN, "admin")  # its name and its role; it has no password

    path = settings.data / OPERATOR_FILE
    token = parts.people.api_token(None, lifetime_s=OPERATOR_TOKEN_S, label=MACHINE_TOKEN).token  # None: the operator
    with suppress(FileNotFoundError, json.JSONDecodeError):  # earlier releases could leave it empty after a crash
        previous_token = json.loads(path.read_text()).get("token", "")
        # This ends the previous token. The tokens that it created now belong to the new one.
        parts.people.replace(previous_token, token)
    with whole_file(path, mode=0o600) as file:  # commands may read it at any moment
        file.write(json.dumps({"url": url, "token": token, "ca": ca_file, "local": local_url}).encode())

    login_url = f"{url}/login"
    if not parts.service.sign_in_policy().second_factor:
        login_url += f"?link={parts.people.link(None)}"  # a one-time sign-in link for the operator
    return Address(url=url, login=login_url, token_file=str(path))


def _bind(settings: Settings) -> socket.socket:
    """Return a TCP socket bound to the host and port of the settings; raise OperatorError if that is impossible."""
    family = socket.AF_INET6 if ":" in settings.listen_host else socket.AF_INET
    listener = socket.socket(family)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)

    # Accepted connections inherit the congestion control. On a lossy network, BBR is forty times as fast as CUBIC.
    with suppress(OSError, AttributeError):
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")

    try:
        listener.bind((settings.listen_host, settings.port))
    except OSError as error:
        listener.close()
        address = f"{settings.listen_host}:{settings.port}"
        if isinstance(error, PermissionError):
            raise OperatorError(
                f"this user may not listen on {address}: choose a --port above 1023, or use the systemd unit, "
                "which has the capability CAP_NET_BIND_SERVICE"
            ) from None
        raise OperatorError(
            f"cannot listen on {address}: {error.strerror}; choose another --port, or find the process that uses it "
            f"with `ss -ltnp 'sport = :{settings.port}'`"
        ) from None
    return listener


def _netloc(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class _Server(uvicorn.Server):
    """A uvicorn server that reports when it has started, and ends long polls when it stops."""

    def __init__(self, config: uvicorn.Config, parts: Parts, started: Callable[[], None]) -> None:
        super().__init__(config)
        self._parts = parts
        self._on_started = started

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        if self.started:
            self._on_started()

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        """End gracefully at the first signal, with exit code 0, and immediately at the second."""
        self._parts.hub.stop()  # uvicorn waits for open requests, and long polls would take too long
        self.force_exit = self.should_exit
        self.should_exit = True

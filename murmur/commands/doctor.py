"""`murmur doctor`: finds problems on this machine, with advice."""

from __future__ import annotations

import email.utils
import json
import os
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.clients.checks.check_result import CheckResult, green, red, yellow
from murmur.output import FAILED, out, print_json

if TYPE_CHECKING:
    from murmur.coordinator.settings import Settings

CLOCK_S = 30.0
EXPIRES_DAYS = 14


def doctor(
    data: Annotated[Path | None, typer.Option("--data", help="data folder of a coordinator on this machine")] = None,
    directory: Annotated[Path | None, typer.Option("--dir", help="folder of a client on this machine")] = None,
    json_: Annotated[bool, typer.Option("--json", help="one line of JSON")] = False,
) -> None:
    """Check this machine: PyTorch, GPUs, memory, disk, and the coordinator and client on it."""
    from murmur.clients.checks.check_result import Report
    from murmur.commands.client.check_report import show_finding

    report = Report((lambda finding: None) if json_ else show_finding)
    for finding in examine(data, directory):
        report.add(finding)
    if json_:
        print_json(report.to_json())
    else:
        bad, doubts = (sum(f.level == level for f in report.findings) for level in ("red", "yellow"))
        said = f"[bold red]errors: {bad}[/]" if bad else "[bold green]no errors[/]"
        out.print(said + (f", warnings: {doubts}" if doubts else ""))
    if not report.ok:
        raise typer.Exit(FAILED)


def examine(data: Path | None, directory: Path | None) -> Iterator[CheckResult]:
    """All results in order; skips checks for which there is no coordinator or client."""
    from murmur.clients.settings import FILE
    from murmur.coordinator.settings import Settings
    from murmur.machine_report import machine

    yield from machine()
    settings = Settings.read(data=data)
    if (settings.data / "operator.json").exists() or settings.database:
        yield from coordinator(settings)
    elif data is not None:
        yield red("coordinator", f"no coordinator in {data}", "start one: murmur coordinator serve")
    elif "MURMUR_URL" in os.environ:
        yield from answers(os.environ["MURMUR_URL"], os.environ.get("MURMUR_CA", ""))
    place = directory or Path("murmur-client")
    if (place / FILE).exists():
        yield from client(place)
    elif directory is not None:
        yield red("client", f"there is no {directory / FILE}", "enroll it: murmur client enroll")


def client(directory: Path) -> Iterator[CheckResult]:
    """Check a client's settings, disk, and connection to the coordinator."""
    from murmur.clients.checks.check_result import Report
    from murmur.clients.checks.connection_check import reach
    from murmur.clients.settings import load_settings
    from murmur.machine_report import disk
    from murmur.protocol.errors import MurmurError

    try:
        settings = load_settings(directory)
    except MurmurError as error:
        yield red("client", error.detail, "correct client.toml")
        return
    yield green("client", f"{settings.name}, tasks {', '.join(sorted(settings.tasks)) or 'none'}")
    yield disk(directory, "client's disk")
    way = Report()
    reach(settings, way)
    yield from way.findings


def coordinator(settings: Settings) -> Iterator[CheckResult]:
    """Check a coordinator's database, disk and certificate, and whether it responds."""
    from murmur.machine_report import disk, network_disk

    yield from _told(lambda: database(settings.database_url))
    if settings.data.exists():
        yield disk(settings.data, "coordinator's disk")
        if not settings.database and (kind := network_disk(settings.data)):
            yield red("database", f"SQLite is on a network file system ({kind}), where its locks may fail",
                      "move the data folder to a local disk, or use PostgreSQL with --database")  # fmt: skip
    chain = settings.tls_cert or settings.data / "tls" / "server.pem"
    if chain.exists():
        yield certificate(chain, own=settings.tls_cert is None)
    try:
        access = json.loads((settings.data / "operator.json").read_text())
    except (OSError, ValueError):
        return
    yield from answers(access["url"], "" if settings.proxy_certificate else access.get("ca", ""))


def _told(check: Callable[[], Iterator[CheckResult]]) -> Iterator[CheckResult]:
    try:
        yield from check()
    except Exception as error:  # any driver's error is a result of this check
        said = (str(error) or type(error).__name__).splitlines()[0]
        yield red("database", f"cannot be read: {said}", "check that it is running and that the URL is correct")


def database(url: str) -> Iterator[CheckResult]:
    """Whether the schema is this release's, and SQLite uses a write-ahead log; changes nothing."""
    from sqlalchemy import create_engine
    from sqlalchemy.engine import make_url

    from murmur.coordinator.store.sql.engine import old_sqlite

    parsed = make_url(url)
    if parsed.get_backend_name() == "sqlite":
        if why := old_sqlite():
            said, _, todo = why.partition(": ")
            yield red("database", said, todo)
        with closing(sqlite3.connect(f"{Path(parsed.database or '').absolute().as_uri()}?mode=ro", uri=True)) as opened:
            current = opened.execute("SELECT version_num FROM alembic_version").fetchone()[0]
            mode = opened.execute("PRAGMA journal_mode").fetchone()[0]
        if mode != "wal":
            yield yellow(
                "database", f"SQLite uses the journal mode {mode}", "start the coordinator once: it switches to WAL"
            )
    else:
        engine = create_engine(parsed.set(drivername="postgresql+psycopg"))
        with engine.connect() as connection:
            current = connection.exec_driver_sql("SELECT version_num FROM alembic_version").scalar_one()
        engine.dispose()
    yield schema(current)


def schema(current: str) -> CheckResult:
    from murmur.coordinator.store.sql.migrate import revisions

    head, known = revisions()
    if current == head:
        return green("database", f"schema {head}, up to date")
    if current in known:
        return yellow("database", f"schema {current}, this release needs {head}",
                      "back up with `murmur coordinator backup`, then start the coordinator: it migrates the "
                          "database")  # fmt: skip
    return red("database", f"schema {current} is from a newer release", "install the newer release again")


def certificate(chain: Path, *, own: bool) -> CheckResult:
    """Validity of the server's certificate. own: issued by the coordinator's CA, which renews it."""
    from cryptography import x509

    found = x509.load_pem_x509_certificate(chain.read_bytes())
    left_s = found.not_valid_after_utc.timestamp() - time.time()
    said = f"the certificate {chain.name} is valid until {found.not_valid_after_utc:%F}"
    if left_s > EXPIRES_DAYS * 86_400:
        return green("TLS", said)
    todo = "restart the coordinator: it renews the certificate" if own else "renew it and restart the coordinator"
    return red("TLS", said, todo) if left_s < 0 else yellow("TLS", said, todo)


def answers(url: str, ca: str) -> Iterator[CheckResult]:
    """Whether a coordinator responds and works, and the difference of the clocks."""
    import ssl

    import httpx

    from murmur.protocol.system.proxies import proxy_for

    try:
        verify = ssl.create_default_context(cafile=ca or None)
        proxy = proxy_for(url) or None
        response = httpx.get(f"{url}/healthz/ready", verify=verify, timeout=5, proxy=proxy, trust_env=False)
        body = response.json()
    except (httpx.HTTPError, OSError, ValueError) as error:
        yield red("coordinator", f"{url} does not answer: {error or type(error).__name__}",
                  "check that `murmur coordinator serve` is running and that the port is open")  # fmt: skip
        return
    if body.get("troubles"):
        yield red("coordinator", f"{url} answers, but: " + "; ".join(body["troubles"]), "see its log")
    else:
        yield green("coordinator", f"{url} answers and is ready")
    try:
        ahead_s = time.time() - email.utils.parsedate_to_datetime(response.headers.get("date", "")).timestamp()
    except ValueError:
        return
    if abs(ahead_s) > CLOCK_S:
        yield yellow("clock", f"{abs(ahead_s):.0f} s different from the coordinator; at 300 s, signatures fail",
                     "set this machine's clock with NTP")  # fmt: skip

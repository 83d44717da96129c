"""`murmur doctor`: finds problems on this machine, with advice."""

import email.utils
import json
import os
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.commands.output import FAILED, out, print_json
from murmur.engine.task.check_result import CheckResult, green, red, yellow
from murmur.protocol.system.commands import command_line

if TYPE_CHECKING:
    from murmur.coordinator.settings import Settings

MAX_CLOCK_SKEW_S = 30.0  # a larger difference from the coordinator's clock is a warning
EXPIRY_WARNING_DAYS = 14  # a certificate that expires sooner is a warning


def doctor(
    data: Annotated[Path | None, typer.Option("--data", help="data folder of a coordinator on this machine")] = None,
    directory: Annotated[Path | None, typer.Option("--dir", help="folder of a client on this machine")] = None,
    json_: Annotated[bool, typer.Option("--json", help="one line of JSON")] = False,
) -> None:
    """Check this machine: PyTorch, a short training on its GPUs, memory, disk, and the coordinator and agent on it."""
    from murmur.commands.client.check_report import show_finding
    from murmur.commands.doctor.gpu_report import examine_gpus
    from murmur.engine.task.check_result import Report

    report = Report((lambda finding: None) if json_ else show_finding)
    for finding in examine(data, directory):
        report.add(finding)

    shows_spinner = not json_ and out.is_terminal
    with out.status("checking the GPUs") if shows_spinner else nullcontext():
        gpu_report = examine_gpus(report)

    if json_:
        print_json(report.to_json())
    else:
        if gpu_report is not None:
            out.print("\nFor a bug report, copy this block:\n")
            out.print(f"```\n{gpu_report.to_text()}\n```\n", markup=False, highlight=False, soft_wrap=True)
        error_count = sum(finding.level == "red" for finding in report.findings)
        warning_count = sum(finding.level == "yellow" for finding in report.findings)
        summary = f"[bold red]errors: {error_count}[/]" if error_count else "[bold green]no errors[/]"
        if warning_count:
            summary += f", warnings: {warning_count}"
        out.print(summary)
    if not report.ok:
        raise typer.Exit(FAILED)


def examine(data: Path | None, directory: Path | None) -> Iterator[CheckResult]:
    """Yield the results of all checks: of this machine, of its coordinator, and of its client.

    A missing coordinator or client is an error only if its folder was named.

    Args:
        data: The coordinator's data folder; None for the default.
        directory: The client's folder; None for the default.
    """
    from murmur.clients.settings import FILE
    from murmur.commands.doctor.machine_report import check_machine
    from murmur.coordinator.settings import Settings

    yield from check_machine()

    settings = Settings.read(data=data)
    coordinator_has_started = (settings.data / "operator.json").exists()
    has_external_database = bool(settings.database)
    if coordinator_has_started or has_external_database:
        yield from check_coordinator(settings)
    elif data is not None:
        serve_command = command_line("murmur", "coordinator", "serve", data=data)
        yield red("coordinator", f"no coordinator in {data}", f"start one: {serve_command}")
    elif "MURMUR_URL" in os.environ:
        yield from check_responds(os.environ["MURMUR_URL"], os.environ.get("MURMUR_CA", ""))

    client_folder = directory or Path("murmur-client")
    if (client_folder / FILE).exists():
        yield from check_client(client_folder)
    elif directory is not None:
        enroll_command = command_line("murmur", "client", "enroll", "INVITATION", name="NAME", dir=directory)
        yield red("client", f"there is no {directory / FILE}", f"enroll it: {enroll_command}")


def check_client(directory: Path) -> Iterator[CheckResult]:
    """Check a client's settings, disk, and connection to the coordinator."""
    from murmur.clients.checks.connection_check import check_connection
    from murmur.clients.settings import load_settings
    from murmur.commands.doctor.machine_report import check_disk
    from murmur.engine.task.check_result import Report
    from murmur.protocol.errors import MurmurError

    try:
        settings = load_settings(directory)
    except MurmurError as error:
        yield red("client", error.detail, "correct client.toml")
        return
    yield green("client", f"{settings.name}, tasks {', '.join(sorted(settings.tasks)) or 'none'}")
    yield check_disk(directory, "client's disk")

    connection_report = Report()
    check_connection(settings, connection_report)
    yield from connection_report.findings


def check_coordinator(settings: Settings) -> Iterator[CheckResult]:
    """Check a coordinator's database, disk and certificate, and whether it responds."""
    from murmur.commands.doctor.machine_report import check_disk, network_file_system

    yield from _report_database_errors(lambda: check_database(settings.database_url, settings.data))
    if settings.data.exists():
        yield check_disk(settings.data, "coordinator's disk")
        if not settings.database and (file_system := network_file_system(settings.data)):
            yield red(
                "database",
                f"SQLite is on a network file system ({file_system}), where its locks may fail",
                "move the data folder to a local disk, or use PostgreSQL with --database",
            )

    chain = settings.tls_cert or settings.data / "tls" / "server.pem"
    if chain.exists():
        yield check_certificate(chain, self_issued=settings.tls_cert is None)

    try:
        access = json.loads((settings.data / "operator.json").read_text())
    except OSError, ValueError:
        return  # without this file, the coordinator's address is unknown
    # A reverse proxy with its own certificate is checked against the system's CAs.
    ca = "" if settings.proxy_certificate else access.get("ca", "")
    yield from check_responds(access["url"], ca)


def _report_database_errors(check: Callable[[], Iterator[CheckResult]]) -> Iterator[CheckResult]:
    """Yield the results of a check, and a red one if it raises an exception."""
    try:
        yield from check()
    except Exception as error:  # any driver's error is a result of this check
        reason = (str(error) or type(error).__name__).splitlines()[0]
        yield red("database", f"cannot be read: {reason}", "check that it is running and that the URL is correct")


def check_database(url: str, data: Path | None = None) -> Iterator[CheckResult]:
    """Check that the schema is this release's, and that SQLite is recent and uses a write-ahead log. Change nothing."""
    from sqlalchemy import create_engine
    from sqlalchemy.engine import make_url

    from murmur.coordinator.store.sql.engine import sqlite_version_problem

    parsed_url = make_url(url)
    if parsed_url.get_backend_name() == "sqlite":
        if problem := sqlite_version_problem():
            yield red("database", problem.cause, problem.remedy)

        read_only_uri = f"{Path(parsed_url.database or '').absolute().as_uri()}?mode=ro"
        with closing(sqlite3.connect(read_only_uri, uri=True)) as sqlite:
            revision = sqlite.execute("SELECT version_num FROM alembic_version").fetchone()[0]
            mode = sqlite.execute("PRAGMA journal_mode").fetchone()[0]
        if mode != "wal":
            yield yellow(
                "database", f"SQLite uses the journal mode {mode}", "start the coordinator once: it switches to WAL"
            )
    else:
        engine = create_engine(parsed_url.set(drivername="postgresql+psycopg"))
        with engine.connect() as connection:
            revision = connection.exec_driver_sql("SELECT version_num FROM alembic_version").scalar_one()
        engine.dispose()
    yield check_schema(revision, data)


def check_schema(current: str, data: Path | None = None) -> CheckResult:
    """Compare a database's schema revision with the one that this release needs. `data` is for the remedy."""
    from murmur.coordinator.store.sql.migrate import revisions

    head, upgradable = revisions()
    if current == head:
        return green("database", f"schema {head}, up to date")
    if current in upgradable:
        backup_command = command_line("murmur", "coordinator", "backup", "FOLDER", data=data)
        return yellow(
            "database",
            f"schema {current}, this release needs {head}",
            f"back up with `{backup_command}`, then start the coordinator: it migrates the database",
        )
    return red("database", f"schema {current} is from a newer release", "install the newer release again")


def check_certificate(chain: Path, *, self_issued: bool) -> CheckResult:
    """Check when the server's certificate expires. With `self_issued`, the coordinator issued it and renews it."""
    from cryptography import x509

    server_certificate = x509.load_pem_x509_certificate(chain.read_bytes())
    remaining_s = server_certificate.not_valid_after_utc.timestamp() - time.time()
    validity = f"the certificate {chain.name} is valid until {server_certificate.not_valid_after_utc:%F}"

    if remaining_s > EXPIRY_WARNING_DAYS * 86_400:
        return green("TLS", validity)
    remedy = (
        "restart the coordinator: it renews the certificate" if self_issued else "renew it and restart the coordinator"
    )
    return red("TLS", validity, remedy) if remaining_s < 0 else yellow("TLS", validity, remedy)


def check_responds(url: str, ca: str) -> Iterator[CheckResult]:
    """Check that a coordinator responds and is ready, and that its clock agrees with this machine's.

    `ca` is the PEM file of the CA to trust, or empty for the system's own.
    """
    import ssl

    import httpx

    from murmur.protocol.system.connection_failures import describe_failure
    from murmur.protocol.system.proxies import proxy_for

    try:
        verify = ssl.create_default_context(cafile=ca or None)
        proxy = proxy_for(url) or None
        response = httpx.get(f"{url}/healthz/ready", verify=verify, timeout=5, proxy=proxy, trust_env=False)
        body = response.json()
    except (httpx.HTTPError, OSError, ValueError) as error:
        why = describe_failure(error, url, proxy_for(url)) if isinstance(error, httpx.TransportError) else error
        yield red(
            "coordinator",
            f"{url} does not answer: {why}",
            "check that `murmur coordinator serve` is running and that the port is open",
        )
        return

    if body.get("troubles"):  # the reasons why the coordinator is not ready
        yield red("coordinator", f"{url} answers, but: " + "; ".join(body["troubles"]), "see its log")
    else:
        yield green("coordinator", f"{url} answers and is ready")

    try:
        ahead_s = time.time() - email.utils.parsedate_to_datetime(response.headers.get("date", "")).timestamp()
    except ValueError:
        return  # the response has no valid Date header
    if abs(ahead_s) > MAX_CLOCK_SKEW_S:
        yield yellow(
            "clock",
            f"{abs(ahead_s):.0f} s different from the coordinator; at 300 s, signatures fail",
            "set this machine's clock with NTP",
        )

"""Enrollment: uses an invitation to create a client's identity and the directory for its agent."""

import base64
import hashlib
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

import httpx
from pydantic import ValidationError

from murmur import __version__
from murmur.protocol.errors import OperatorError, Unavailable
from murmur.protocol.joining import Join, parse_join
from murmur.protocol.messages import AgentInfo, Enrol, Enrolled
from murmur.protocol.system.commands import command_line
from murmur.protocol.system.connection_failures import describe_failure
from murmur.protocol.system.proxies import proxy_for, proxy_url
from murmur.protocol.system.threads import processors
from murmur.protocol.totals_answers import Answer

from ..identity import create_identity, load_identity
from ..settings import (
    FILE,
    Settings,
    SitePolicy,
    TaskEntry,
    absolute_paths,
    absolute_reference,
    change_settings,
    load_settings,
    parse_settings,
    write_settings,
)
from ..site.record import FILE as RECORD
from ..site.record import Record
from .connection import make_transport, read_certificates
from .coordinator_api import Link
from .moving import FILE as ANNOUNCEMENT

PROXY_CA = "proxy-ca.pem"
_MAX_PEM_BYTES = 65_536  # the CA certificate comes from a server that is not verified yet


def enrol(
    join: str,
    directory: Path,
    *,
    name: str,
    tasks: Mapping[str, TaskEntry] | None = None,
    processes: int | Literal["auto"] = "auto",
    policy: SitePolicy | None = None,
    proxy: str = "",
    new_key: bool = False,
    transport: httpx.BaseTransport | None = None,
    share_totals: Answer = "unanswered",
    proxy_ca: Path | None = None,
) -> Enrolled:
    """Enroll with an invitation, and create this client's directory: identity.pem, ca.pem and client.toml.

    The invitation is used up by the first successful call. An interrupted call can be repeated with the same directory,
    because the key is kept.

    Args:
        join: The invitation.
        directory: The client's directory.
        name: The client's name.
        tasks: The tasks to install. Files in their references are relative to the current folder.
        processes: The number of processes that train together.
        policy: The site's policy; None for the default one.
        proxy: The URL of a proxy, or empty.
        new_key: The client exists, but an admin has revoked its key. The key is replaced after the coordinator has
            accepted the new one. The client's settings stay, but a pinned invitation first overwrites `ca.pem`.
        transport: A replacement for the network, for tests.
        share_totals: Who may learn the site's totals and results.
        proxy_ca: The CA certificate of a proxy that inspects TLS. It is copied to the directory.

    Returns:
        The client's state and its key's fingerprint.

    Raises:
        OperatorError: The user can correct the cause.
        Unavailable: The coordinator can't be reached.
        NotAuthenticated, NotAllowed: The coordinator refuses the invitation.
    """
    invitation = parse_join(join)
    proxy_ca_pem = read_certificates(proxy_ca) if proxy_ca else ""
    new_settings = {
        "name": name,
        "coordinator": invitation.url,
        "processes": processes,
        "proxy": proxy_url(proxy) if proxy else _proxy_of_environment(invitation.url),
        "share_totals": share_totals,
        "policy": (policy or SitePolicy()).model_dump(),
        "tasks": {task: _with_absolute_paths(entry) for task, entry in (tasks or {}).items()},
    }
    settings = load_settings(directory) if new_key else parse_settings(new_settings, directory, where="enrolment")
    proxy = proxy or settings.proxy
    if new_key and not is_invited(settings, invitation, name):
        raise OperatorError(f"{directory} is {settings.name} of {settings.coordinator}, this is for another one")
    if (directory / FILE).exists() and not new_key:
        add_command = command_line("murmur", "client", "task", "add", "NAME=file.py:Class", dir=directory)
        join_command = command_line("murmur", "client", "join", dir=directory)
        raise OperatorError(
            f"{directory / FILE} already exists: this client is enrolled. Add a task with `{add_command}`, "
            f"or start its agent with `{join_command}`. If its key was revoked, repeat this command with --new-key"
        )

    _make_directory(directory)
    if proxy_ca_pem:
        (directory / PROXY_CA).write_text(proxy_ca_pem)
        settings = settings.model_copy(update={"proxy_ca": PROXY_CA})
    key_file = settings.key_file.with_suffix(".new.pem") if new_key else settings.key_file
    identity = load_identity(key_file) if key_file.exists() else create_identity(key_file)
    # A pinned invitation has the fingerprint of the coordinator's own CA, which is then the only trusted one.
    if invitation.pinned:
        ca_pem = fetch_ca(invitation, proxy=proxy, transport=transport)
        settings.ca_file.write_text(ca_pem)

    link = Link(
        invitation.url,
        name=settings.name,
        identity=identity,
        ca=settings.ca_file if invitation.pinned else None,
        proxy=proxy,
        proxy_ca=settings.proxy_ca_file,
        transport=transport,
    )
    record = Record(directory / RECORD)
    link.before_sending = record.outgoing.add
    try:
        message = Enrol(
            token=invitation.token, name=settings.name, public_key=identity.public_b64, info=agent_info(settings)
        )
        enrolled = link.enrol(message)
    finally:
        link.close()
        record.close()

    if new_key:
        key_file.replace(settings.key_file)
        (directory / ANNOUNCEMENT).unlink(missing_ok=True)  # the invitation says anew whom to trust
        if proxy_ca_pem:
            change_settings(directory, (), {"proxy_ca": PROXY_CA})
    else:
        write_settings(settings)
    return enrolled


def is_invited(settings: Settings, invitation: Join, name: str) -> bool:
    """Return whether an invitation for this name is from the site's own coordinator, and for that site."""
    return settings.name == name and httpx.URL(settings.coordinator) == httpx.URL(invitation.url)


def _proxy_of_environment(url: str) -> str:
    """Return the HTTP proxy that enrollment uses. It is saved, because a service has another environment."""
    proxy = proxy_for(url)
    return proxy if proxy.startswith("http") else ""


def _with_absolute_paths(entry: TaskEntry) -> dict[str, Any]:
    """Return a task's entry for client.toml, with paths that no longer depend on the current folder."""
    return entry.model_dump() | {
        "reference": absolute_reference(entry.reference, Path.cwd()),
        "options": absolute_paths(entry.options, Path.cwd()),
    }


def _make_directory(directory: Path) -> None:
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise OperatorError(f"cannot make the directory {directory}: {error.strerror}") from None


def fetch_ca(invitation: Join, *, proxy: str = "", transport: httpx.BaseTransport | None = None) -> str:
    """Download the coordinator's CA certificate, and return it in PEM if it has the invitation's fingerprint.

    The connection itself is not verified, because no CA is trusted yet. It carries no secret.

    Raises:
        Unavailable: The coordinator can't be reached.
        OperatorError: The response is not a certificate, or has another fingerprint.
    """
    assert invitation.pinned
    proxy = proxy_for(invitation.url, proxy)
    transport = transport or make_transport(None, proxy=proxy, verify=False)
    try:
        with (
            httpx.Client(base_url=invitation.url, transport=transport, timeout=20) as http,
            http.stream("GET", "/v1/ca") as response,
        ):
            body = b""
            for chunk in response.iter_raw():
                body += chunk
                if len(body) > _MAX_PEM_BYTES:
                    break
            status = response.status_code
    except httpx.TransportError as error:
        raise Unavailable(f"cannot reach {invitation.url}: {describe_failure(error, invitation.url, proxy)}") from None

    pem = body.decode("ascii", "replace")
    ca_sha256 = _der_sha256(pem)
    if status >= 500 and proxy:
        raise Unavailable(
            f"the proxy can't reach {invitation.url} (status {status}). Check that the coordinator is running. If the "
            "proxy inspects TLS, it must trust the coordinator's CA: get tls/ca.pem from the coordinator's admin, and "
            "give it to your IT department"
        )
    if status != 200 or ca_sha256 is None:
        raise OperatorError(f"{invitation.url} gave no CA certificate (status {status}): is it a Murmur coordinator?")
    if ca_sha256 != invitation.ca:
        raise OperatorError(
            f"{invitation.url} has a CA with the fingerprint {ca_sha256}, the invitation has {invitation.ca}: another "
            "machine answers, or the invitation is from another coordinator. Nothing was sent"
        )
    return pem


def _der_sha256(pem: str) -> str | None:
    """Return the SHA-256 of a PEM certificate's DER form, or None unless the text is exactly one certificate."""
    begin = "-----BEGIN CERTIFICATE-----"
    end = "-----END CERTIFICATE-----"
    pem = pem.strip()
    if not pem.startswith(begin) or not pem.endswith(end):
        return None

    encoded = "".join(pem[len(begin) : -len(end)].split())
    try:
        # This refuses a second certificate, which would be trusted, too, without a check of its fingerprint.
        der = base64.b64decode(encoded, validate=True)
    except ValueError:
        return None
    return hashlib.sha256(der).hexdigest()


def agent_info(settings: Settings) -> AgentInfo:
    """Return the description of this agent for its coordinator: release, tasks, GPUs and CPU cores."""
    cpus = processors()
    try:
        return AgentInfo(version=__version__, tasks=tuple(sorted(settings.tasks)), gpus=_gpu_names(), cpus=cpus)
    except ValidationError as error:
        raise OperatorError(f"this machine cannot be described: {error}") from None


def _gpu_names() -> tuple[str, ...]:
    """Return the names of the GPUs from the driver's command, because the agent does not import torch."""
    command = ["nvidia-smi", "--query-gpu=name", "--format=csv,noheader"]
    try:
        process = subprocess.run(command, capture_output=True, text=True, timeout=10, check=True)
    except OSError, subprocess.SubprocessError:
        return ()
    return tuple(line.strip()[:200] for line in process.stdout.splitlines()[:64] if line.strip())

"""Enrollment: uses an invitation to create a client's identity and the directory for its agent."""

from __future__ import annotations

import base64
import hashlib
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Literal

import httpx
from pydantic import ValidationError

from murmur import __version__
from murmur.protocol.errors import OperatorError, Unavailable
from murmur.protocol.joining import Join, parse_join
from murmur.protocol.messages import AgentInfo, Enrol, Enrolled
from murmur.protocol.system.proxies import proxy_for
from murmur.protocol.system.threads import processors

from ..identity import create_identity, load_identity
from ..settings import (
    FILE,
    Settings,
    SitePolicy,
    TaskEntry,
    absolute_paths,
    absolute_reference,
    load_settings,
    parse_settings,
    write_settings,
)
from ..site.record import FILE as RECORD
from ..site.record import Record
from .connection import make_transport
from .coordinator_api import Link

_PEM_BYTES = 65_536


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
) -> Enrolled:
    """Create this client's directory: identity.pem, ca.pem and client.toml.

    Returns its state and its key's fingerprint.

    The invitation is used up by the first successful call. An interrupted call can be repeated with the same directory,
    because the key is kept.
    tasks: files in references are relative to the current folder.
    new_key: the client exists but an admin has revoked its key; only the key is replaced, after the coordinator has
    accepted the new one.
    transport: for tests, instead of the network.
    Raises OperatorError for errors that the user can correct, Unavailable if the coordinator can't be reached, and
    NotAuthenticated or NotAllowed if it refuses the invitation.
    """
    invitation = parse_join(join)
    values = {
        "name": name,
        "coordinator": invitation.url,
        "processes": processes,
        "proxy": proxy,
        "policy": (policy or SitePolicy()).model_dump(),
        "tasks": {
            task: {
                "reference": absolute_reference(entry.reference, Path.cwd()),
                "options": absolute_paths(entry.options, Path.cwd()),
            }
            for task, entry in (tasks or {}).items()
        },
    }
    settings = load_settings(directory) if new_key else parse_settings(values, directory, where="enrolment")
    proxy = proxy or settings.proxy
    if new_key and (settings.name, settings.coordinator) != (name, invitation.url):
        raise OperatorError(f"{directory} is {settings.name} of {settings.coordinator}, this is for another one")
    if (directory / FILE).exists() and not new_key:
        raise OperatorError(
            f"{directory / FILE} already exists: this client is enrolled. Add a task with murmur client task add, "
            "or start its agent with murmur client join"
        )
    _make_directory(directory)
    key_file = settings.key_file.with_suffix(".new.pem") if new_key else settings.key_file
    identity = load_identity(key_file) if key_file.exists() else create_identity(key_file)
    if invitation.pinned:
        settings.ca_file.write_text(fetch_ca(invitation, proxy=proxy, transport=transport))
    link = Link(
        invitation.url,
        name=settings.name,
        identity=identity,
        ca=settings.ca_file if invitation.pinned else None,
        proxy=proxy,
        transport=transport,
    )
    record = Record(directory / RECORD)
    link.before_sending = record.leaves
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
    else:
        write_settings(settings)
    return enrolled


def _make_directory(directory: Path) -> None:
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise OperatorError(f"cannot make the directory {directory}: {error.strerror}") from None


def fetch_ca(invitation: Join, *, proxy: str = "", transport: httpx.BaseTransport | None = None) -> str:
    """The coordinator's CA certificate in PEM, verified with the fingerprint in the invitation."""
    assert invitation.pinned
    transport = transport or make_transport(None, proxy=proxy_for(invitation.url, proxy), verify=False)
    try:
        with (
            httpx.Client(base_url=invitation.url, transport=transport, timeout=20) as http,
            http.stream("GET", "/v1/ca") as response,
        ):
            data = b""
            for chunk in response.iter_raw():
                data += chunk
                if len(data) > _PEM_BYTES:
                    break
            status = response.status_code
    except httpx.TransportError as error:
        raise Unavailable(f"cannot reach {invitation.url}: {type(error).__name__}: {error}") from None
    pem = data.decode("ascii", "replace")
    found = _der_sha256(pem)
    if status != 200 or found is None:
        raise OperatorError(f"{invitation.url} gave no CA certificate (status {status}): is it a Murmur coordinator?")
    if found != invitation.ca:
        raise OperatorError(
            f"{invitation.url} has a CA with the fingerprint {found}, the invitation has {invitation.ca}: another "
            "machine answers, or the invitation is from another coordinator. Nothing was sent"
        )
    return pem


def _der_sha256(pem: str) -> str | None:
    begin = "-----BEGIN CERTIFICATE-----"
    end = "-----END CERTIFICATE-----"
    pem = pem.strip()
    if not pem.startswith(begin) or not pem.endswith(end):
        return None
    try:
        # Exactly one certificate: a second one would be trusted, too, without a check of its fingerprint.
        der = base64.b64decode("".join(pem[len(begin) : -len(end)].split()), validate=True)
    except ValueError:
        return None
    return hashlib.sha256(der).hexdigest()


def agent_info(settings: Settings) -> AgentInfo:
    """The description of this agent for its coordinator."""
    cpus = processors()
    try:
        return AgentInfo(version=__version__, tasks=tuple(sorted(settings.tasks)), gpus=_gpus(), cpus=cpus)
    except ValidationError as error:
        raise OperatorError(f"this machine cannot be described: {error}") from None


def _gpus() -> tuple[str, ...]:
    """Names of the GPUs from the driver's command, because the agent does not import torch."""
    command = ["nvidia-smi", "--query-gpu=name", "--format=csv,noheader"]
    try:
        found = subprocess.run(command, capture_output=True, text=True, timeout=10, check=True)
    except (OSError, subprocess.SubprocessError):
        return ()
    return tuple(line.strip()[:200] for line in found.stdout.splitlines()[:64] if line.strip())

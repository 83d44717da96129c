"""Names by which a machine is reached, as they go into invitations and certificates."""

import ipaddress
import re
from collections.abc import Iterable

from ..errors import OperatorError

_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
MAX_LENGTH = 253  # characters of a host name, by RFC 1035


def host_name(text: str) -> str:
    """Return a host name or IP address in the form that certificates have.

    Names become lowercase, without a final dot, and with letters beyond ASCII encoded (IDNA). An IPv6 address may be
    given in brackets.

    Raises:
        OperatorError: Others could not reach a machine by this text. The message says what is wrong with it.
    """
    name = text.strip()
    if "://" in name or "/" in name:
        raise OperatorError(f"{text!r} is a URL: give only the host name, for example coordinator.example")

    unbracketed = name[1:-1] if name.startswith("[") and name.endswith("]") else name
    try:
        address = ipaddress.ip_address(unbracketed)
    except ValueError:
        pass  # not an IP address, so it is checked as a name below
    else:
        if address.is_unspecified:
            raise OperatorError(f"{text} means every address of a machine: name one that others can reach")
        if "%" in unbracketed:
            raise OperatorError(f"{text} has a zone, which means something on this machine only")
        return str(address)

    if ":" in name:
        raise OperatorError(f"{text!r} has a port: give it with --port, or with --public-url behind a proxy")
    if "_" in name:
        raise OperatorError(f"{text!r} has an underscore, which certificates and browsers don't accept in host names")

    encoded = _encode_idna(name.removesuffix("."))
    if len(encoded) > MAX_LENGTH or not all(map(_LABEL.fullmatch, encoded.split("."))):
        raise OperatorError(f"{text!r} is not a host name")
    return encoded


def valid_host_names(names: Iterable[str]) -> tuple[str, ...]:
    """Return those of these names that are valid, each once and in the form that certificates have."""
    unique_names: dict[str, None] = {}
    for name in names:
        try:
            unique_names[host_name(name)] = None
        except OperatorError:
            continue
    return tuple(unique_names)


def _encode_idna(name: str) -> str:
    if name.isascii():
        return name.lower()
    import idna  # a dependency of httpx, which encodes the addresses of agents with it

    try:
        return idna.encode(name, uts46=True).decode()
    except idna.IDNAError as error:
        raise OperatorError(f"{name!r} is not a host name: {error}") from None

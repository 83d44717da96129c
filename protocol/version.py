"""An agent and its coordinator have the same protocol version. Both state it in every request and response.

Raise it once in each release that changes a message, or the revision of an included algorithm.
`tests/protocol/test_version.py` fails until you have.
"""

from collections.abc import Mapping
from typing import Any

from .errors import ProtocolMismatch
from .reasons import Reason, Why

PROTOCOL_VERSION = 2
PROTOCOL_HEADER = "Murmur-Protocol"


def parse_version(header: str) -> int:
    """Return the version in a header; 0 if it has none."""
    return int(header) if header.isascii() and header.isdigit() and len(header) < 10 else 0


def protocol_of(info: Mapping[str, Any]) -> int:
    """Return the version in a stored `AgentInfo`; this one, if the agent has reported nothing yet."""
    return info.get("protocol", PROTOCOL_VERSION)


def needed_upgrade(agent_version: int) -> Reason | None:
    """Return why an agent can't work with this coordinator; None if it can."""
    if agent_version == PROTOCOL_VERSION:
        return None
    return Why.AGENT_TOO_OLD() if agent_version < PROTOCOL_VERSION else Why.COORDINATOR_TOO_OLD()


def mismatch(*, coordinator: int, peer: int, peer_name: str) -> ProtocolMismatch:
    """Return the error for two different versions, which names the side to upgrade.

    Args:
        coordinator: The coordinator's version.
        peer: That of the program that calls it.
        peer_name: What to call that program, such as "this agent".
    """
    older_side = peer_name if peer < coordinator else "the coordinator"
    return ProtocolMismatch(
        f"the coordinator has the protocol version {coordinator}, and {peer_name} has {peer}: upgrade {older_side}",
        speaks=[coordinator],
    )

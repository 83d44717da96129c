"""Messages change only together with the protocol version, and a mismatch names the side to upgrade."""

from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from murmur.aggregation.algorithm.revisions import REVISIONS
from murmur.protocol.encoding import canonical_json, sha256_hex
from murmur.protocol.messages import Message
from murmur.protocol.version import PROTOCOL_VERSION, mismatch, parse_version

ROOT = Path(__file__).parents[2]
# Each protocol version, with its first release and the digest of its messages. Never change that of a published one.
VERSIONS = {2: ("0.8.0", "8db4b45743dfe306")}


def message_types(base: type[Message] = Message) -> Iterator[type[Message]]:
    for child in base.__subclasses__():
        if child.__module__.startswith("murmur."):
            yield child
        yield from message_types(child)


def without_prose(schema: Any) -> Any:
    """Return a JSON schema without its texts for readers. A field named `description` stays."""
    if isinstance(schema, list):
        return [without_prose(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    prose = {key for key in ("title", "description") if isinstance(schema.get(key), str)}
    return {key: without_prose(value) for key, value in schema.items() if key not in prose}


def digest_of_protocol() -> str:
    for folder in ("protocol", "privacy"):
        for path in (ROOT / folder).rglob("*.py"):
            if "(Message)" in path.read_text():
                import_module(".".join(("murmur", *path.relative_to(ROOT).with_suffix("").parts)))
    schemas = {message.__name__: without_prose(message.model_json_schema()) for message in message_types()}
    assert {"Poll", "Assignment", "Availability", "SiteMemory"} <= schemas.keys()
    return sha256_hex(canonical_json({"messages": schemas, "algorithms": REVISIONS}))[:16]


def test_messages_and_included_algorithms_change_only_with_the_version() -> None:
    release, recorded_digest = VERSIONS[PROTOCOL_VERSION]
    assert digest_of_protocol() == recorded_digest, (
        f"the protocol has changed. If {release} is published, raise PROTOCOL_VERSION and add it to VERSIONS. "
        "Otherwise record the new digest there"
    )


@pytest.mark.parametrize(("agent", "older_side"), [(1, "this agent"), (3, "the coordinator")])
def test_a_mismatch_names_the_older_side(agent: int, older_side: str) -> None:
    assert mismatch(coordinator=2, peer=agent, peer_name="this agent").detail.endswith(f"upgrade {older_side}")


@pytest.mark.parametrize("header", ["", "two", "-2", "²", "9" * 5000])
def test_a_header_without_a_number_counts_as_the_oldest_version(header: str) -> None:
    assert parse_version(header) == 0

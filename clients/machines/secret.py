"""The secret with which an agent and its further machines prove to each other that they belong to the site."""

import hmac
import secrets
from pathlib import Path
from typing import Literal

from murmur.protocol.errors import OperatorError

FILE = "machines.secret"  # in the agent's folder
MIN_CHARACTERS = 32  # whoever sees a proof can try to guess the secret


def read_secret(path: Path) -> bytes:
    """Return the secret in a file. Raises OperatorError if it is missing or short."""
    try:
        secret = path.read_bytes().strip()
    except OSError as error:
        remedy = f"copy {FILE} from the agent's folder"
        raise OperatorError(f"cannot read the machines' secret in {path} ({error.strerror}): {remedy}") from None
    if len(secret) < MIN_CHARACTERS:
        raise OperatorError(
            f"the secret in {path} is too short: delete it at the agent, which creates one at its start"
        )
    return secret


def secret_of_agent(directory: Path) -> bytes:
    """Return the secret in an agent's folder, which the first call creates."""
    path = directory / FILE
    if not path.exists():
        path.touch(0o600)
        path.write_text(f"{secrets.token_hex(MIN_CHARACTERS)}\n")
    return read_secret(path)


def new_nonce() -> str:
    return secrets.token_hex(16)


def proof(secret: bytes, prover: Literal["agent", "machine"], machine_nonce: str, agent_nonce: str) -> str:
    """Return what shows that one side of this connection has the secret. The other side can't send it back."""
    return hmac.new(secret, f"murmur machines {prover} {machine_nonce} {agent_nonce}".encode(), "sha256").hexdigest()


def is_same_proof(received: str, expected: str) -> bool:
    return hmac.compare_digest(received.encode(), expected.encode())

"""The client's identity: an Ed25519 key that is created at the site and never leaves it."""

import hmac
import os
import stat
from dataclasses import dataclass, field
from pathlib import Path

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from murmur.protocol.encoding import b64, fingerprint
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.commands import command_line


@dataclass(frozen=True, slots=True)
class Identity:
    """A private key, and its public data."""

    key: Ed25519PrivateKey = field(repr=False)

    @property
    def public_key(self) -> bytes:
        """The 32 bytes of the public key."""
        return self.key.public_key().public_bytes_raw()

    @property
    def public_b64(self) -> str:
        return b64(self.public_key)

    @property
    def fingerprint(self) -> str:
        """The public key's fingerprint, which an admin compares before approving this client."""
        return fingerprint(self.public_key)

    def secret_for(self, purpose: str) -> str:
        """Return 64 hex digits that only this key gives for a purpose, and that reveal nothing about the key."""
        return hmac.digest(self.key.private_bytes_raw(), f"murmur secret for {purpose}".encode(), "sha256").hex()


def create_identity(path: Path) -> Identity:
    """Create a key in a new file that only its owner can read.

    Raises:
        OperatorError: The file exists or can't be created.
    """
    key = Ed25519PrivateKey.generate()
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())

    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise OperatorError(f"{path} already exists: a client's key is never overwritten") from None
    except OSError as error:
        raise OperatorError(f"cannot write the key {path}: {error.strerror}") from None

    with os.fdopen(descriptor, "wb") as file:
        file.write(pem)
        file.flush()
        os.fsync(file.fileno())
    return Identity(key)


def load_identity(path: Path) -> Identity:
    """Read the client's key from its PEM file.

    Raises:
        OperatorError: The file is missing or unreadable, other users can access it, or it has no Ed25519 private key.
    """
    try:
        with path.open("rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            pem = file.read(65_536)
    except FileNotFoundError:
        raise OperatorError(f"there is no key at {path}: enroll this client first") from None
    except OSError as error:
        raise OperatorError(f"cannot read the key {path}: {error.strerror}") from None

    if mode & 0o077:
        chmod_command = command_line("chmod", "600", path)
        raise OperatorError(
            f"other users can access the key {path} (mode {mode:04o}): run `{chmod_command}`. If someone may "
            "have read it, delete it, ask an admin to revoke this client, and enroll again"
        )

    try:
        key = serialization.load_pem_private_key(pem, password=None)
    except ValueError, TypeError:
        raise OperatorError(f"{path} is not a private key in PEM") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise OperatorError(f"{path} holds a {type(key).__name__}, an Ed25519 key is needed")
    return Identity(key)

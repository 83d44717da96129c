"""The messages between an agent and a further machine of its site: one line of JSON each."""

import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Literal

from pydantic import BaseModel, Field, TypeAdapter, ValidationError

from ..agent.connection import socket_options

MAX_LINE_BYTES = 4096
GREETING_S = 15.0  # from connecting to the first message


class Hello(BaseModel):
    """A machine's first message."""

    kind: Literal["hello"] = "hello"
    version: str
    gpus: int = Field(ge=0, le=1024)
    nonce: str = ""


class Challenge(BaseModel):
    """The agent's proof that it has the secret, and its request for the machine's."""

    kind: Literal["challenge"] = "challenge"
    nonce: str
    proof: str


class Proof(BaseModel):
    kind: Literal["proof"] = "proof"
    proof: str


class Welcome(BaseModel):
    kind: Literal["welcome"] = "welcome"


class Refusal(BaseModel):
    """The agent's last message to a machine that a person has to look after."""

    kind: Literal["refusal"] = "refusal"
    why: str


class Start(BaseModel):
    """A machine's part of a new group, whose store is at `port` of the agent's machine."""

    kind: Literal["start"] = "start"
    group: str
    port: int
    node: int
    nodes: int
    first_rank: int
    processes: int
    world: int


class End(BaseModel):
    """The agent ends a group, or a machine has lost one of its ranks."""

    kind: Literal["end"] = "end"
    group: str


Message = Hello | Challenge | Proof | Welcome | Refusal | Start | End
_MESSAGE = TypeAdapter[Message](Message)


class Wire:
    """A connection that ends about 15 s after its peer has vanished. Any thread may send and hang up."""

    def __init__(self, connection: socket.socket) -> None:
        for option in socket_options():
            connection.setsockopt(*option)
        self.own_address: str = connection.getsockname()[0].removeprefix("::ffff:")
        self.peer_address: str = connection.getpeername()[0].removeprefix("::ffff:")
        self._connection = connection
        self._send_lock = threading.Lock()

    def send(self, message: Message) -> None:
        """Send a message. If the connection is lost, `messages` ends."""
        with self._send_lock, suppress(OSError):
            self._connection.sendall(message.model_dump_json().encode() + b"\n")

    def messages(self) -> Iterator[Message]:
        """Yield the peer's messages, until the connection ends or brings anything else."""
        with suppress(OSError, ValidationError), self._connection.makefile("rb") as lines:
            self._connection.settimeout(GREETING_S)
            while line := lines.readline(MAX_LINE_BYTES):
                self._connection.settimeout(None)
                yield _MESSAGE.validate_json(line)

    def hang_up(self) -> None:
        with suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)

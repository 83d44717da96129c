"""The agent's list of its site's further machines. It admits only those that `client.toml` names.

They must also prove that they have its secret.
"""

import logging
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from murmur import __version__
from murmur.engine.task.job import Cancelled
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.commands import command_line
from murmur.protocol.system.files import whole_file

from ..settings import MACHINES_PORT, Settings
from .secret import FILE as SECRET_FILE
from .secret import is_same_proof, new_nonce, proof
from .wire import Challenge, End, Hello, Message, Proof, Refusal, Welcome, Wire

log = logging.getLogger(__name__)

WAIT_S = 900.0  # how long a job waits for a machine; servers with GPUs need minutes to boot
POLL_S = 0.25
CONNECTED_FILE = "connected-machines"  # in the agent's working folder, for `murmur client status`


@dataclass(eq=False, slots=True)
class Member:
    """One connection of a further machine. `groups` are those whose ranks run there."""

    name: str
    gpus: int
    wire: Wire
    groups: set[str] = field(default_factory=set[str])
    is_connected: bool = True


class Roster:
    """Accepts the machines' connections in the background. All trainers of an agent share it."""

    def __init__(
        self, names: Sequence[str], port: int, workdir: Path, wait_s: float = WAIT_S, *, secret: bytes
    ) -> None:
        """Listen on all addresses. Raise OperatorError if the port is not free."""
        self._names = tuple(names)
        self._wait_s = wait_s
        self._secret = secret
        self._members: dict[str, Member] = {}
        self._closed = threading.Event()
        self._listener = _listen(port)
        self.port: int = self._listener.getsockname()[1]

        self._command = join_command(self.port)
        self._file = workdir / CONNECTED_FILE
        self._file_lock = threading.Lock()
        self._publish()
        self._log_missing(self._names)
        threading.Thread(target=self._accept, name="machines", daemon=True).start()

    def wait_for_all(self, given_up: Callable[[], bool]) -> list[Member]:
        """Return all machines in the order of their names in the settings, once they are connected.

        Raises:
            Cancelled: `given_up` returned True.
            OperatorError: A machine has not connected in time.
        """
        deadline = time.monotonic() + self._wait_s
        logged: list[str] = []
        while missing := [name for name in self._names if not self._is_connected(name)]:
            if given_up():
                raise Cancelled("the job was cancelled before its machines connected")
            if time.monotonic() > deadline:
                raise OperatorError(
                    f"{', '.join(missing)} has not joined this agent: run `{self._command}` there",
                    public="one of this site's machines has not joined its agent",
                )
            if missing != logged:
                self._log_missing(missing)
                logged = missing
            time.sleep(POLL_S)
        return [self._members[name] for name in self._names]

    def close(self) -> None:
        self._closed.set()
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread that accepts
        self._listener.close()
        for member in list(self._members.values()):
            member.wire.hang_up()

    def _is_connected(self, name: str) -> bool:
        return name in self._members and self._members[name].is_connected

    def _publish(self) -> None:
        with self._file_lock, suppress(OSError), whole_file(self._file) as file:
            file.write("\n".join(filter(self._is_connected, self._names)).encode())

    def _log_missing(self, names: Sequence[str]) -> None:
        log.info("waiting for machines", extra={"machines": ", ".join(names), "run_there": self._command})

    def _accept(self) -> None:
        while not self._closed.is_set():
            try:
                connection, _ = self._listener.accept()
            except OSError:
                self._closed.wait(POLL_S)
            else:
                threading.Thread(target=self._converse, args=(connection,), name="machine", daemon=True).start()

    def _converse(self, connection: socket.socket) -> None:
        with connection, suppress(OSError):
            wire = Wire(connection)
            messages = wire.messages()
            hello = next(messages, None)
            member = self._admit(wire, hello, messages) if isinstance(hello, Hello) else None
            if member is None:
                return

            for message in messages:
                if isinstance(message, End):
                    member.groups.discard(message.group)
            member.is_connected = False
            if self._members[member.name] is member and not self._closed.is_set():
                self._publish()
                log.warning("a machine is gone", extra={"machine": member.name})

    def _admit(self, wire: Wire, hello: Hello, messages: Iterator[Message]) -> Member | None:
        """Welcome a machine, or turn it away and return None."""
        address = wire.peer_address
        addresses = {name: _addresses_of(name) for name in self._names}
        name = next((name for name in self._names if address in addresses[name]), None)
        if name is None and not all(addresses.values()):  # the name server may be back at the machine's next attempt
            unknown = [name for name in self._names if not addresses[name]]
            log.warning("the name of a machine is unknown", extra={"machines": ", ".join(unknown)})
            return None
        if name is None:
            return _refuse(wire, f"add {address} to `machines` in the agent's client.toml, and restart the agent")
        if hello.version != __version__:
            return _refuse(wire, f"the agent has Murmur {__version__}: install the same on {name}")
        if remedy := self._check_secret(wire, hello, messages):
            return _refuse(wire, remedy)

        if self._is_connected(name):  # after a quick reboot, the old connection still looks alive
            earlier = self._members[name].wire
            earlier.send(Refusal(why=f"another `murmur client ranks` on {name} has replaced this one"))
            earlier.hang_up()
        wire.send(Welcome())
        member = Member(name, hello.gpus, wire)
        self._members[name] = member
        self._publish()
        log.info("a machine has joined", extra={"machine": name, "gpus": hello.gpus})
        return member

    def _check_secret(self, wire: Wire, hello: Hello, messages: Iterator[Message]) -> str:
        """Exchange the proofs of the secret, and return what to do if the machine has another; otherwise ""."""
        remedy = f"copy {SECRET_FILE} from the agent's folder to the machine, and run `{self._command}` there"
        nonce = new_nonce()
        wire.send(Challenge(nonce=nonce, proof=proof(self._secret, "agent", hello.nonce, nonce)))
        answer = next(messages, None)
        expected = proof(self._secret, "machine", hello.nonce, nonce)
        return "" if isinstance(answer, Proof) and is_same_proof(answer.proof, expected) else remedy


def join_command(port: int) -> str:
    """Return the command with which a further machine joins the agent on this one."""
    host = socket.gethostname()
    agent = host if port == MACHINES_PORT else f"{host}:{port}"
    return command_line("murmur", "client", "ranks", agent=agent, secret=SECRET_FILE)


def missing_machines(settings: Settings) -> list[str]:
    """Return the machines that the site's running agent waits for."""
    file = settings.workdir / CONNECTED_FILE
    connected = file.read_text().splitlines() if file.exists() else []
    return [name for name in settings.machines if name not in connected]


def _refuse(wire: Wire, remedy: str) -> None:
    log.warning("a machine was refused", extra={"address": wire.peer_address, "remedy": remedy})
    wire.send(Refusal(why=f"the agent refuses this machine: {remedy}"))


def _listen(port: int) -> socket.socket:
    try:
        if socket.has_dualstack_ipv6():
            return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
        return socket.create_server(("", port))
    except OSError as error:
        raise OperatorError(
            f"cannot listen on port {port}: {error.strerror}; set another machines_port in client.toml"
        ) from None


def _addresses_of(name: str) -> set[str]:
    try:
        return {str(address[0]) for *_, address in socket.getaddrinfo(name, None)}
    except OSError, UnicodeError:
        return set()

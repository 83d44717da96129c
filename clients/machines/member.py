"""A further machine of a site: it stays connected to the agent, and starts and ends ranks as the agent says."""

import logging
import os
import queue
import shutil
import socket
import threading
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import NoReturn
from urllib.parse import urlsplit

from murmur import __version__
from murmur.engine.machine.fork_server import start_fork_server
from murmur.engine.machine.gpus import gpu_count
from murmur.engine.processes import RANK_MODULES
from murmur.protocol.errors import OperatorError

from ..settings import MACHINES_PORT
from .local_ranks import LocalRanks, places
from .secret import FILE, is_same_proof, new_nonce, proof
from .wire import GREETING_S, Challenge, End, Hello, Message, Proof, Refusal, Start, Welcome, Wire

log = logging.getLogger(__name__)

RETRY_S = 2.0  # between two attempts to connect
WATCH_S = 0.5  # between two checks of the ranks


def serve(agent: str, secret: bytes) -> NoReturn:
    """Work for the agent at HOST or HOST:PORT, and wait whenever it is away.

    Raises:
        OperatorError: The agent refuses this machine, or lacks the `secret`.
    """
    host, port = _parse_address(agent)
    prefix = f"murmur-ranks-{os.getuid()}-{host}-{port}-"
    for leftover in Path(gettempdir()).glob(f"{prefix}*"):  # copies of a model, after a power loss
        shutil.rmtree(leftover, ignore_errors=True)

    start_fork_server(RANK_MODULES)
    logged_cause = ""
    while True:
        try:
            with (
                socket.create_connection((host, port), GREETING_S) as connection,
                TemporaryDirectory(prefix=prefix) as scratch,
            ):
                was_welcome = _follow(Wire(connection), Path(scratch), secret)
        except OSError as error:
            cause = f"{error.strerror or error}: check that it runs, and that its client.toml has `machines`"
        else:
            cause = "the connection ended" if was_welcome else "the connection was closed: see the agent's log"

        if cause != logged_cause:
            log.warning("waiting for the agent", extra={"host": host, "port": port, "why": cause})
        logged_cause = cause
        time.sleep(RETRY_S)


def _parse_address(agent: str) -> tuple[str, int]:
    with suppress(ValueError):
        parts = urlsplit(f"//{agent}")
        if parts.hostname and not parts.path:
            return parts.hostname, parts.port or MACHINES_PORT
    raise OperatorError(f"--agent {agent} is not the HOST or HOST:PORT of the agent's machine")


def _follow(wire: Wire, scratch: Path, secret: bytes) -> bool:
    """Do what the agent says until the connection ends, then end all ranks. Return whether an agent answered."""
    inbox = _read_in_background(wire)
    groups: dict[str, LocalRanks] = {}
    was_welcome = False
    nonce = new_nonce()
    wire.send(Hello(version=__version__, gpus=gpu_count(), nonce=nonce))
    try:
        if not _exchange_proofs(wire, inbox.get(), secret, nonce):
            return False
        while True:
            try:
                message = inbox.get(timeout=WATCH_S)
            except queue.Empty:
                _report_losses(groups, wire)
                continue

            match message:
                case Welcome():
                    was_welcome = True
                    log.info("joined the agent", extra={"address": wire.peer_address})
                case Start():
                    groups[message.group] = LocalRanks()
                    for place in places(message, wire.peer_address, scratch):
                        groups[message.group].start(place)
                    log.info("ranks started", extra={"here": message.processes, "in_all": message.world})
                case End():
                    if ranks := groups.pop(message.group, None):
                        ranks.end()
                case Refusal():
                    raise OperatorError(message.why)
                case _:
                    return was_welcome
    finally:
        wire.hang_up()
        for ranks in groups.values():
            ranks.end()


def _exchange_proofs(wire: Wire, first_message: Message | None, secret: bytes, nonce: str) -> bool:
    """Check the agent's proof, and send this machine's. Return False if the connection has ended."""
    match first_message:
        case None:
            return False
        case Refusal(why=why):
            raise OperatorError(why)
        case Challenge() if is_same_proof(first_message.proof, proof(secret, "agent", nonce, first_message.nonce)):
            wire.send(Proof(proof=proof(secret, "machine", nonce, first_message.nonce)))
            return True
        case _:
            raise OperatorError(
                f"the agent at {wire.peer_address} doesn't have this machine's secret: check the address, and copy "
                f"{FILE} from the agent's folder again"
            )


def _report_losses(groups: dict[str, LocalRanks], wire: Wire) -> None:
    for group, ranks in list(groups.items()):
        if not ranks.alive:
            wire.send(End(group=group))
            groups.pop(group).end()


def _read_in_background(wire: Wire) -> queue.SimpleQueue[Message | None]:
    """Return a queue that gets the agent's messages, and then None."""
    inbox = queue.SimpleQueue[Message | None]()

    def read() -> None:
        for message in wire.messages():
            inbox.put(message)
        inbox.put(None)

    threading.Thread(target=read, name="agent", daemon=True).start()
    return inbox

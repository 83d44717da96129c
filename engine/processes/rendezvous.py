"""How launched ranks find each other: their store, the keys of this start, and their network interface."""

import logging
import os
import secrets
import socket
import time
from datetime import timedelta
from typing import Any

import psutil
import torch.distributed as dist

from murmur.protocol.errors import OperatorError

from ..compute.ranks import Store
from ..machine.launchers import LaunchedRank

log = logging.getLogger(__name__)

JOIN_TIMEOUT_S = 600.0  # for all ranks to arrive
POLL_S = 0.05
REMINDER_S = 30.0  # between two log lines about missing ranks

_stores: Any = dist  # torch's stubs lack its documented stores


class Rendezvous:
    """A rank's connection to the key-value store. Rank 0 hosts the store unless the launcher does.

    A launcher's store outlives its ranks, so each start needs its own keys. Rank 0 names the start, because the
    launchers of two machines may count their restarts differently.

    Attributes:
        port: The store's port. If rank 0 is given the port 0, the system chooses one.
        store: The keys of this start.
    """

    def __init__(self, place: LaunchedRank) -> None:
        """Connect. Ranks other than 0 then wait until rank 0 calls `gather`."""
        self._place = place
        try:
            self._all_keys = _stores.TCPStore(
                place.host,
                place.port,
                is_master=place.rank == 0 and not place.served,
                timeout=timedelta(seconds=JOIN_TIMEOUT_S),
                wait_for_workers=False,
            )
            self._start = secrets.token_hex(8) if place.rank == 0 else self._ask_for_start()
        except (RuntimeError, dist.DistError) as error:
            raise OperatorError(
                f"rank {place.rank} cannot reach the other ranks at {place.host}:{place.port}: "
                f"{str(error).splitlines()[0]}. Set --rendezvous host:port to rank 0's machine"
            ) from None
        self.port: int = self._all_keys.port
        self.store: Store = _stores.PrefixStore(f"murmur/{self._start}", self._all_keys)

    def gather(self) -> None:
        """Wait for the other ranks, and point Gloo and NCCL at their network. Raise OperatorError if one is late."""
        if self._place.rank == 0:
            self._admit_ranks()
        else:
            self.store.set(f"arrived/{self._place.rank}", "")

        if interface := interface_towards(self._store_address()):
            os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
            os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={interface}")  # without "=", it is a prefix

    def _ask_for_start(self) -> str:
        ticket = secrets.token_hex(8)  # an earlier start has not answered this one
        self._all_keys.set(f"murmur/ticket/{self._place.rank}", ticket)
        return self._all_keys.get(f"murmur/start/{ticket}").decode()

    def _admit_ranks(self) -> None:
        """Answer each rank's newest ticket until that rank has arrived."""
        began = time.monotonic()
        reminded = began
        missing = list(range(1, self._place.world))
        while missing := [rank for rank in missing if not self.store.check([f"arrived/{rank}"])]:
            for rank in missing:
                if self._all_keys.check([f"murmur/ticket/{rank}"]):
                    ticket = self._all_keys.get(f"murmur/ticket/{rank}").decode()
                    self._all_keys.set(f"murmur/start/{ticket}", self._start)

            now = time.monotonic()
            if now > began + JOIN_TIMEOUT_S:
                raise OperatorError(f"the ranks {missing} have not reached port {self.port} of rank 0's machine")
            if now > reminded + REMINDER_S:
                log.warning("waiting for other ranks", extra={"ranks": missing, "port": self.port})
                reminded = now
            time.sleep(POLL_S)

    def _store_address(self) -> str:
        """Return the store's IP address as the last rank sees it. Debian resolves a machine's own name to 127.0.1.1."""
        place = self._place
        if place.rank == place.world - 1:
            with socket.create_connection((place.host, self.port)) as connection:
                self.store.set("address", connection.getpeername()[0])
        return self.store.get("address").decode()


def interface_towards(address: str) -> str:
    """Return the network interface from which this machine reaches an IP address, or "" if there is none."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as route:
        if route.connect_ex((address, 1)):  # only chooses a route, and sends nothing
            return ""
        own_address = route.getsockname()[0]

    for interface, entries in psutil.net_if_addrs().items():
        if any(entry.address == own_address for entry in entries):
            return interface
    return ""

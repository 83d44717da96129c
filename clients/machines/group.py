"""One group of ranks on all machines of a site, as its trainer sees it."""

import secrets
import socket
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from murmur.engine.machine.gpus import gpu_count
from murmur.protocol.errors import OperatorError

from ..trainer.multi_node import NodeRanks
from .local_ranks import LocalRanks, places
from .roster import Member
from .wire import End, Start

STORE_S = 120.0  # for rank 0 to open its store
CAUSE_WAIT_S = 3.0  # for rank 0 to report why another rank has ended


class MachineRanks(NodeRanks):
    """Ranks that the agent starts itself. Rank 0 reports for all, but only the agent notices a lost machine."""

    def __init__(
        self, members: Sequence[Member], processes: int | Literal["auto"], task: Mapping[str, Any], folder: Path
    ) -> None:
        """Start `processes` ranks on this machine and on each member, for a trainer with this folder."""
        self._members = members
        self._id = secrets.token_hex(8)
        self._local = LocalRanks()
        self._lost_at: float | None = None

        names = [socket.gethostname(), *(member.name for member in members)]
        gpus = [gpu_count(), *(member.gpus for member in members)]
        if any(gpus) and not all(gpus):
            raise OperatorError(f"{names[gpus.index(0)]} has no GPU, so it can't train with machines that have one")
        self._counts = [(count or 1) if processes == "auto" else processes for count in gpus]
        self._machine_of_rank = [name for name, count in zip(names, self._counts, strict=True) for _ in range(count)]

        # Rank 0 comes first, because it chooses the store's port.
        host = members[0].wire.own_address
        first_place = places(self._part(0, port=0), host)[0]
        link = self._local.start(first_place, folder)
        link.poll(STORE_S)
        super().__init__(link, {**task, "has_copies_of_data": True})
        if self.greeting is None:
            self.end()
            raise OperatorError("the first training process has not started: see the agent's log")

        port = int(self.greeting["port"])
        for place in places(self._part(0, port), host)[1:]:
            self._local.start(place)
        for node, member in enumerate(members, 1):
            member.groups.add(self._id)
            member.wire.send(self._part(node, port))

    @property
    def alive(self) -> bool:
        return self._is_complete() and super().alive

    def receive(self, timeout_s: float) -> list[tuple[int, dict[str, Any]]]:
        messages = super().receive(timeout_s)
        for rank, message in messages:
            if rank and "failed" in message:
                report = message["failed"].get("problem", message["failed"])
                report["detail"] = f"on {self._machine_of_rank[rank]}: {report['detail']}"

        if not self._is_complete():
            self._lost_at = self._lost_at or time.monotonic()
            if time.monotonic() > self._lost_at + CAUSE_WAIT_S:
                messages.append((0, {"died": "a machine of this site, or its process, is gone", "signal": 1}))
        return messages

    def end(self) -> None:
        for member in self._members:
            member.groups.discard(self._id)
            member.wire.send(End(group=self._id))
        self._local.end()
        super().end()

    def _is_complete(self) -> bool:
        return self._local.alive and all(member.is_connected and self._id in member.groups for member in self._members)

    def _part(self, node: int, port: int) -> Start:
        return Start(
            group=self._id,
            port=port,
            node=node,
            nodes=len(self._counts),
            first_rank=sum(self._counts[:node]),
            processes=self._counts[node],
            world=sum(self._counts),
        )

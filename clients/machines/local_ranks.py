"""The ranks of a group that run on this machine."""

import os
import shutil
import threading
from collections.abc import Mapping
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

from murmur.engine.machine.fork_server import ForkedProcess, fork
from murmur.engine.machine.gpus import rank_environment
from murmur.engine.machine.launchers import LaunchedRank
from murmur.engine.processes import RANK_MODULES
from murmur.engine.processes.agent_link import PipedAgent, SocketLink
from murmur.protocol.system.forks import set_environment

from .wire import Start


def places(start: Start, host: str, scratch: Path | None = None) -> list[LaunchedRank]:
    """Return the places of a machine's ranks. `host` is the address at which it reaches the agent's machine."""
    return [
        LaunchedRank(
            rank=start.first_rank + local,
            world=start.world,
            local=local,
            local_world=start.processes,
            node=start.node,
            nodes=start.nodes,
            host=host,
            port=start.port,
            start=start.group,
            scratch=scratch,
        )
        for local in range(start.processes)
    ]


class LocalRanks:
    """Forked ranks, which also end when this process does."""

    def __init__(self) -> None:
        self._processes: dict[LaunchedRank, ForkedProcess] = {}

    def start(self, place: LaunchedRank, folder: Path | None = None) -> Connection:
        """Fork a rank, and return the link to it. Only rank 0 has the trainer's `folder`, and answers."""
        process = fork(partial(_run_rank, place, folder, rank_environment(place.local_world)), RANK_MODULES)
        self._processes[place] = process
        return process.link

    @property
    def alive(self) -> bool:
        return all(process.wait(0) is None for process in self._processes.values())

    def end(self) -> None:
        """Kill the ranks, and delete their copies of the model."""
        for process in self._processes.values():
            process.kill()
        for place, process in self._processes.items():
            process.close()
            shutil.rmtree(place.copies_folder, ignore_errors=True)
        self._processes = {}


def _run_rank(place: LaunchedRank, folder: Path | None, environment: Mapping[str, str], link: Connection) -> None:
    set_environment(environment)

    from murmur.engine.processes.multi_node import serve_agent
    from murmur.engine.processes.rank_process import start_logging

    def end_with_link() -> None:
        link.poll(None)
        shutil.rmtree(place.copies_folder, ignore_errors=True)
        os._exit(1)

    start_logging()
    if folder is None:
        threading.Thread(target=end_with_link, name="link", daemon=True).start()
    serve_agent(place, PipedAgent(SocketLink(link), folder) if folder else None)

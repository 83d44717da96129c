"""A rank's entry point, to which the agent can refer without importing torch."""

from collections.abc import Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from murmur.protocol.system.forks import set_environment


def run_rank(
    rank: int,
    world: int,
    reference: str,
    options: Mapping[str, Any],
    rendezvous: Path,
    environment: Mapping[str, str],
    link: Connection,
) -> None:
    """Set a new rank's environment variables, and run its jobs."""
    set_environment(environment)

    from murmur.engine.processes.rank_process import main

    main(rank, world, reference, options, link, rendezvous)

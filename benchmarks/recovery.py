"""Time from starting a new process after SIGKILL to the first answered poll, with 100 clients and a 100 MB model."""

import asyncio
import contextlib
import tempfile
import time
from pathlib import Path
from typing import Any

from .process import Coordinator
from .report import Figure, median, note
from .runs import Scale, start_run
from .swarm import Agent, each, enrol, run

RETRY_S = 0.01  # agents pause longer (with jitter), which is independent of the coordinator


def measure(scale: Scale) -> list[Figure]:
    """Median over several kills in one run, each while every client waits in a long poll."""
    kills, clients, size = (1, 5, 1 << 20) if scale.quick else (5, 100, 100_000_000)
    with tempfile.TemporaryDirectory(dir=scale.folder) as folder:
        coordinator = Coordinator(Path(folder), scale.postgres)
        agents = enrol(coordinator.url, clients)
        with coordinator:
            return run(_measure(coordinator, agents, kills, size))


async def _measure(coordinator: Coordinator, agents: list[Agent], kills: int, size: int) -> list[Figure]:
    """The clients start round 1 and never deliver, so every kill finds the run in the same state."""
    await each(agents, lambda agent: agent.connect(coordinator.port))
    polls = [asyncio.ensure_future(agent.work()) for agent in agents]
    name = await asyncio.to_thread(start_run, coordinator, size, clients=len(agents))
    assignments = list(await asyncio.gather(*polls))
    assignment_ids = {work["id"] for work in assignments}
    first_back_s: list[float] = []
    all_back_s: list[float] = []
    for _ in range(kills):
        waiting = [
            asyncio.ensure_future(_survive(coordinator, *pair)) for pair in zip(agents, assignments, strict=True)
        ]
        await asyncio.sleep(1)
        await asyncio.to_thread(coordinator.kill)
        start_s = time.monotonic()
        coordinator.start(wait=False)
        returns = await asyncio.gather(*waiting)
        assignments = [work for _, work in returns]
        first_back_s.append(min(returned_at for returned_at, _ in returns) - start_s)
        all_back_s.append(max(returned_at for returned_at, _ in returns) - start_s)
        if {work["id"] for work in assignments} != assignment_ids:
            raise RuntimeError("after the kill the clients were asked for something else")
        note(f"recovery: first answer after {first_back_s[-1]:.2f} s, all {len(agents)} after {all_back_s[-1]:.2f} s")
    for agent in agents:
        agent.close()
    state = coordinator.ask_database("SELECT state FROM run WHERE id = ?", name)
    if state != "running":
        raise RuntimeError(f"the run is {state}")
    conditions = f"median of {kills} kills, {len(agents)} clients, a model of {size / 1e6:.0f} MB"
    return [
        Figure(name="recovery", value=median(first_back_s), unit="s", below=3, note=conditions),
        Figure(name="recovery_of_all", value=median(all_back_s), unit="s", note="until the last client was answered"),
    ]


async def _survive(coordinator: Coordinator, agent: Agent, work: dict[str, Any]) -> tuple[float, dict[str, Any]]:
    """Wait for an assignment's next step until the connection breaks, then connect and poll until answered.

    Returns the time of that answer, and the assignment. It is the same one again, because this agent has lost it.
    """
    path = f"/v1/assignments/{work['id']}/step?fence={work['fence']}"
    with contextlib.suppress(OSError):
        while True:
            await agent.bearer("GET", path)
    while True:
        with contextlib.suppress(OSError):
            await agent.connect(coordinator.port)
            assignment = await agent.work()
            return time.monotonic(), assignment
        await asyncio.sleep(RETRY_S)

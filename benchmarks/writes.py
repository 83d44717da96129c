"""Acknowledged database writes per second: heartbeats from 64 connections, each answered after its commit."""

import asyncio
import json
import os
import tempfile
import time
from pathlib import Path

from .process import Coordinator
from .report import Figure, median, note, percentile
from .runs import Scale, start_run
from .swarm import Agent, each, enrol, run

CONNECTIONS = 64


def measure(scale: Scale) -> list[Figure]:
    """Rate and 99th percentile over several runs, and the rate at which the disk syncs a page."""
    runs, seconds = (1, 0.5) if scale.quick else (5, 6.0)
    with tempfile.TemporaryDirectory(dir=scale.folder) as folder:
        coordinator = Coordinator(Path(folder), scale.postgres)
        agents = enrol(coordinator.url, CONNECTIONS)
        with coordinator:
            return run(_measure(coordinator, agents, runs, seconds))


async def _measure(coordinator: Coordinator, agents: list[Agent], runs: int, seconds: float) -> list[Figure]:
    await each(agents, lambda agent: agent.connect(coordinator.port))
    polls = [asyncio.ensure_future(agent.work()) for agent in agents]
    name = await asyncio.to_thread(start_run, coordinator, 4096, clients=len(agents))
    assignments = {
        work["id"]: (agent, work["fence"]) for agent, work in zip(agents, await asyncio.gather(*polls), strict=True)
    }
    step = dict.fromkeys(assignments, 0)
    rates: list[float] = []
    slow_ms: list[float] = []
    syncs: list[float] = []

    async def write(assignment: str, deadline_s: float, durations: list[float]) -> None:
        agent, fence = assignments[assignment]
        path = f"/v1/assignments/{assignment}/progress?fence={fence}"
        while (start := time.monotonic()) < deadline_s:
            step[assignment] += 1
            body = json.dumps({"phase": "training", "step": step[assignment], "steps": 1 << 30, "bytes": 0}).encode()
            await agent.bearer("POST", path, body)
            durations.append(time.monotonic() - start)

    await asyncio.gather(*(write(a, time.monotonic() + 0.5, []) for a in assignments))  # warm-up
    for _ in range(runs):
        syncs.append(_sync_rate(coordinator.data, min(1.0, seconds)))
        durations: list[float] = []
        start_s = time.monotonic()
        await asyncio.gather(*(write(a, start_s + seconds, durations) for a in assignments))
        rates.append(len(durations) / (time.monotonic() - start_s))
        slow_ms.append(percentile(durations, 0.99) * 1000)
        _check(coordinator, name, step)
        note(f"writes: {rates[-1]:,.0f}/s, p99 {slow_ms[-1]:.0f} ms; the disk syncs {syncs[-1]:,.0f}/s")
    for agent in agents:
        agent.close()
    return [
        Figure(name="writes", value=median(rates), unit="/s", at_least=1500, note=f"{CONNECTIONS} connections"),
        Figure(name="writes_p99", value=median(slow_ms), unit="ms", below=150),
        Figure(name="disk_syncs", value=median(syncs), unit="/s", note="4 KB appended and fdatasync'ed, one at a time"),
    ]


def _check(coordinator: Coordinator, run: str, step: dict[str, int]) -> None:
    """Check that every acknowledged step is in the database, read by another process."""
    for assignment, reported_step in step.items():
        stored_step = coordinator.ask_database("SELECT step FROM assignment WHERE id = ? AND run = ?", assignment, run)
        if stored_step != reported_step:
            raise RuntimeError(f"{assignment}: step {reported_step} was acknowledged, the database has {stored_step}")


def _sync_rate(folder: Path, seconds: float) -> float:
    page = os.urandom(4096)
    count = 0
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        start_s = time.monotonic()
        while time.monotonic() - start_s < seconds:
            file.write(page)
            os.fdatasync(file.fileno())
            count += 1
        return count / (time.monotonic() - start_s)

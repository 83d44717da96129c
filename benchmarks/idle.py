"""Cost of waiting agents: memory and CPU of one process with many open long polls."""

import asyncio
import tempfile
import time
from pathlib import Path

from .process import Coordinator, allow_files, at_rest
from .report import Figure, note
from .runs import Scale
from .swarm import WAIT_S, Agent, each, enrol, run

SETTLE_S = 90.0  # timeout for the coordinator to become idle after the last poll was sent


def measure(scale: Scale) -> list[Figure]:
    """RSS and CPU over a minute, while every agent waits in a long poll."""
    agents_count, seconds = (200, 2.0) if scale.quick else (scale.agents, 60.0)
    allow_files(agents_count)
    with tempfile.TemporaryDirectory(dir=scale.folder) as folder:
        coordinator = Coordinator(Path(folder), scale.postgres)
        agents = enrol(coordinator.url, agents_count)
        with coordinator:
            return run(_measure(coordinator, agents, seconds, settle_s=2.0 if scale.quick else SETTLE_S))


async def _measure(coordinator: Coordinator, agents: list[Agent], seconds: float, *, settle_s: float) -> list[Figure]:
    await asyncio.sleep(2)  # wait until the aggregation worker has imported torch
    idle_memory = coordinator.memory()
    await each(agents, lambda agent: agent.connect(coordinator.port))
    answer_count = 0

    async def park(agent: Agent) -> None:
        nonlocal answer_count
        while True:
            await agent.poll()
            answer_count += 1

    start_s = time.monotonic()
    start_cpu_s = coordinator.cpu_s()
    open_polls = [asyncio.ensure_future(park(agent)) for agent in agents]
    try:
        await at_rest(coordinator, settle_s)
        note(f"idle: {len(agents)} polls at rest after {time.monotonic() - start_s:.1f} s, measuring for {seconds:g} s")
        cost = (coordinator.cpu_s() - start_cpu_s) / (len(agents) + answer_count)
        answers_before = answer_count
        cpu = coordinator.cpu_s()
        start = time.monotonic()
        await asyncio.sleep(seconds)
        elapsed_s = time.monotonic() - start
        share = (coordinator.cpu_s() - cpu) / elapsed_s
        memory = coordinator.memory()
    finally:
        for task in open_polls:
            task.cancel()
        outcomes = await asyncio.gather(*open_polls, return_exceptions=True)
        for agent in agents:
            agent.close()
    errors = [error for error in outcomes if not isinstance(error, asyncio.CancelledError)]
    if errors:
        raise RuntimeError(f"{len(errors)} of {len(agents)} polls failed, the first one with {errors[0]!r}")
    per_agent = (memory["anonymous"] - idle_memory["anonymous"]) * 1000 / len(agents)
    steady = share * 100 + (0 if answer_count > answers_before else len(agents) / WAIT_S * cost * 100)
    conditions = f"{len(agents):,} parked polls, over {elapsed_s:.0f} s"
    return [
        Figure(name="idle_rss", value=memory["rss"], unit="MB", below=400, note=conditions),
        Figure(name="idle_cpu", value=share * 100, unit="% of a core", below=3, note=conditions),
        Figure(name="idle_per_agent", value=per_agent, unit="KB", note="of anonymous memory"),
        Figure(name="idle_poll_cost", value=cost * 1000, unit="ms", note="CPU of taking in one poll and parking it"),
        Figure(name="idle_cpu_with_repolls", value=steady, unit="% of a core", note=f"one each {WAIT_S} s"),
        Figure(
            name="idle_answered",
            value=(answer_count - answers_before) / elapsed_s,
            unit="polls/s",
            note="0 when all stay parked",
        ),
        Figure(name="idle_rss_without_agents", value=idle_memory["rss"], unit="MB"),
        Figure(name="idle_rss_of_the_summing_process", value=coordinator.helpers_rss_mb(), unit="MB"),
    ]

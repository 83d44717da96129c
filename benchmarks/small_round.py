"""Overhead of a round without training: ten agents deliver a tiny update at the same time."""

import asyncio
import contextlib
import hashlib
import itertools
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import TypeAdapter

from murmur.privacy.client import ClientSession, Policy
from murmur.privacy.terms import block_of, context_of
from murmur.protocol.messages import Assignment
from murmur.protocol.tensors import Layout, masked_layout

from .process import Coordinator
from .report import Figure, median, note
from .runs import METRICS, Scale, layout_of, start_run, update_of, wait_for_version
from .swarm import Agent, Refused, each, enrol, run

AGENTS = 10
MODEL_BYTES = 256
LIMIT_S = 120.0
_assignment: TypeAdapter[Assignment] = TypeAdapter(Assignment)


def measure(scale: Scale) -> list[Figure]:
    """Seconds from one committed version to the next, median over the rounds of a run; plain and masked."""
    rounds, agents = (3, 3) if scale.quick else (12, AGENTS)
    timings = {secure: _rounds(scale, agents, rounds, secure=secure) for secure in (False, True)}
    note = f"{agents} agents, {rounds} rounds"
    return [
        Figure(name="overhead", value=timings[False], unit="s", below=0.3, note=note),
        Figure(
            name="overhead_masked", value=timings[True], unit="s", note=f"{note}; the agents' cryptography included"
        ),
    ]


def _rounds(scale: Scale, count: int, rounds: int, *, secure: bool) -> float | None:
    with tempfile.TemporaryDirectory(dir=scale.folder) as folder:
        coordinator = Coordinator(Path(folder), scale.postgres)
        agents = enrol(coordinator.url, count)
        with coordinator:
            return run(_measure(coordinator, agents, rounds, secure=secure))


async def _measure(coordinator: Coordinator, agents: list[Agent], rounds: int, *, secure: bool) -> float | None:
    await asyncio.sleep(2)  # wait until the aggregation worker has imported torch
    await each(agents, lambda agent: agent.connect(coordinator.port))
    part = _masked if secure else _plain

    async def work_on(agent: Agent) -> None:
        while True:
            await part(agent, await agent.work())

    workers = [asyncio.ensure_future(work_on(agent)) for agent in agents]
    recipe_fields = {"clients": len(agents), "rounds": rounds + 1, "secure": secure}
    name = await asyncio.to_thread(start_run, coordinator, MODEL_BYTES, **recipe_fields)
    deadline_s = time.monotonic() + LIMIT_S
    committed = asyncio.ensure_future(
        asyncio.to_thread(wait_for_version, coordinator, name, rounds + 1, until=deadline_s)
    )
    await asyncio.wait([committed, *workers], return_when=asyncio.FIRST_COMPLETED)
    for worker in workers:
        if worker.done():
            raise RuntimeError("an agent failed") from worker.exception()
        worker.cancel()
    await asyncio.gather(*workers, return_exceptions=True)
    for agent in agents:
        agent.close()
    if not await committed:
        note(f"overhead: {rounds + 1} rounds took more than {LIMIT_S:.0f} s; the median is that of those that ended")
    commit_times = coordinator.column("SELECT created_at FROM version WHERE run = ? AND n > 0 ORDER BY n", name)
    round_times = [after - before for before, after in itertools.pairwise(commit_times)]
    return median(round_times) if round_times else None


async def _plain(agent: Agent, work: dict[str, Any]) -> None:
    if work["kind"] == "evaluate":
        return await _evaluated(agent, work)
    await agent.blob(work["model"])
    accepted = await agent.deliver(work, *update_of(MODEL_BYTES, 0.0), METRICS, "?after=")
    _expect(await _next(agent, work, "", accepted), "done")


async def _masked(agent: Agent, work: dict[str, Any]) -> None:
    """All steps of secure aggregation, with the client's own state machine."""
    assignment = _assignment.validate_python(work)
    if assignment.secure is None or work["kind"] == "evaluate":
        return
    await agent.blob(work["model"])
    layout = layout_of(MODEL_BYTES)
    context = context_of(assignment, layout, assignment.secure)
    session = ClientSession(context, agent.name, agent.key, policy=Policy(), known={})
    roster = _expect(await _say(agent, work, "advert", session.advertise(), ""), "roster")
    session.open(_expect(await _say(agent, work, "shares", session.share(roster), "roster"), "inbox"))
    block = block_of(assignment, layout, assignment.secure)
    integers = np.zeros(0, np.int64)
    aux = block.encode(weight=1, clipped=0, metrics={"train_loss": (1.0, 1)}, integers=integers)
    masked = session.mask([np.zeros(context.dim, np.float32)], weight=1, aux=aux)
    update = masked_layout(context.dim, context.aux, context.ring_bits).header() + b"".join(masked)
    accepted = await agent.deliver(work, update, hashlib.sha256(update).hexdigest(), None, "?after=inbox")
    survivors = _expect(await _next(agent, work, "inbox", accepted), "survivors")
    # Unmasking starts when enough clients have revealed. The others find the round finished, or are late.
    step = await _say(agent, work, "agree", session.agree(survivors), "survivors")
    with contextlib.suppress(Refused):
        if step["kind"] == "reveal":
            step = await _say(agent, work, "reveal", session.reveal(step["body"]), "reveal")
        _expect(step, "done")


async def _evaluated(agent: Agent, work: dict[str, Any]) -> None:
    empty = Layout(()).header()
    await agent.deliver(work, empty, hashlib.sha256(empty).hexdigest(), {})


async def _say(agent: Agent, work: dict[str, Any], kind: str, body: str, after: str) -> dict[str, Any]:
    """Send an answer; returns the coordinator's next step."""
    path = f"/v1/assignments/{work['id']}/answers/{kind}?fence={work['fence']}&after={after}"
    return await _next(agent, work, after, await agent.signed(path, body))


async def _next(agent: Agent, work: dict[str, Any], after: str, accepted: dict[str, Any]) -> dict[str, Any]:
    """The next step: from the response to a message, or by long polling."""
    path = f"/v1/assignments/{work['id']}/step?fence={work['fence']}&after={after}"
    step = accepted.get("step")
    while step is None:
        step = await agent.bearer("GET", path, headers="Prefer: wait=300\r\n")
    return step


def _expect(step: dict[str, Any], expected_kind: str) -> str:
    """The body of a step, which must be of this kind."""
    if step["kind"] != expected_kind:
        raise RuntimeError(f"the coordinator said {step['kind']}, {expected_kind} should follow: {step['reason']}")
    return step["body"]

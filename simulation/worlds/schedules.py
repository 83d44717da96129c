"""Determines which updates create which version, and when, for synchronous and buffered asynchronous rounds.

Times depend only on devices, bytes and numbers of examples, so schedules can be computed before training.
"""

from __future__ import annotations

import heapq
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from murmur.aggregation.selection import select
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe

from .client_timing import ClientTiming, Load, play
from .devices import HOUR_S, Devices
from .settings import Buffered, World

_TIMINGS = 100  # limit per required update, for worlds in which hardly any client succeeds
Loads = Callable[[str], Load]  # a client's work in a round


@dataclass(frozen=True, kw_only=True, slots=True)
class Plan:
    """An attempt at a round. stints: all client work that ended in it, including late clients.

    asked: the cohort, in the order of ids; heard: those whose updates create version n. reason: why there is none.
    """

    n: int
    attempt: int
    begins_s: float
    ends_s: float
    asked: tuple[str, ...]
    heard: tuple[ClientTiming, ...]
    timings: tuple[ClientTiming, ...]
    reason: str = ""

    @property
    def cohort(self) -> tuple[str, ...]:
        """The clients whose updates count, in the order of ids."""
        return tuple(sorted({timing.client for timing in self.heard}))

    @property
    def partial(self) -> dict[str, int]:
        """The amount of work of those clients that completed only part of it."""
        return {timing.client: timing.units for timing in self.heard if timing.partial}

    @property
    def by_version(self) -> dict[int, tuple[str, ...]]:
        """The same clients by the version that they trained from, oldest first."""
        versions = sorted({timing.version for timing in self.heard})
        return {v: tuple(sorted(t.client for t in self.heard if t.version == v)) for v in versions}

    def staleness(self, version: int) -> int:
        """Number of versions created since this one."""
        return self.n - 1 - version


class RoundSchedule(Protocol):
    """Creates plans in order; the clock is at the end of the last one."""

    @property
    def oldest(self) -> int | None:
        """The oldest version from which a client still trains; None if there is none."""
        ...

    def plan(self, n: int, attempt: int) -> Plan: ...


def schedule(world: World, recipe: Recipe, devices: Devices, loads: Loads) -> RoundSchedule:
    """The schedule for a world; raises OperatorError if the recipe does not support it."""
    world.check(recipe)
    if world.buffered:
        return _Asynchronous(world, world.buffered, recipe, devices, loads)
    return _Synchronous(world, recipe, devices, loads)


class _Synchronous:
    """Synchronous rounds: each selects online clients, and closes when enough have delivered or others time out."""

    oldest = None

    def __init__(self, world: World, recipe: Recipe, devices: Devices, loads: Loads) -> None:
        self._world = world
        self._recipe = recipe
        self._devices = devices
        self._loads = loads
        self._now_s = world.starts_h * HOUR_S

    def plan(self, n: int, attempt: int) -> Plan:
        recipe = self._recipe
        cohort = self._recipe.cohort
        begins_s, there = self._gather(cohort.min)
        selected = select(there, recipe.asked, seed=recipe.seed, round=n, attempt=attempt)
        slow = self._stragglers(n, attempt, selected)
        timings = [self._timing(client, n, attempt, begins_s, slow.get(client)) for client in selected]
        counted = [t for t in timings if not t.lost and (self._keeps_partial or not t.partial)]
        ends_s = self._close(begins_s, timings, counted)
        heard = sorted((t for t in counted if t.uploaded_s <= ends_s + 1e-6), key=lambda t: (t.uploaded_s, t.client))
        if cohort.goal:
            heard = heard[: cohort.goal]
        reason = f"{len(heard)} of {len(selected)} clients delivered, {cohort.min} are needed"
        if len(heard) >= cohort.min:
            reason = ""
        self._now_s = ends_s
        return Plan(
            n=n,
            attempt=attempt,
            begins_s=begins_s,
            ends_s=ends_s,
            asked=selected,
            heard=tuple(heard),
            timings=tuple(timings),
            reason=reason,
        )

    def _gather(self, fewest: int) -> tuple[float, list[str]]:
        """The first time from now on with enough clients online, and these clients."""
        at_s = self._now_s
        while len(there := self._devices.there(at_s)) < fewest:
            at_s = self._devices.next_arrival(at_s)
            if at_s > self._now_s + self._devices.period_s:
                raise OperatorError(
                    f"there are never {fewest} clients online together (cohort.min): lower it, or set longer "
                    "hours (world.online, or the trace)"
                )
        return at_s, there

    @property
    def _keeps_partial(self) -> bool:
        return self._world.keeps_partial(self._recipe)

    def _timing(self, client: str, n: int, attempt: int, begins_s: float, slow: int | None) -> ClientTiming:
        world = self._world
        return play(
            world,
            self._devices[client],
            self._loads(client),
            client=client,
            version=n - 1,
            begins_s=begins_s,
            draw=random.Random(f"{self._recipe.seed}/world/{n}/{attempt}/{client}"),
            masked=self._recipe.secure.on,
            slow=slow,
            until_s=begins_s + world.deadline_s if world.deadline_s and self._keeps_partial else math.inf,
        )

    def _stragglers(self, n: int, attempt: int, asked: Sequence[str]) -> dict[str, int]:
        """The units of work that each straggler completes: fewer than all, and at least one if there are several."""
        draw = random.Random(f"{self._recipe.seed}/world/stragglers/{n}/{attempt}")
        slow = sorted(draw.sample(asked, round(self._world.stragglers * len(asked))))
        units = {client: self._loads(client).units for client in slow}
        return {client: draw.randint(1, n - 1) if n > 1 else 0 for client, n in units.items()}

    def _close(self, begins_s: float, timings: Sequence[ClientTiming], counted: Sequence[ClientTiming]) -> float:
        """When the round closes. It waits for updates that count, and for silent clients until their timeout."""
        goal = self._recipe.cohort.goal
        deadline_s = self._world.deadline_s
        delivered = sorted(t.uploaded_s for t in counted)
        given_up = [t.lost_s + self._recipe.cohort.patience_s for t in timings if t.lost]
        ends_s = max([*delivered, *given_up], default=max((t.ends_s for t in timings), default=begins_s))
        if goal and len(delivered) >= goal:
            ends_s = delivered[goal - 1]
        return min(ends_s, begins_s + deadline_s) if deadline_s else ends_s


class _Asynchronous:
    """Buffered asynchronous rounds: `cohort.size` clients train at a time, and a full buffer creates the next version.

    A client never trains twice from one version. It is replaced when it has delivered or timed out.
    """

    def __init__(self, world: World, buffered: Buffered, recipe: Recipe, devices: Devices, loads: Loads) -> None:
        self._world = world
        self._buffered = buffered
        self._recipe = recipe
        self._devices = devices
        self._loads = loads
        self._now_s = world.starts_h * HOUR_S
        self._working: set[str] = set()
        self._free: list[tuple[float, str, ClientTiming]] = []  # when each place becomes free
        self._newest: dict[str, int] = {}  # the version from which each client delivered last
        self._begun = 0
        if buffered.size > len(devices):
            raise OperatorError(
                f"world.buffered.size = {buffered.size} exceeds the number of clients: the federation has "
                f"{len(devices)} clients"
            )

    @property
    def oldest(self) -> int | None:
        return min((timing.version for _, _, timing in self._free), default=None)

    def plan(self, n: int, attempt: int) -> Plan:
        size = self._buffered.size
        begins_s = self._now_s
        heard = list[ClientTiming]()
        timings = list[ClientTiming]()
        most = _TIMINGS * max(size, self._recipe.cohort.size)
        while len(heard) < size and len(timings) < most:
            if (timing := self._next(n - 1)) is None:
                break
            timings.append(timing)
            too_stale = self._buffered.most_stale and n - 1 - timing.version > self._buffered.most_stale
            if not timing.lost and not too_stale:
                heard.append(timing)
        reason = ""
        if len(heard) < size:
            reason = f"{len(heard)} of {len(timings)} clients delivered, {size} are needed, and no more come"
        return Plan(
            n=n,
            attempt=attempt,
            begins_s=begins_s,
            ends_s=self._now_s,
            asked=tuple(sorted({timing.client for timing in timings})),
            heard=tuple(heard),
            timings=tuple(timings),
            reason=reason,
        )

    def _next(self, version: int) -> ClientTiming | None:
        """The next client whose place becomes free, and advance the clock; None if no client works or comes online."""
        since_s = self._now_s
        while True:
            self._begin(version)
            places = self._recipe.cohort.size - len(self._working)
            comes_s = self._devices.next_arrival(self._now_s) if places else math.inf
            if self._free and self._free[0][0] <= comes_s:
                self._now_s, client, timing = heapq.heappop(self._free)
                self._working.remove(client)
                if not timing.lost:
                    self._newest[client] = timing.version
                return timing
            if not self._free and comes_s > since_s + self._devices.period_s:
                return None
            self._now_s = comes_s

    def _begin(self, version: int) -> None:
        """Fill the free places with online clients that have not yet trained from this version."""
        if (places := self._recipe.cohort.size - len(self._working)) <= 0:
            return
        idle = [
            c for c in self._devices.there(self._now_s) if c not in self._working and self._newest.get(c, -1) < version
        ]
        draw = random.Random(f"{self._recipe.seed}/world/begin/{self._begun}")
        for client in sorted(draw.sample(idle, min(places, len(idle)))):
            self._begun += 1
            timing = play(
                self._world,
                self._devices[client],
                self._loads(client),
                client=client,
                version=version,
                begins_s=self._now_s,
                draw=random.Random(f"{self._recipe.seed}/world/stint/{self._begun}"),
            )
            free_s = timing.ends_s + (self._recipe.cohort.patience_s if timing.lost else 0.0)
            self._working.add(client)
            heapq.heappush(self._free, (free_s, client, timing))

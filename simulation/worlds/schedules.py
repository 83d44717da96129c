"""Determines which updates create which version, and when, for synchronous rounds and asynchronous ones.

Times depend only on devices, bytes and numbers of examples, so schedules can be computed before training.
"""

import heapq
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol

from murmur.aggregation.selection import select
from murmur.protocol.errors import OperatorError
from murmur.protocol.late_updates import end_of_grace, needed_on_time
from murmur.protocol.recipe import Recipe
from murmur.protocol.thresholds import min_remaining_clients

from .client_timing import ClientTiming, Load, simulate_client_timing
from .devices import HOUR_S, TOLERANCE_S, Devices
from .settings import Buffered, World

_MAX_TIMINGS_PER_UPDATE = 100  # ends an attempt in a world in which hardly any client succeeds
Loads = Callable[[str], Load]  # returns a client's work in a round


@dataclass(frozen=True, kw_only=True, slots=True)
class Plan:
    """The course of one attempt at round n, in simulated time.

    Attributes:
        asked: The selected clients, in the order of their ids.
        counted: The timings of the clients whose updates create version n.
        timings: All client work that ended in this attempt, including that of late and lost clients.
        reason: Why the attempt creates no version; empty if it does.
        too_old: The clients whose late work is dropped after this attempt, because of `cohort.max_late`.
    """

    n: int
    attempt: int
    begins_s: float
    ends_s: float
    asked: tuple[str, ...]
    counted: tuple[ClientTiming, ...]
    timings: tuple[ClientTiming, ...]
    reason: str = ""
    too_old: tuple[str, ...] = ()

    @property
    def cohort(self) -> tuple[str, ...]:
        """The clients whose updates count, in the order of ids."""
        return tuple(sorted({timing.client for timing in self.counted}))

    @property
    def partial(self) -> dict[str, int]:
        """The amount of work of those clients that completed only part of it."""
        return {timing.client: timing.units for timing in self.counted if timing.partial}

    @property
    def by_version(self) -> dict[int, tuple[str, ...]]:
        """The clients whose updates count, by the version that they trained from, oldest first."""
        clients_by_version: dict[int, tuple[str, ...]] = {}
        for version in sorted({timing.version for timing in self.counted}):
            clients = [timing.client for timing in self.counted if timing.version == version]
            clients_by_version[version] = tuple(sorted(clients))
        return clients_by_version

    @property
    def late(self) -> dict[str, int]:
        """The version that each client trained from whose update counts, if that is not the newest."""
        return {timing.client: timing.version for timing in self.counted if self.staleness(timing.version)}

    def staleness(self, version: int) -> int:
        """Return the number of versions that were created since this one."""
        return self.n - 1 - version


class RoundSchedule(Protocol):
    """Creates plans in order; the clock is at the end of the last one."""

    @property
    def oldest_version(self) -> int | None:
        """The oldest version from which a client still trains; None if there is none."""
        ...

    def plan(self, n: int, attempt: int) -> Plan: ...


def schedule(world: World, recipe: Recipe, devices: Devices, loads: Loads) -> RoundSchedule:
    """Return the schedule for a world, or raise OperatorError if the world does not support the recipe."""
    world.check(recipe)
    if world.buffered:
        return _Asynchronous(world, world.buffered, recipe, devices, loads)
    if recipe.cohort.max_late:
        return _WithLateUpdates(world, recipe, devices, loads)
    return _Synchronous(world, recipe, devices, loads)


class _Synchronous:
    """Synchronous rounds: each selects online clients, and closes when enough have delivered or others time out."""

    def __init__(self, world: World, recipe: Recipe, devices: Devices, loads: Loads) -> None:
        self._world = world
        self._recipe = recipe
        self._devices = devices
        self._loads = loads
        self._now_s = world.starts_h * HOUR_S

    @property
    def oldest_version(self) -> int | None:
        return None

    def plan(self, n: int, attempt: int) -> Plan:
        """Plan the next attempt at round n, and advance the clock to its end.

        It starts as soon as enough clients are online. With over-selection (`cohort.goal`), only the first updates
        count. If fewer than `cohort.min` arrive in time, the plan has a `reason`.
        """
        cohort = self._recipe.cohort
        begins_s, online = self._wait_for_clients(cohort.min)
        timings = self._start_clients(n, attempt, begins_s, online)
        selected = tuple(sorted(timing.client for timing in timings))

        usable = [timing for timing in timings if not timing.lost and (self._keeps_partial or not timing.partial)]
        ends_s = self._closing_time(begins_s, timings, usable)
        delivered = [timing for timing in usable if timing.uploaded_s <= ends_s + TOLERANCE_S]
        delivered.sort(key=lambda timing: (timing.uploaded_s, timing.client))
        if cohort.goal:
            delivered = delivered[: cohort.goal]

        reason = ""
        on_time = sum(timing.version == n - 1 for timing in delivered)
        if on_time < cohort.min:
            reason = f"{on_time} of {len(selected)} clients delivered, {cohort.min} are needed"
        self._now_s = ends_s
        return Plan(
            n=n,
            attempt=attempt,
            begins_s=begins_s,
            ends_s=ends_s,
            asked=selected,
            counted=tuple(delivered),
            timings=tuple(timings),
            reason=reason,
        )

    def _start_clients(self, n: int, attempt: int, begins_s: float, available: Sequence[str]) -> list[ClientTiming]:
        """Select the clients of an attempt at round n, and return their timings."""
        recipe = self._recipe
        selected = select(available, recipe.asked, seed=recipe.seed, round=n, attempt=attempt)
        straggler_units = self._draw_stragglers(n, attempt, selected)
        return [self._time_client(client, n, attempt, begins_s, straggler_units.get(client)) for client in selected]

    def _wait_for_clients(self, minimum: int) -> tuple[float, list[str]]:
        """Return the first time from now on at which at least `minimum` clients are online, and those clients."""
        at_s = self._now_s
        online = self._devices.online_at(at_s)
        while len(online) < minimum:
            at_s = self._devices.next_arrival(at_s)
            if at_s > self._now_s + self._devices.period_s:  # from here on, the online hours repeat
                raise OperatorError(
                    f"there are never {minimum} clients online together (cohort.min): lower it, or set longer "
                    "hours (world.online, or the trace)"
                )
            online = self._devices.online_at(at_s)
        return at_s, online

    @property
    def _keeps_partial(self) -> bool:
        return self._world.keeps_partial(self._recipe)

    def _time_client(
        self, client: str, n: int, attempt: int, begins_s: float, straggler_units: int | None
    ) -> ClientTiming:
        """Simulate the times of one client in an attempt at round n.

        `straggler_units` is the number of epochs or steps that it completes if it is a straggler, otherwise None. If
        partial updates count, the client stops training early enough to meet the round's deadline.
        """
        world = self._world
        deliver_by_s = begins_s + world.deadline_s if world.deadline_s and self._keeps_partial else math.inf
        return simulate_client_timing(
            world,
            self._devices[client],
            self._loads(client),
            client=client,
            version=n - 1,
            begins_s=begins_s,
            draw=random.Random(f"{self._recipe.seed}/world/{n}/{attempt}/{client}"),
            masked=self._recipe.secure.on,  # then a crash loses the keys, and the client drops out
            slow=straggler_units,
            until_s=deliver_by_s,
        )

    def _draw_stragglers(self, n: int, attempt: int, selected: Sequence[str]) -> dict[str, int]:
        """Return the stragglers, each with the epochs or steps it completes: not all, but at least one of several."""
        rng = random.Random(f"{self._recipe.seed}/world/stragglers/{n}/{attempt}")
        count = round(self._world.stragglers * len(selected))
        stragglers = sorted(rng.sample(selected, count))
        full_units = {client: self._loads(client).units for client in stragglers}
        return {client: rng.randint(1, units - 1) if units > 1 else 0 for client, units in full_units.items()}

    def _closing_time(self, begins_s: float, timings: Sequence[ClientTiming], usable: Sequence[ClientTiming]) -> float:
        """Return when the round closes: when it has reached its goal or has nothing to wait for, or at its deadline.

        It waits for the `usable` updates, and for lost clients until their timeout.
        """
        cohort = self._recipe.cohort
        deliveries_s = sorted(timing.uploaded_s for timing in usable)
        timeouts_s = [timing.lost_s + cohort.patience_s for timing in timings if timing.lost]
        if cohort.goal and len(deliveries_s) >= cohort.goal:
            ends_s = deliveries_s[cohort.goal - 1]
        elif deliveries_s or timeouts_s:
            ends_s = max(deliveries_s + timeouts_s)
        else:
            ends_s = max((timing.ends_s for timing in timings), default=begins_s)

        deadline_s = self._world.deadline_s
        return min(ends_s, begins_s + deadline_s) if deadline_s else ends_s


class _WithLateUpdates(_Synchronous):
    """Rounds that close without their slow clients, whose updates count later: see `protocol.late_updates`."""

    def __init__(self, world: World, recipe: Recipe, devices: Devices, loads: Loads) -> None:
        super().__init__(world, recipe, devices, loads)
        self._late_work: dict[str, ClientTiming] = {}  # by client; as if its round had waited for it

    @property
    def oldest_version(self) -> int | None:
        return min((timing.version for timing in self._late_work.values()), default=None)

    def plan(self, n: int, attempt: int) -> Plan:
        plan = super().plan(n, attempt)
        for timing in plan.timings:
            self._late_work.pop(timing.client, None)
            is_still_training = plan.ends_s < min(timing.trained_s, timing.lost_s)
            if is_still_training and (self._keeps_partial or not timing.partial):
                self._late_work[timing.client] = timing

        oldest_usable = n - self._recipe.cohort.max_late  # by round n + 1, which starts from version n
        expired = [work for work in self._late_work.values() if work.version < oldest_usable]
        for work in expired:
            del self._late_work[work.client]
        too_old = sorted(work.client for work in expired if not _is_lost_by(work, plan.ends_s))
        return replace(plan, too_old=tuple(too_old))

    def _start_clients(self, n: int, attempt: int, begins_s: float, available: Sequence[str]) -> list[ClientTiming]:
        """Select clients without late work, and add those that have finished theirs. If too few are free, all train."""
        self._late_work = {name: work for name, work in self._late_work.items() if not _is_lost_by(work, begins_s)}
        free = [client for client in available if client not in self._late_work]
        if len(free) < self._recipe.cohort.min:
            return super()._start_clients(n, attempt, begins_s, available)

        timings = super()._start_clients(n, attempt, begins_s, free)
        for client in sorted(self._late_work.keys() & available):
            work = self._late_work[client]
            if work.trained_s <= begins_s + TOLERANCE_S and work.version < n - 1:
                timings.append(_sent_later(work, begins_s))
        return timings

    def _closing_time(self, begins_s: float, timings: Sequence[ClientTiming], usable: Sequence[ClientTiming]) -> float:
        """Return when the round closes: after the grace time, unless it has nothing to wait for before that."""
        with_all_s = super()._closing_time(begins_s, timings, usable)
        newest_version = max(timing.version for timing in timings)
        arrivals_s = sorted(timing.uploaded_s for timing in usable if timing.version == newest_version)
        late_arrivals_s = [timing.uploaded_s for timing in usable if timing.version < newest_version]
        needed = needed_on_time(
            training=sum(timing.version == newest_version for timing in timings),
            late=len(late_arrivals_s),
            min_updates=self._recipe.cohort.min,
            needed_in_sum=self._needed_in_sum(len(timings)),
        )
        if len(arrivals_s) < needed:
            return with_all_s

        # Late updates and uploads in progress are waited for.
        ends_s = max([end_of_grace(begins_s, arrivals_s[needed - 1]), *late_arrivals_s])
        for timing in sorted(usable, key=lambda timing: timing.trained_s):
            if timing.trained_s <= ends_s:
                ends_s = max(ends_s, timing.uploaded_s)
        return min(ends_s, with_all_s)

    def _needed_in_sum(self, asked: int) -> int:
        recipe = self._recipe
        if not recipe.secure.on:
            return recipe.cohort.min
        graph = recipe.mask_graph(asked)
        return min_remaining_clients(asked, graph.degree, graph.threshold, recipe.cohort.min)


def _is_lost_by(work: ClientTiming, at_s: float) -> bool:
    """Return whether a client has dropped out of this work by then."""
    return work.lost and work.lost_s <= at_s


def _sent_later(work: ClientTiming, begins_s: float) -> ClientTiming:
    """Return the timing of finished work in a later round: the client downloads its version, and uploads at once."""
    downloaded_s = begins_s + (work.downloaded_s - work.begins_s)
    uploaded_s = downloaded_s + (work.uploaded_s - work.trained_s)
    lost_s = work.lost_s if work.lost_s > begins_s else math.inf
    return replace(
        work, begins_s=begins_s, downloaded_s=downloaded_s, trained_s=downloaded_s, uploaded_s=uploaded_s, lost_s=lost_s
    )


class _BusySlot(NamedTuple):
    """One of the `cohort.size` slots of asynchronous rounds, while a client occupies it. It sorts by `free_s`."""

    free_s: float  # when the client has delivered or timed out
    client: str
    timing: ClientTiming


class _Asynchronous:
    """Buffered asynchronous rounds: `cohort.size` clients train at a time, and a full buffer creates the next version.

    A client never trains twice from one version. It is replaced when it has delivered or timed out.
    """

    def __init__(self, world: World, buffered: Buffered, recipe: Recipe, devices: Devices, loads: Loads) -> None:
        """Start the clock. Raise OperatorError if the buffer is larger than the federation."""
        self._world = world
        self._buffered = buffered
        self._recipe = recipe
        self._devices = devices
        self._loads = loads
        self._now_s = world.starts_h * HOUR_S
        self._working: set[str] = set()
        self._busy_slots: list[_BusySlot] = []  # a heap
        self._last_delivered: dict[str, int] = {}  # the version from which each client delivered last
        self._started_jobs = 0  # part of the seeds

        if buffered.size > len(devices):
            raise OperatorError(
                f"world.buffered.size = {buffered.size} exceeds the number of clients: the federation has "
                f"{len(devices)} clients"
            )

    @property
    def oldest_version(self) -> int | None:
        return min((slot.timing.version for slot in self._busy_slots), default=None)

    def plan(self, n: int, attempt: int) -> Plan:
        """Advance the clock until the buffer has enough updates for version n, and return what happened until then.

        Updates of lost clients and those that are too stale don't count. If the buffer can't be filled, the plan has a
        `reason`.
        """
        newest_version = n - 1
        buffer_size = self._buffered.size
        max_staleness = self._buffered.most_stale  # 0: no limit
        max_timings = _MAX_TIMINGS_PER_UPDATE * max(buffer_size, self._recipe.cohort.size)
        begins_s = self._now_s

        buffer = list[ClientTiming]()
        timings = list[ClientTiming]()
        while len(buffer) < buffer_size and len(timings) < max_timings:
            timing = self._wait_for_next_client(newest_version)
            if timing is None:
                break
            timings.append(timing)
            too_stale = max_staleness and newest_version - timing.version > max_staleness
            if not timing.lost and not too_stale:
                buffer.append(timing)

        reason = ""
        if len(buffer) < buffer_size:
            reason = f"{len(buffer)} of {len(timings)} clients delivered, {buffer_size} are needed, and no more come"
        return Plan(
            n=n,
            attempt=attempt,
            begins_s=begins_s,
            ends_s=self._now_s,
            asked=tuple(sorted({timing.client for timing in timings})),
            counted=tuple(buffer),
            timings=tuple(timings),
            reason=reason,
        )

    def _wait_for_next_client(self, version: int) -> ClientTiming | None:
        """Advance the clock until a client has delivered or timed out, free its slot, and return its timing.

        Meanwhile, clients that come online fill the free slots and train from `version`. The result is None if no
        client is working, and none can start within a whole period of the online hours.
        """
        waiting_since_s = self._now_s
        while True:
            self._fill_free_slots(version)
            free_slots = self._recipe.cohort.size - len(self._working)
            # An arrival is the next time at which any client comes online. It only matters if a slot is free.
            arrival_s = self._devices.next_arrival(self._now_s) if free_slots else math.inf

            if self._busy_slots and self._busy_slots[0].free_s <= arrival_s:
                slot = heapq.heappop(self._busy_slots)
                self._now_s = slot.free_s
                self._working.remove(slot.client)
                if not slot.timing.lost:
                    self._last_delivered[slot.client] = slot.timing.version
                return slot.timing

            if not self._busy_slots and arrival_s > waiting_since_s + self._devices.period_s:
                return None
            self._now_s = arrival_s

    def _fill_free_slots(self, version: int) -> None:
        """Start random online clients on this version, unless they are working or have already delivered from it."""
        free_slots = self._recipe.cohort.size - len(self._working)
        if free_slots <= 0:
            return

        idle = [
            client
            for client in self._devices.online_at(self._now_s)
            if client not in self._working and self._last_delivered.get(client, -1) < version
        ]
        rng = random.Random(f"{self._recipe.seed}/world/begin/{self._started_jobs}")
        for client in sorted(rng.sample(idle, min(free_slots, len(idle)))):
            self._started_jobs += 1
            timing = simulate_client_timing(
                self._world,
                self._devices[client],
                self._loads(client),
                client=client,
                version=version,
                begins_s=self._now_s,
                draw=random.Random(f"{self._recipe.seed}/world/stint/{self._started_jobs}"),
            )
            timeout_s = self._recipe.cohort.patience_s if timing.lost else 0.0  # until the server notices the loss
            self._working.add(client)
            heapq.heappush(self._busy_slots, _BusySlot(timing.ends_s + timeout_s, client, timing))

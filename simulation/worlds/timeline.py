"""Records what happened in a simulated world: durations, bytes, and the clients' contributions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Set
from dataclasses import asdict, dataclass, field
from statistics import fmean, median
from typing import TYPE_CHECKING, Any

from .client_timing import ClientTiming
from .devices import Devices
from .schedules import Plan
from .settings import World

if TYPE_CHECKING:
    from murmur.coordinator.store.views.worlds import Fate

DRAWN = 2000  # client records kept for the chart, from the first round on
TIMED = 50  # clients per round whose times are stored; those without a contribution first


@dataclass(frozen=True, kw_only=True, slots=True)
class Lived:
    """An attempt at a round. Times are seconds since the run began; bytes are those of models and updates.

    asked: clients whose work ended in it; heard: those whose updates count; lost: those that went offline or crashed;
    late: those that were not waited for, or delivered too late; partial: those in `heard` with part of the work.
    staleness: mean over `heard`. reason: why the attempt failed, empty if it did not.
    """

    n: int
    attempt: int
    begins_s: float
    ends_s: float
    asked: int
    heard: int
    lost: int
    late: int
    partial: int
    staleness: float
    down_bytes: int
    up_bytes: int
    reason: str


@dataclass(kw_only=True)
class Timeline:
    """The attempts of a run in order, and how often each client was selected and contributed."""

    world: World
    devices: Devices
    attempts: list[Lived] = field(default_factory=list[Lived])
    asked: Counter[str] = field(default_factory=Counter[str])
    heard: Counter[str] = field(default_factory=Counter[str])
    timings: list[tuple[int, ClientTiming, str]] = field(default_factory=list[tuple[int, ClientTiming, str]])
    began_s: float = 0.0
    newest: Plan | None = None

    def add(self, plan: Plan, reason: str = "") -> None:
        """Add a finished attempt. reason: why it failed, if the plan does not say it."""
        reason = reason or plan.reason
        heard = set[ClientTiming]() if reason else set(plan.heard)
        if not self.attempts:
            self.began_s = plan.begins_s
        self.newest = plan
        self.asked.update(timing.client for timing in plan.timings)
        self.heard.update(timing.client for timing in heard)
        moved = [timing.bytes_at(plan.ends_s) for timing in plan.timings]
        lost = sum(timing.lost and timing.lost_s <= plan.ends_s for timing in plan.timings)
        for timing in plan.timings[: max(0, DRAWN - len(self.timings))]:
            fate = "heard" if timing in heard else "lost" if timing.lost and timing.lost_s <= plan.ends_s else "late"
            self.timings.append((plan.n, timing, fate))
        self.attempts.append(
            Lived(
                n=plan.n,
                attempt=plan.attempt,
                begins_s=plan.begins_s - self.began_s,
                ends_s=plan.ends_s - self.began_s,
                asked=len(plan.timings),
                heard=len(heard),
                lost=lost,
                late=len(plan.timings) - len(heard) - lost,
                partial=sum(timing.partial for timing in heard),
                staleness=fmean(plan.staleness(timing.version) for timing in heard) if heard else 0.0,
                down_bytes=sum(down for down, _ in moved),
                up_bytes=sum(up for _, up in moved),
                reason=reason,
            )
        )

    def of_newest(self) -> dict[str, Any]:
        """The newest round in the format of the store: the cost of all its attempts, and each client's outcome.

        That is its state, the bytes that it sent, and when each of its phases began and the last one ended.
        """
        plan = self.newest
        assert plan is not None, "a round is over"
        tried = [a for a in self.attempts[-plan.attempt :] if a.n == plan.n]
        clients: dict[str, list[Any]] = {}
        heard = set(plan.heard)
        for timing in sorted(plan.timings, key=heard.__contains__):
            ends_s = min(timing.ends_s, plan.ends_s)
            begun = (s for s in (timing.downloaded_s, timing.trained_s) if s <= ends_s)
            times = [round(s - self.began_s, 3) for s in (timing.begins_s, *begun, ends_s)]
            told = [self._fate(plan, timing, heard), timing.bytes_at(plan.ends_s)[1]]
            clients[timing.client] = told + (times if len(clients) < TIMED else [])
        return {
            "begins_s": tried[0].begins_s,
            "ends_s": tried[-1].ends_s,
            "attempts": plan.attempt,
            "partial": tried[-1].partial,
            "staleness": tried[-1].staleness,
            "down_bytes": sum(a.down_bytes for a in tried),
            "up_bytes": sum(a.up_bytes for a in tried),
            "clients": clients,
        }

    def _fate(self, plan: Plan, timing: ClientTiming, heard: Set[ClientTiming]) -> Fate:
        if timing in heard:
            return "heard"
        if timing.ends_s > plan.ends_s + 1e-6:
            return "late"
        if timing.lost:
            return timing.lost_by
        stale = self.world.buffered and self.world.buffered.most_stale and plan.staleness(timing.version)
        return "partial" if timing.partial else "stale" if stale else "late"

    @property
    def seconds(self) -> float:
        """Duration of the run in simulated time."""
        return self.attempts[-1].ends_s if self.attempts else 0.0

    @property
    def bytes(self) -> tuple[int, int]:
        """Bytes sent to the clients, and received from them."""
        return sum(a.down_bytes for a in self.attempts), sum(a.up_bytes for a in self.attempts)

    @property
    def versions_s(self) -> list[float]:
        """When each version was created, from version 0 on."""
        return [0.0, *(a.ends_s for a in self.attempts if not a.reason)]

    def fairness(self) -> dict[str, float]:
        """How evenly clients contributed.

        least, median, most: number of contributions per client. never: clients without one.
        jain: Jain's index, 1 if all contributed equally, 1/n if only one did.
        slowest_quarter: the share of the updates that came from the slowest quarter of the clients.
        Source: Jain, Chiu and Hawe 1984, "A Quantitative Measure of Fairness", DEC-TR-301.
        """
        counts = [self.heard[client] for client in self.devices]
        slowest = sorted(self.devices, key=lambda c: self.devices[c].examples_per_s)[: max(1, len(counts) // 4)]
        total = sum(counts)
        return {
            "least": min(counts),
            "median": median(counts),
            "most": max(counts),
            "never": counts.count(0),
            "jain": total**2 / (len(counts) * sum(c * c for c in counts)) if total else 0.0,
            "slowest_quarter": sum(self.heard[c] for c in slowest) / total if total else 0.0,
        }

    def to_json(self) -> dict[str, Any]:
        """Everything but the individual client records, as JSON values."""
        down, up = self.bytes
        return {
            "settings": self.world.model_dump(mode="json"),
            "seconds": self.seconds,
            "down_bytes": down,
            "up_bytes": up,
            "attempts": [asdict(a) for a in self.attempts],
            "asked": dict(sorted(self.asked.items())),
            "heard": dict(sorted(self.heard.items())),
            "fairness": self.fairness(),
        }

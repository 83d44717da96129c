"""Records what happened in a simulated world: durations, bytes, and the clients' contributions."""

from collections import Counter
from collections.abc import Set
from dataclasses import asdict, dataclass, field
from statistics import fmean, median
from typing import TYPE_CHECKING, Any

from .client_timing import ClientTiming
from .devices import TOLERANCE_S, Devices
from .schedules import Plan
from .settings import World

if TYPE_CHECKING:
    from murmur.coordinator.store.views.worlds import Fate

MAX_CHART_TIMINGS = 2000  # client timings that are kept for the chart, from the first round on
MAX_STORED_TIMINGS = 50  # clients per round whose times are stored; those without a contribution come first


@dataclass(frozen=True, kw_only=True, slots=True)
class AttemptSummary:
    """The summary of an attempt at round n. Times are seconds since the run began; bytes are of models and updates.

    Attributes:
        asked: The number of clients whose work ended in this attempt.
        heard: The number of clients whose updates count.
        lost: The number of clients that went offline or crashed.
        late: The number of clients that were not waited for, or delivered after the deadline. In a failed
            attempt, it also includes those that delivered in time.
        partial: The number of updates that count, but are from only part of the work.
        staleness: The mean staleness of the updates that count.
        reason: Why the attempt failed; empty if it did not.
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
    """The attempts of a run in order, and how often each client was selected and contributed.

    Attributes:
        asked: How often each client was selected.
        heard: How often each client's update counted.
        timings: For the chart, the first client timings, each with its round and "heard", "lost" or "late".
        began_s: The world's time at which the run began.
        newest: The plan of the newest attempt.
    """

    world: World
    devices: Devices
    attempts: list[AttemptSummary] = field(default_factory=list[AttemptSummary])
    asked: Counter[str] = field(default_factory=Counter[str])
    heard: Counter[str] = field(default_factory=Counter[str])
    timings: list[tuple[int, ClientTiming, str]] = field(default_factory=list[tuple[int, ClientTiming, str]])
    began_s: float = 0.0
    newest: Plan | None = None

    def add(self, plan: Plan, failure_reason: str = "") -> None:
        """Record a finished attempt: its summary, the clients' counts, and their timings for the chart.

        `failure_reason` is only needed if the plan has none. In a failed attempt, no update counts.
        """
        failure_reason = failure_reason or plan.reason
        counted = set[ClientTiming]() if failure_reason else set(plan.counted)
        if not self.attempts:
            self.began_s = plan.begins_s
        self.newest = plan
        self.asked.update(timing.client for timing in plan.timings)
        self.heard.update(timing.client for timing in counted)

        def is_lost(timing: ClientTiming) -> bool:
            return timing.lost and timing.lost_s <= plan.ends_s

        chart_capacity = max(0, MAX_CHART_TIMINGS - len(self.timings))
        for timing in plan.timings[:chart_capacity]:
            if timing in counted:
                outcome = "heard"
            elif is_lost(timing):
                outcome = "lost"
            else:
                outcome = "late"
            self.timings.append((plan.n, timing, outcome))

        # Each client's downloaded and uploaded bytes. A transfer that is unfinished at the end counts in part.
        transfers = [timing.bytes_at(plan.ends_s) for timing in plan.timings]
        lost = sum(map(is_lost, plan.timings))
        self.attempts.append(
            AttemptSummary(
                n=plan.n,
                attempt=plan.attempt,
                begins_s=plan.begins_s - self.began_s,
                ends_s=plan.ends_s - self.began_s,
                asked=len(plan.timings),
                heard=len(counted),
                lost=lost,
                late=len(plan.timings) - len(counted) - lost,
                partial=sum(timing.partial for timing in counted),
                staleness=fmean(plan.staleness(timing.version) for timing in counted) if counted else 0.0,
                down_bytes=sum(down for down, _ in transfers),
                up_bytes=sum(up for _, up in transfers),
                reason=failure_reason,
            )
        )

    def newest_round_record(self) -> dict[str, Any]:
        """Return the newest round in the format of the store: the cost of all its attempts, and each client's outcome.

        A client's entry is a list: its outcome in the last attempt, the bytes that it uploaded, and, for the first
        `MAX_STORED_TIMINGS` clients, when each of its phases began and the last one ended. The outcome is "heard"
        if its update counts. Otherwise it is "late", "partial" or "stale", or says how the client was lost: "left",
        "hours" (its online hours ended) or "crashed".
        """
        plan = self.newest
        assert plan is not None, "a round is over"
        attempts = [attempt for attempt in self.attempts[-plan.attempt :] if attempt.n == plan.n]

        # Clients whose updates don't count come first. So if a client worked twice, its counted update prevails.
        counted = set(plan.counted)
        clients: dict[str, list[Any]] = {}
        for timing in sorted(plan.timings, key=lambda timing: timing in counted):
            _, up_bytes = timing.bytes_at(plan.ends_s)
            entry: list[Any] = [self._outcome(plan, timing, counted), up_bytes]
            if len(clients) < MAX_STORED_TIMINGS:
                entry += self._phase_times(timing, plan.ends_s)
            clients[timing.client] = entry

        return {
            "begins_s": attempts[0].begins_s,
            "ends_s": attempts[-1].ends_s,
            "attempts": plan.attempt,
            "partial": attempts[-1].partial,
            "staleness": attempts[-1].staleness,
            "down_bytes": sum(attempt.down_bytes for attempt in attempts),
            "up_bytes": sum(attempt.up_bytes for attempt in attempts),
            "clients": clients,
        }

    def _phase_times(self, timing: ClientTiming, round_ends_s: float) -> list[float]:
        """Return when a client's download, training and upload began, as far as it got, and when it stopped."""
        ends_s = min(timing.ends_s, round_ends_s)
        later_phases_s = [at_s for at_s in (timing.downloaded_s, timing.trained_s) if at_s <= ends_s]
        return [round(at_s - self.began_s, 3) for at_s in (timing.begins_s, *later_phases_s, ends_s)]

    def _outcome(self, plan: Plan, timing: ClientTiming, counted: Set[ClientTiming]) -> Fate:
        """Return "heard" if the client's update counts, and otherwise the reason why it does not."""
        if timing in counted:
            return "heard"
        if timing.ends_s > plan.ends_s + TOLERANCE_S:
            return "late"
        if timing.lost:
            return timing.lost_by
        if timing.partial:
            return "partial"

        limits_staleness = self.world.buffered and self.world.buffered.most_stale
        return "stale" if limits_staleness and plan.staleness(timing.version) else "late"

    @property
    def seconds(self) -> float:
        """Duration of the run in simulated time."""
        return self.attempts[-1].ends_s if self.attempts else 0.0

    @property
    def bytes(self) -> tuple[int, int]:
        """Bytes sent to the clients, and received from them."""
        return sum(attempt.down_bytes for attempt in self.attempts), sum(attempt.up_bytes for attempt in self.attempts)

    @property
    def versions_s(self) -> list[float]:
        """When each version was created, from version 0 on."""
        return [0.0, *(attempt.ends_s for attempt in self.attempts if not attempt.reason)]

    def fairness(self) -> dict[str, float]:
        """Return measures of how evenly the clients contributed updates.

        Source: Jain, Chiu and Hawe 1984, "A Quantitative Measure of Fairness", DEC-TR-301.

        Returns:
            "least", "median" and "most" are numbers of contributions per client, and "never" is the number of clients
            without any. "jain" is Jain's index: 1 if all contributed equally, 1/n if only one of n did.
            "slowest_quarter" is the share of the updates that came from the slowest quarter of the clients.
        """
        counts = [self.heard[client] for client in self.devices]
        total = sum(counts)
        slowest_first = sorted(self.devices, key=lambda client: self.devices[client].examples_per_s)
        slowest_quarter = slowest_first[: max(1, len(counts) // 4)]
        return {
            "least": min(counts),
            "median": median(counts),
            "most": max(counts),
            "never": counts.count(0),
            "jain": total**2 / (len(counts) * sum(count * count for count in counts)) if total else 0.0,
            "slowest_quarter": sum(self.heard[client] for client in slowest_quarter) / total if total else 0.0,
        }

    def to_json(self) -> dict[str, Any]:
        """Return everything but the individual client timings, as JSON values."""
        down, up = self.bytes
        return {
            "settings": self.world.model_dump(mode="json"),
            "seconds": self.seconds,
            "down_bytes": down,
            "up_bytes": up,
            "attempts": [asdict(attempt) for attempt in self.attempts],
            "asked": dict(sorted(self.asked.items())),
            "heard": dict(sorted(self.heard.items())),
            "fairness": self.fairness(),
        }

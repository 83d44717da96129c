"""Metrics for Prometheus, read from the database on request."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from murmur.protocol.views import RunView
from murmur.protocol.views.run_lists import MOST, RunQuery

from .http import Parts

CLIENTS = ("pending", "active", "revoked")
RUNS = ("running", "paused", "finished", "failed", "stopped")


def exposition(p: Parts) -> bytes:
    """The metrics in Prometheus' text format."""
    registry = CollectorRegistry()
    registry.register(_State(p))
    return generate_latest(registry)


class _State(Collector):
    def __init__(self, p: Parts) -> None:
        self._p = p

    def describe(self) -> Iterable[Metric]:
        return ()

    def collect(self) -> Iterator[Metric]:
        service = self._p.service
        clients = service.clients()
        yield _by("murmur_clients", "Clients by state.", "state", Counter(c.state for c in clients), CLIENTS)
        yield GaugeMetricFamily("murmur_clients_online", "Clients with recent contact.", sum(c.online for c in clients))
        yield _by("murmur_runs", "Runs by state.", "state", service.run_states(), RUNS)
        yield GaugeMetricFamily(
            "murmur_leads", "Whether this process is the leader, which advances the rounds.", self._p.conductor.leads
        )
        yield GaugeMetricFamily("murmur_event_id", "Number of the latest event.", self._p.hub.newest_event)
        yield from self._of_runs(service.run_page(RunQuery(state="going", limit=MOST)).runs)

    def _of_runs(self, runs: Sequence[RunView]) -> Iterator[Metric]:
        """Metrics of running runs; ended ones do not change, and there may be thousands."""
        labels = ["run", "name"]
        rounds = GaugeMetricFamily("murmur_run_rounds_done", "Rounds committed.", labels=labels)
        wanted = GaugeMetricFamily("murmur_run_rounds", "Planned rounds of the run.", labels=labels)
        seconds = GaugeMetricFamily("murmur_round_seconds", "Seconds of the last round that committed.", labels=labels)
        parts = GaugeMetricFamily("murmur_round_clients", "Clients of the round by state.", labels=[*labels, "state"])
        epsilon = GaugeMetricFamily("murmur_run_epsilon", "Privacy spent.", labels=[*labels, "delta", "unit"])
        metric = GaugeMetricFamily("murmur_run_metric", "Latest value.", labels=[*labels, "metric"])
        for run in runs:
            of = [run.id, run.name]
            rounds.add_metric(of, run.round)
            wanted.add_metric(of, run.rounds)
            for name, value in sorted(run.latest.items()):
                metric.add_metric([*of, name], value)
            if run.privacy and run.privacy.value is not None:
                epsilon.add_metric([*of, f"{run.privacy.delta:g}", run.privacy.unit], run.privacy.value)
            detail = self._p.service.run(run.id, rounds=2)  # the round before the current one is committed
            done = [r for r in detail.rounds if r.state == "committed" and r.closed_at]
            if done and (closed := done[-1].closed_at):
                seconds.add_metric(of, (closed - done[-1].opened_at).total_seconds())
            states = Counter(a.state for a in detail.current.assignments) if detail.current else Counter[str]()
            for state, count in sorted(states.items()):
                parts.add_metric([*of, state], count)
        yield from (rounds, wanted, seconds, parts, epsilon, metric)


def _by(name: str, said: str, label: str, counted: Counter[str], known: tuple[str, ...]) -> Metric:
    family = GaugeMetricFamily(name, said, labels=[label])
    for value in known:
        family.add_metric([value], counted[value])
    return family

"""Metrics for Prometheus, read from the database on request."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from murmur.protocol.views import RunView
from murmur.protocol.views.run_lists import MAX_RUNS, RunQuery

from .http import Parts

CLIENT_STATES = ("pending", "active", "revoked")
RUN_STATES = ("running", "paused", "finished", "failed", "stopped")


def render_metrics(parts: Parts) -> bytes:
    """Return the coordinator's metrics in Prometheus' text format."""
    registry = CollectorRegistry()
    registry.register(_CoordinatorCollector(parts))
    return generate_latest(registry)


class _CoordinatorCollector(Collector):
    def __init__(self, parts: Parts) -> None:
        self._parts = parts

    def describe(self) -> Iterable[Metric]:
        return ()

    def collect(self) -> Iterator[Metric]:
        """Yield the gauges of the whole coordinator, then those of the runs in progress."""
        service = self._parts.service
        clients = service.clients()
        client_states = Counter(client.state for client in clients)
        yield _gauge_by_state("murmur_clients", "Clients by state.", client_states, CLIENT_STATES)
        online_count = sum(client.online for client in clients)
        yield GaugeMetricFamily("murmur_clients_online", "Clients with recent contact.", online_count)

        yield _gauge_by_state("murmur_runs", "Runs by state.", service.run_states(), RUN_STATES)
        yield GaugeMetricFamily(
            "murmur_leads",
            "Whether this process is the leader, which advances the rounds.",
            self._parts.conductor.leads,
        )
        yield GaugeMetricFamily("murmur_event_id", "Number of the latest event.", self._parts.hub.newest_event)

        # Ended runs are left out: they do not change, and there may be thousands.
        # "going" matches running and paused runs.
        runs_in_progress = service.run_page(RunQuery(state="going", limit=MAX_RUNS)).runs
        yield from self._run_gauges(runs_in_progress)

    def _run_gauges(self, runs: Sequence[RunView]) -> Iterator[Metric]:
        """Yield the gauges whose samples are labelled with the id and name of one of these runs."""
        labels = ["run", "name"]
        rounds_done = GaugeMetricFamily("murmur_run_rounds_done", "Rounds committed.", labels=labels)
        rounds_planned = GaugeMetricFamily("murmur_run_rounds", "Planned rounds of the run.", labels=labels)
        seconds = GaugeMetricFamily("murmur_round_seconds", "Seconds of the last round that committed.", labels=labels)
        clients = GaugeMetricFamily("murmur_round_clients", "Clients of the round by state.", labels=[*labels, "state"])
        epsilon = GaugeMetricFamily("murmur_run_epsilon", "Privacy spent.", labels=[*labels, "delta", "unit"])
        latest = GaugeMetricFamily("murmur_run_metric", "Latest value.", labels=[*labels, "metric"])

        for run in runs:
            run_labels = [run.id, run.name]
            rounds_done.add_metric(run_labels, run.round)
            rounds_planned.add_metric(run_labels, run.rounds)
            for name, value in sorted(run.latest.items()):
                latest.add_metric([*run_labels, name], value)
            if run.privacy and run.privacy.value is not None:
                epsilon.add_metric([*run_labels, f"{run.privacy.delta:g}", run.privacy.unit], run.privacy.value)

            detail = self._parts.service.run(run.id, rounds=2)  # the round before the current one is committed
            committed = [round_ for round_ in detail.rounds if round_.state == "committed" and round_.closed_at]
            if committed and committed[-1].closed_at:
                duration = committed[-1].closed_at - committed[-1].opened_at
                seconds.add_metric(run_labels, duration.total_seconds())

            if detail.current:
                states = Counter(assignment.state for assignment in detail.current.assignments)
                for state, count in sorted(states.items()):
                    clients.add_metric([*run_labels, state], count)

        yield from (rounds_done, rounds_planned, seconds, clients, epsilon, latest)


def _gauge_by_state(name: str, help_text: str, counts: Counter[str], states: tuple[str, ...]) -> Metric:
    """Return a gauge with a sample for each of the states, also for those whose count is 0."""
    family = GaugeMetricFamily(name, help_text, labels=["state"])
    for state in states:
        family.add_metric([state], counts[state])
    return family

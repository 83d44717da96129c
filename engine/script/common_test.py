"""Lets only one of a script's simulated clients measure a model, if all would get the same metrics."""

from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import ContextVar

from murmur.protocol.metrics import Totals

from ..task.job import Job

DIGITS = 9  # to which two means must agree. Each is a sum that has been divided by a client's own size.
AGREEING_MODELS = 2

type Means = frozenset[tuple[str, float]]

# The metrics that a simulation must add to a job's result, once another thread has measured them.
late_metrics = ContextVar[list[Future[Totals]]]("late_metrics")


class CommonTest:
    """The metrics of the newest version that a client has begun to measure.

    Only its results show whether a script's own `evaluate` depends on the client. It doesn't if several clients get
    0.104 for one version and 0.731 for another, and no two ever disagree. Equal whole numbers may be chance.
    """

    def __init__(self) -> None:
        self._newest: tuple[object, Future[Totals]] | None = None
        self._first_means: dict[object, Means] = {}  # by version
        self._clients_by_means = defaultdict[Means, set[str]](set)
        self._have_disagreed = False

    def metrics(self, job: Job, measure: Callable[[], Totals], *, is_certain: bool) -> Totals:
        """Return those of the job's version, or none if they become `late_metrics`."""
        version = (job.model, job.model.stat().st_mtime_ns, job.round)
        if not is_certain and (version in self._first_means or not self._is_proven()):
            totals = measure()
            self._compare(version, job.client, totals)
            return totals

        if self._newest is None or self._newest[0] != version:
            self._newest = version, (metrics := Future[Totals]())
            try:
                metrics.set_result(measure())
            except BaseException as error:
                metrics.set_exception(error)
                raise
        metrics = self._newest[1]
        if metrics.done():
            return Totals(metrics.result())
        late_metrics.get().append(metrics)
        return Totals()

    def _is_proven(self) -> bool:
        agreed = sum(len(clients) > 1 for clients in self._clients_by_means.values())
        return agreed >= AGREEING_MODELS and not self._have_disagreed

    def _compare(self, version: object, client: str, totals: Totals) -> None:
        means = frozenset((name, round(total / count, DIGITS)) for name, (total, count) in totals.items() if count)
        self._have_disagreed |= self._first_means.setdefault(version, means) != means
        if not all(mean.is_integer() for _, mean in means):
            self._clients_by_means[means].add(client)

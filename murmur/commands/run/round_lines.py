"""A line for each round of a run, as soon as it commits.

The sites measure a round's model in the next round, so the next line has those metrics. The last line waits for the
final evaluation instead.
"""

from collections.abc import Callable, Iterator

from murmur.protocol.messages import OF_TRAINING
from murmur.protocol.views import EventView, RunDetail
from murmur.protocol.views.runs import OVER


class RoundLines:
    """Turns a run's events, in their order, into lines."""

    def __init__(self, fetch_before: Callable[[int], RunDetail]) -> None:
        """`fetch_before(n)` returns the run with its round before round n, and the metrics that it has measured."""
        self._fetch_before = fetch_before
        self._snapshot: RunDetail | None = None
        self._waiting = 0  # the last round, while its line waits

    def after(self, event: EventView) -> Iterator[str]:
        """Yield the lines that are complete after this event."""
        if event.kind == "run" and event.data.get("state") in OVER:
            yield from self._last_line()
            run = self._snapshot.run if self._snapshot else None
            if run and run.privacy and run.recipe.dp.mode == "off":
                yield f"this run has spent {run.privacy.text}; that covers neither metrics nor other runs"

        n = event.data.get("round")
        is_commit = event.kind == "phase" and event.data["state"] == "committed"
        if not is_commit or not n:  # round 0 only creates the first model
            return
        # A snapshot has the metrics from its round on, so it also serves later rounds that had ended by then.
        if self._snapshot is None or not _is_past_round(self._snapshot, n):
            self._snapshot = self._fetch_before(n + 1)
        recipe = self._snapshot.run.recipe
        if recipe.run_kind.rules.rounds_are_limit:  # an analysis, whose rounds have no metrics
            yield f"round {n} committed"
            return

        if (best := event.data.get("ends_with")) is not None:
            yield f"the sites' scripts have ended with version {best}, which has the best {recipe.stop_metric}"
            return

        # "final" marks the final evaluation of a run that was extended later.
        has_stopped_early = recipe.stop.on and n > self._snapshot.run.version  # the round has made no version
        if n > recipe.total_rounds or "final" in event.data or has_stopped_early:
            yield from self._last_line() if self._waiting else self._measured_line(n - 1)
            yield "final evaluation done"
            return

        is_last = n == recipe.total_rounds and bool(recipe.metrics)
        if n == 1 or is_last:
            yield from self._measured_line(n - 1)
        if is_last:
            self._waiting = n
            return
        line = self._round_line(n, self._metrics(n, of_training=True))
        measured = self._metrics(n - 1, of_training=False) if n > 1 else ""
        yield f"{line}; after round {n - 1}: {measured}" if measured else line

    def _last_line(self) -> Iterator[str]:
        n = self._waiting
        self._waiting = 0
        if n:
            metrics = (self._metrics(n, of_training=of_training) for of_training in (True, False))
            yield self._round_line(n, ", ".join(filter(None, metrics)))

    def _measured_line(self, version: int) -> Iterator[str]:
        if metrics := self._metrics(version, of_training=False):
            yield f"after round {version}: {metrics}" if version else f"before training  {metrics}"

    def _round_line(self, n: int, metrics: str) -> str:
        assert self._snapshot is not None
        recipe = self._snapshot.run.recipe
        total = f"at most {recipe.total_rounds}" if recipe.stop.on else recipe.total_rounds
        return f"round {n} of {total} committed  {metrics}".rstrip()

    def _metrics(self, version: int, *, of_training: bool) -> str:
        if self._snapshot is None or not self._snapshot.run.recipe.metrics:
            return ""
        points = (point for point in self._snapshot.metrics if point.version == version)
        wanted = (point for point in points if (point.name in OF_TRAINING) == of_training)
        return ", ".join(f"{point.name} {point.value:.4g}" for point in wanted)


def _is_past_round(detail: RunDetail, n: int) -> bool:
    return detail.current is not None and detail.current.n > n

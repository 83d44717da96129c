"""Display of a coordinator and its runs in notebooks, and metrics as a data frame."""

from typing import Any

from murmur.protocol.joining import without_credentials
from murmur.protocol.run_length import describe_progress
from murmur.protocol.views import RunDetail
from murmur.protocol.views.run_lists import RunPage


class Run(RunDetail):
    """A run with its rounds and metrics; notebooks show it like the dashboard."""

    def values(self) -> dict[str, list[tuple[float, float]]]:
        """Return the (version, value) pairs of each metric, in the order of versions."""
        series: dict[str, list[tuple[float, float]]] = {}
        for point in sorted(self.metrics, key=lambda point: point.version):
            series.setdefault(point.name, []).append((point.version, point.value))
        return series

    def frame(self) -> Any:
        """Return a `pandas.DataFrame` with a row for each version and a column for each metric.

        Raises:
            OperatorError: pandas is not installed.
        """
        from murmur.web.charts.notebook import frame

        return frame(self.values())

    def _repr_html_(self) -> str:
        from murmur.web.charts.notebook import run_html
        from murmur.web.run.attention import describe_run_state

        run = self.run
        kind = "masked" if run.recipe.secure.on else "plain"
        summary = f"{run.recipe.strategy.name}, {kind}, {describe_progress(run)}, {describe_run_state(run)}"
        if run.privacy:
            summary += f", {run.privacy.text}"
        return run_html(run.id, summary, self.values())


def overview(url: str, page: RunPage) -> str:
    """Return an HTML table of the first 20 runs on a page, under the coordinator's address."""
    from murmur.web.charts.notebook import table

    columns = ("run", "state", "rounds", "accuracy", "started")
    rows = [
        (
            run.id,
            run.word,
            run.round if run.recipe.run_kind.rules.rounds_are_limit else f"{run.round} of {run.rounds}",
            run.latest.get("accuracy"),
            f"{run.created_at:%Y-%m-%d %H:%M}",
        )
        for run in page.runs[:20]
    ]
    return table(f"{without_credentials(url)}, {page.total} runs", columns, rows)

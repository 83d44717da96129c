"""Display of a coordinator and its runs in notebooks, and metrics as a data frame."""

from __future__ import annotations

from typing import Any

from murmur.protocol.joining import without_credentials
from murmur.protocol.views import RunDetail
from murmur.protocol.views.run_lists import RunPage


class Run(RunDetail):
    """A run with its rounds and metrics; notebooks show it like the dashboard."""

    def values(self) -> dict[str, list[tuple[float, float]]]:
        """(version, value) pairs by metric, in the order of versions."""
        found: dict[str, list[tuple[float, float]]] = {}
        for point in sorted(self.metrics, key=lambda p: p.version):
            found.setdefault(point.name, []).append((point.version, point.value))
        return found

    def frame(self) -> Any:
        """A pandas.DataFrame with a row for each version and a column for each metric. Raises without pandas."""
        from murmur.web.charts.notebook import frame

        return frame(self.values())

    def _repr_html_(self) -> str:
        from murmur.web.charts.notebook import shown
        from murmur.web.run.attention import standing

        run = self.run
        kind = "masked" if run.recipe.secure.on else "plain"
        said = f"{run.recipe.strategy.name}, {kind}, {run.round} of {run.rounds} rounds, {standing(run)}"
        if run.privacy:
            said += f", {run.privacy.text}"
        return shown(run.id, said, self.values())


def overview(url: str, page: RunPage) -> str:
    """A coordinator's newest runs as HTML."""
    from murmur.web.charts.notebook import table

    columns = ("run", "state", "rounds", "accuracy", "started")
    rows = [
        (r.id, r.word, f"{r.round} of {r.rounds}", r.latest.get("accuracy"), f"{r.created_at:%Y-%m-%d %H:%M}")
        for r in page.runs[:20]
    ]
    return table(f"{without_credentials(url)}, {page.total} runs", columns, rows)

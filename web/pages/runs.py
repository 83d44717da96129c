"""The list of runs with its filter, and the comparison of runs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Literal
from urllib.parse import quote

from fastapi import Query
from starlette.requests import Request
from starlette.responses import Response

from murmur.protocol.views import RunDetail
from murmur.protocol.views.run_lists import BEST, METRIC, RunQuery

from ..console import Console
from ..text import labels
from ..text.language import _
from . import compare, content, recipe_form, run_table

OFFERED = 60  # newest runs that can be selected for comparison


class Listing:
    """The routes about several runs. html, live_page: render a template, the second one with live updates."""

    def __init__(self, console: Console, html: Callable[..., Response], live_page: Callable[..., Response]) -> None:
        self._console = console
        self._html = html
        self._live_page = live_page

    def runs(self, request: Request) -> Response:
        """A page of the runs that its address asks for, live."""
        last = self._console.recent_events(None, 1)
        board = content.runs(self._console, request.url.query)
        metrics = self._console.run_metrics()
        return self._live_page(
            request,
            "runs",
            "runs.html",
            board,
            last[-1].id if last else 0,
            run_id=board.choice.address,
            tasks=self._console.run_tasks(),
            states=labels.RUN,
            groups=[
                (_("Metrics"), [run_table.column(f"{kind}{name}") for name in metrics for kind in (METRIC, BEST)]),
                *((s.title, [run_table.column(f.key) for f in s.fields]) for s in recipe_form.sections()),
            ],
            most=compare.MOST,
        )

    def comparison(
        self,
        request: Request,
        id: Annotated[list[str] | None, Query(max_length=50)] = None,
        by: compare.Axis = "version",
        scale: Literal["linear", "log"] = "linear",
    ) -> Response:
        """The selected runs in common charts; without any, only the list to choose from."""
        chosen = list(dict.fromkeys(id or ()))[: compare.MOST]
        details = [self._whole(one) for one in chosen]
        versions = [self._console.versions(one) for one in chosen]
        runs = compare.compared(details, versions, [self._console.all_rounds(one) for one in chosen])
        names = compare.names(runs)
        newest = self._console.run_page(RunQuery(limit=OFFERED)).runs
        return self._html(
            request,
            "compare.html",
            runs=runs,
            charts=[(name, compare.chart(runs, name, by, log=scale == "log")) for name in names],
            costs=[(name, found) for name in names[:2] if (found := compare.costs(runs, name))],
            left_out=compare.left_out(runs, names[0]) if names else {},
            differing=compare.differing(runs),
            offered=[d.run for d in details] + [r for r in newest if r.id not in chosen],
            by=by,
            scale=scale,
            axes=compare.AXES,
            most=compare.MOST,
            too_many=len(id or ()) > compare.MOST,
            query="&".join(f"id={quote(one, safe='')}" for one in chosen),
        )

    def _whole(self, run: str) -> RunDetail:
        """A run with all its metrics but no rounds."""
        detail = self._console.run(run, rounds=0)
        return detail.model_copy(update={"metrics": tuple(self._console.metrics(run))})

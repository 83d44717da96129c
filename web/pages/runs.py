"""The list of runs with its filter, and the comparison of runs."""

from collections.abc import Callable
from typing import Annotated, Literal
from urllib.parse import quote

from fastapi import Query
from markupsafe import Markup
from starlette.requests import Request
from starlette.responses import Response

from murmur.protocol.views import RunDetail
from murmur.protocol.views.run_lists import BEST, METRIC, RunQuery

from ..console import Console
from ..paper.report import section_html
from ..run.settings import RunSettings
from ..text import labels
from ..text.language import _
from . import compare, content, recipe_form, run_table
from .run_curves import MAX_RUNS, best_scores, inks, standings
from .run_labels import labels_within_models
from .tagged_runs import compare_tagged

RUNS_OFFERED = 60  # newest runs that can be selected for comparison


class Listing:
    """The routes about several runs. `html` renders a template, and `live_page` one with live updates."""

    def __init__(self, console: Console, html: Callable[..., Response], live_page: Callable[..., Response]) -> None:
        self._console = console
        self._html = html
        self._live_page = live_page

    def runs(self, request: Request) -> Response:
        """A page of the runs that its address asks for, live."""
        # Read the newest event before the content, so that later changes are sent again instead of missed.
        newest_events = self._console.recent_events(run=None, limit=1)
        event_id = newest_events[-1].id if newest_events else 0
        board = content.runs(self._console, request.url.query)

        # The columns that the viewer can choose from, in groups with a title.
        metrics = self._console.run_metrics()
        metric_columns = [run_table.column(f"{prefix}{name}") for name in metrics for prefix in (METRIC, BEST)]
        column_groups = [(_("Metrics"), metric_columns)]
        argument_keys = dict.fromkeys(key for run in board.page.runs for key in RunSettings.of(run).argument_texts())
        if argument_keys:
            column_groups.append((_("Arguments of the script"), [*map(run_table.column, argument_keys)]))
        for section in recipe_form.sections():
            column_groups.append((section.title, [run_table.column(field.key) for field in section.fields]))

        return self._live_page(
            request,
            "runs",
            "runs.html",
            board,
            event_id,
            subject=board.choice.address,
            tasks=self._console.run_tasks(),
            states=labels.RUN,
            groups=column_groups,
            has_deleted="deleted" in request.query_params,
        )

    def comparison(
        self,
        request: Request,
        id: Annotated[list[str] | None, Query(max_length=50)] = None,
        by: compare.Axis = "version",
        scale: Literal["linear", "log"] = "linear",
        tag: Annotated[str, Query(max_length=64)] = "",
        metric: Annotated[str, Query(max_length=80)] = "",
        first: Annotated[str, Query(max_length=4000)] = "",
        target: Annotated[str, Query(max_length=40)] = "",
        best: bool = False,
        tab: Literal["summary", "values"] = "summary",
    ) -> Response:
        """The selected runs in common charts; without any, only the list to choose from.

        With `tag`, the runs that have it are averaged over their seeds instead. `compare_tagged` explains the rest.
        """
        if tag:
            tagged = compare_tagged(self._console, tag, metric=metric, first=first, target=target, best=best)
            shown = section_html(tagged.section)
            choices = {"tag": tag, "target": target, "best": best}
            return self._html(request, "compare_seeds.html", tagged=tagged, shown=shown, **choices)

        wanted_ids = list(dict.fromkeys(id or ()))[:MAX_RUNS]
        existing_ids = {run.id for run in self._console.runs_by_ids(wanted_ids)}
        run_ids = [run_id for run_id in wanted_ids if run_id in existing_ids]
        details = [self._read_with_all_metrics(run_id) for run_id in run_ids]
        versions = [self._console.versions(run_id) for run_id in run_ids]
        rounds = [self._console.all_rounds(run_id) for run_id in run_ids]
        runs = compare.prepare_runs(details, versions, rounds)
        metrics = compare.metric_names(runs)
        main_metric = metrics[0] if metrics else ""
        selected = [detail.run for detail in details]
        ink_by_run = inks(self._console, selected)

        # The list to choose from has the selected runs first.
        newest_runs = self._console.run_page(RunQuery(limit=RUNS_OFFERED)).runs
        offered = selected + [run for run in newest_runs if run.id not in run_ids]

        # By run, the clients that did not measure the first metric for its best or final version.
        left_out = compare.left_out(runs, main_metric)
        charts: list[tuple[str, Markup]] = []
        costs: list[tuple[str, tuple[float, list[compare.Cost]]]] = []
        if tab == "summary":
            for metric in metrics:
                picture = compare.chart(runs, metric, by, ink_by_run, log=scale == "log", is_main=not charts)
                charts.append((metric, picture))
        else:
            # A cost is the time and traffic that a run needed for the best value that all runs reached.
            costs = [(metric, found) for metric in metrics[:2] if (found := compare.costs(runs, metric))]

        return self._html(
            request,
            "compare.html",
            runs=runs,
            tab=tab,
            metrics=metrics,
            standings=standings(selected, main_metric, best_scores(selected, main_metric), ink_by_run),
            charts=charts,
            costs=costs,
            left_out=left_out,
            missing_count=len(wanted_ids) - len(run_ids),
            differing=compare.differing_settings(runs),
            offered=offered,
            offered_labels=labels_within_models(offered),
            by=by,
            scale=scale,
            axes=compare.AXES,
            most=MAX_RUNS,
            too_many=len(id or ()) > MAX_RUNS,
            query="&".join(f"id={quote(run_id, safe='')}" for run_id in run_ids),
        )

    def _read_with_all_metrics(self, run: str) -> RunDetail:
        """Return a run with all its metrics but no rounds."""
        detail = self._console.run(run, rounds=0)
        return detail.model_copy(update={"metrics": tuple(self._console.metrics(run))})

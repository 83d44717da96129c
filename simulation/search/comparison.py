"""The result of `compare`, and its exports."""

import io
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from murmur.protocol.errors import OperatorError
from murmur.protocol.export import write_rows
from murmur.protocol.metrics import default_metric, parse_metric, stated_directions
from murmur.web.curves import stacked_curves
from murmur.web.paper.parts import Section
from murmur.web.paper.seed_statistics import AlgorithmSummary, Scoring, SeedRun, summarize
from murmur.web.paper.seeds import chart_caption, chart_series, seeds_section
from murmur.web.paper.table_formats import section_latex, section_markdown, section_text

from ..central_test import ONLY_SHARED_MODEL
from .seed_runs import algorithms_with_other_cohorts, measured_metrics, seed_run
from .sweep import SweepResult


@dataclass(frozen=True, kw_only=True, repr=False)
class AlgorithmComparison:
    """Several algorithms, each simulated with the same seeds. `print` shows its table, and a notebook its curves too.

    Attributes:
        results: Each run's algorithm and seed (`params`), with its history as JSON or the reason why it failed.
        settings: The options of each algorithm, by its name.
        varies_data: Whether the clients' data differs between the seeds.
        has_central_test: Whether the metric is that of a central test, and not that of each round's clients.
        personalized: The algorithms whose clients measure models of their own.
        tag: The tag of the stored runs; empty if they were not stored.
        first_description: The description of the first algorithm's stored runs.
        metric: As for `compare`.
        target: As for `compare`.
        best: As for `compare`.
    """

    results: Sequence[SweepResult]
    settings: Mapping[str, Mapping[str, Any]]
    varies_data: bool
    has_central_test: bool
    personalized: Sequence[str] = ()
    tag: str = ""
    first_description: str = ""
    metric: str = ""
    target: float | None = None
    best: bool = False

    def by(self, metric: str = "", *, target: float | None = None, best: bool = False) -> AlgorithmComparison:
        """Return the same runs, compared by another metric or target. Nothing is simulated."""
        return replace(self, metric=metric, target=target, best=best)

    @cached_property
    def runs(self) -> list[SeedRun]:
        """Each run's curve, or why it has no result."""
        return [seed_run(result, self._scoring.metric) for result in self.results]

    @property
    def failures(self) -> list[SeedRun]:
        """The runs that failed or diverged."""
        return [run for run in self.runs if run.failure]

    @cached_property
    def algorithms(self) -> dict[str, AlgorithmSummary]:
        """The numbers of the table and the curves, by algorithm."""
        return {summary.name: summary for summary in summarize(self.runs, self._scoring)}

    @cached_property
    def section(self) -> Section:
        """The table, the charts, the warnings and the notes, which all formats show."""
        section = seeds_section(self.runs, self._scoring)
        warnings = list(section.warnings)
        for name in algorithms_with_other_cohorts(self.results):
            warnings.append(f"{name} trained with other cohorts than the algorithms before it.")
        if self.has_central_test:
            warnings += [f"{name} {ONLY_SHARED_MODEL}." for name in self.personalized]
        return replace(section, warnings=warnings, notes=[*section.notes, *self._notes()])

    @property
    def dashboard_path(self) -> str:
        """The comparison's address on the dashboard of its store, without the host; empty if it has no store."""
        if not self.tag:
            return ""
        scoring = self._scoring
        name = f"test_{scoring.metric}" if self.has_central_test else scoring.metric
        direction = parse_metric(self.metric)[1] if self.metric else None
        query: dict[str, object] = {"tag": self.tag, "metric": f"{name}:{direction}" if direction else name}
        query["first"] = self.first_description
        if self.target is not None:
            query["target"] = self.target
        if self.best:
            query["best"] = "true"
        return f"/runs/compare?{urlencode(query)}"

    def to_latex(self) -> str:
        """Return the table with its warnings and notes as LaTeX. It needs the packages booktabs and graphicx."""
        return section_latex(self.section)

    def to_markdown(self) -> str:
        """Return the table with its warnings and notes as Markdown."""
        return section_markdown(self.section)

    def to_csv(self) -> str:
        """Return the table with all digits. The columns that end in _low and _high are the ends of intervals."""
        return _csv_text(self.section.records)

    def to_svg(self) -> str:
        """Return the curves with their bands as a complete SVG file."""
        charts = chart_series(list(self.algorithms.values()))
        caption = chart_caption(self._scoring.metric)
        return stacked_curves(caption, charts or [[]], x_label="round")

    def to_json(self) -> dict[str, Any]:
        """Return the rows of the table and of the runs, with the warnings and notes, as JSON values."""
        section = self.section
        return {
            "algorithms": list(section.records),
            "runs": list(self._run_records()),
            "warnings": list(section.warnings),
            "notes": list(section.notes),
            "dashboard": self.dashboard_path,
        }

    def frame(self) -> Any:
        """Return the table with all digits as a pandas.DataFrame. This needs pandas."""
        from murmur.web.charts.notebook import data_frame

        return data_frame(list(self.section.records), "to_csv()").set_index("algorithm")

    def save(self, folder: Path | str) -> None:
        """Write table.tex, table.md, table.csv, runs.csv, curves.csv and curves.svg to a folder."""
        files = {
            "table.tex": self.to_latex(),
            "table.md": self.to_markdown(),
            "table.csv": self.to_csv(),
            "runs.csv": _csv_text(list(self._run_records())),
            "curves.csv": _csv_text(list(self._curve_records())),
            "curves.svg": self.to_svg(),
        }
        Path(folder).mkdir(parents=True, exist_ok=True)
        for name, text in files.items():
            Path(folder, name).write_text(text, encoding="utf-8")

    def __repr__(self) -> str:
        return section_text(self.section)

    def _repr_html_(self) -> str:
        """Return the table and the charts that notebooks show."""
        from murmur.web.charts.notebook import titled_html
        from murmur.web.paper.report import section_html

        return titled_html(self.section.title, section_html(self.section))

    @cached_property
    def _scoring(self) -> Scoring:
        measured = measured_metrics(self.results)
        histories = [result.history for result in self.results if result.history]
        if histories and not measured:
            raise OperatorError("nothing was measured: give the clients test data, or the comparison a central test")

        metric = self.metric or default_metric(measured or ["loss"])
        name = parse_metric(metric)[0]
        if histories and name not in measured:
            raise OperatorError(f"no metric {name!r}: there are {', '.join(sorted(measured))}")

        directions = stated_directions(history["recipe"].get("directions", {}) for history in histories)
        return Scoring.of(metric, directions, target=self.target, best=self.best)

    def _notes(self) -> Iterator[str]:
        """Yield what only the caller knows: where the metric was measured, what the seeds vary, and the options."""
        if self.has_central_test:
            yield f"The {self._scoring.metric} is that of the central test."
        else:
            yield f"The {self._scoring.metric} is measured on the test data of each round's clients."

        if len({run.seed for run in self.runs}) > 1:
            if self.varies_data:
                yield "The clients' data varies with the seed."
            else:
                yield "The clients' data is the same for all seeds, so the intervals don't cover other partitions."

        for name, settings in self.settings.items():
            stated = re.findall(r"([\w.]+)\s*=", name)
            if settings.get("name") == name:
                stated.append("name")
            unstated = [f"{key} = {value}" for key, value in settings.items() if key not in stated]
            if unstated:
                yield f"{name} has {', '.join(unstated)}."

    def _run_records(self) -> Iterator[dict[str, Any]]:
        scoring = self._scoring
        for run in self.runs:
            arrival = scoring.first_at_target(run)
            yield {
                "algorithm": run.algorithm,
                "seed": run.seed,
                "best" if self.best else "final": None if run.failure else scoring.value(run),
                "rounds_to_target": arrival.round if arrival else None,
                "bytes_to_target": arrival.bytes if arrival else None,
                "worst_tenth": None if run.failure else scoring.worst_tenth(run),
                "run": run.run,
                "ended": run.ended,
                "failure": run.failure,
            }

    def _curve_records(self) -> Iterator[dict[str, Any]]:
        for name, summary in self.algorithms.items():
            for round, mean in summary.curve.items():
                low, high = mean.interval or (None, None)
                spread = {"low": low, "high": high, "lowest": mean.lowest, "highest": mean.highest}
                yield {"algorithm": name, "round": round, "seeds": mean.seeds, "mean": mean.mean, **spread}


def _csv_text(records: Sequence[Mapping[str, Any]]) -> str:
    text = io.StringIO()
    if records:
        write_rows(text, [list(records[0]), *(list(record.values()) for record in records)])
    return text.getvalue()

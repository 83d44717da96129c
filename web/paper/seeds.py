"""A comparison of algorithms over seeds as a table, charts and notes, for terminals, notebooks, pages and papers."""

import math
from collections.abc import Iterator, Mapping, Sequence

from markupsafe import Markup

from .. import svg
from ..text import labels
from ..text.language import _, many
from .parts import Figure, Record, Section, Table, with_minus_signs
from .seed_statistics import AlgorithmSummary, Scoring, SeedMean, SeedRun, summarize

MISSING = "–"
SIGNIFICANT_DIGITS = 4  # of the smallest mean in a table
DASHED_INK = "d"  # its green is close to the teal of "a"
MAX_DECIMALS = 8
LARGE = 1e6  # larger numbers get an exponent


def seeds_section(runs: Sequence[SeedRun], scoring: Scoring) -> Section:
    """Return the table and the charts of a comparison, with a warning for each run that failed or ended early."""
    summaries = summarize(runs, scoring)
    seed_count = many(summaries[0].seeds, "seed")
    if scoring.best:
        caption = _("Best {metric} of each run, {seeds}", metric=scoring.metric, seeds=seed_count)
    else:
        caption = _("Final {metric}, {seeds}", metric=scoring.metric, seeds=seed_count)

    table = Table("table", caption, _table_rows(summaries, scoring))
    charts = enumerate(chart_series(summaries), start=1)
    figures = [_figure(f"bands-{number}", series, scoring.metric) for number, series in charts]
    return Section(
        title=_("Comparison over seeds"),
        parts=[table, *figures],
        records=[_record(summary, scoring) for summary in summaries],
        notes=list(_notes(summaries, scoring)),
        warnings=list(_warnings(runs, summaries, scoring)),
    )


def chart_series(summaries: Sequence[AlgorithmSummary]) -> list[list[svg.Series]]:
    """Return the lines of each chart. There are only four colours, so each has the first algorithm and three others."""
    reference = summaries[0]
    others = [summary for summary in summaries[1:] if summary.curve]
    per_chart = len(svg.INKS) - 1

    charts: list[list[svg.Series]] = []
    for start in range(0, max(len(others), 1), per_chart):
        shown = [reference, *others[start : start + per_chart]]
        lines = [_series(summary, ink) for summary, ink in zip(shown, svg.INKS, strict=False) if summary.curve]
        if lines:
            charts.append(lines)
    return charts


def chart_caption(metric: str) -> str:
    return _("{metric}: mean over seeds, with a band from the lowest to the highest seed", metric=metric)


def why_unusable(final_metrics: Mapping[str, float], metric: str, *, loss_name: str = "loss") -> str:
    """Return why a finished run has no value of a metric, or "" if it has one."""
    if metric not in final_metrics:
        return _("the {metric} of its final model was not measured", metric=metric)
    for name in (metric, loss_name):  # a model of NaN still has an accuracy
        if not math.isfinite(final_metrics.get(name, 0.0)):
            return _("it diverged, and its final {metric} is {value}", metric=name, value=final_metrics[name])
    return ""


def _series(summary: AlgorithmSummary, ink: str) -> svg.Series:
    name = summary.name
    if summary.finished < summary.seeds:
        name += f" ({_seed_share(summary.finished, summary.seeds)})"

    points: list[svg.Point] = []
    for round, mean in summary.curve.items():
        note = _("{name}, round {n}: {value}", name=summary.name, n=round, value=f"{mean.mean:.4g}")
        points.append(svg.Point(x=round, y=mean.mean, note=note))
    band = [svg.Span(round, mean.lowest, mean.highest) for round, mean in summary.curve.items()]
    return svg.Series(name=name, points=points, ink=ink, band=band, dashed=ink == DASHED_INK)


def _figure(name: str, series: Sequence[svg.Series], metric: str) -> Figure:
    caption = chart_caption(metric)
    last_round = max(line.points[-1].x for line in series)
    chart = svg.line(series, label=caption, x_range=(0, last_round), x_label=_("round"), height=300)
    entry = Markup('<li class="ink-{}{}">{}</li>')
    entries = Markup("").join(entry.format(line.ink, " dashed" if line.dashed else "", line.name) for line in series)
    return Figure(name, caption, Markup('<div><ul class="legend">{}</ul>{}</div>').format(entries, chart))


def _table_rows(summaries: Sequence[AlgorithmSummary], scoring: Scoring) -> list[list[str]]:
    """Return the header and a row for each algorithm. Columns without content are left out."""
    decimals = _decimals([summary.value.mean for summary in summaries if summary.value])
    columns = [[_("Algorithm"), *(summary.name for summary in summaries)]]
    if any(summary.finished < summary.seeds for summary in summaries):
        columns.append([_("Finished"), *(_seed_share(summary.finished, summary.seeds) for summary in summaries)])
    columns.append([_("Mean"), *(_mean_text(summary.value, decimals) for summary in summaries)])

    if len(summaries) > 1:
        columns.append([_("Difference"), *(_difference_text(summary, decimals) for summary in summaries)])
    if scoring.target is not None:
        target = f"{scoring.target:g}"
        columns.append([_("Rounds to {target}", target=target), *map(_rounds_text, summaries)])
        if any(summary.bytes_to_target for summary in summaries):
            sizes = [_bytes_text(summary.bytes_to_target) for summary in summaries]
            columns.append([_("Bytes to {target}", target=target), *sizes])
    if any(summary.worst_tenth for summary in summaries):
        columns.append([_("Worst tenth"), *(_mean_text(summary.worst_tenth, decimals) for summary in summaries)])
    return [list(row) for row in zip(*columns, strict=True)]


def _decimals(means: Sequence[float]) -> int:
    smallest = min((abs(mean) for mean in means if mean and math.isfinite(mean)), default=1.0)
    digits_before_point = math.floor(math.log10(smallest)) + 1
    return min(max(SIGNIFICANT_DIGITS - digits_before_point, 0), MAX_DECIMALS)


def _mean_text(mean: SeedMean | None, decimals: int, *, sign: str = "", unit: float = 1.0) -> str:
    """Return a mean as in "0.8123 ± 0.0045". With `sign` "+", positive means have one too."""
    if mean is None:
        return MISSING
    if not math.isfinite(mean.mean):
        return _("not a number")

    number_format = f".{decimals}f" if abs(mean.mean / unit) < LARGE else ".2e"
    text = f"{mean.mean / unit:{sign}{number_format}}"
    if mean.margin is not None:
        text += f" ± {mean.margin / unit:{number_format}}"
    return with_minus_signs(text)


def _difference_text(summary: AlgorithmSummary, decimals: int) -> str:
    text = _mean_text(summary.difference, decimals, sign="+")
    if summary.difference and summary.difference.seeds < summary.seeds:
        text += f" ({many(summary.difference.seeds, 'seed')})"
    return text


def _rounds_text(summary: AlgorithmSummary) -> str:
    if summary.rounds_to_target:
        return _mean_text(summary.rounds_to_target, 1)
    if summary.reached:
        return _("only {share}", share=_seed_share(summary.reached, summary.seeds))
    return _("not reached") if summary.finished else MISSING


def _bytes_text(mean: SeedMean | None) -> str:
    if mean is None:
        return MISSING
    unit_bytes, unit = labels.size_unit(mean.mean)
    return f"{_mean_text(mean, 1, unit=unit_bytes)} {unit}"


def _seed_share(count: int, total: int) -> str:
    return _("{count} of {seeds}", count=count, seeds=many(total, "seed"))


def _notes(summaries: Sequence[AlgorithmSummary], scoring: Scoring) -> Iterator[str]:
    if summaries[0].seeds > 1:
        yield _("± gives the mean's confidence interval (95 %), by Student's t over seeds.")
    else:
        yield _("With one seed, there are no intervals.")
    if len(summaries) > 1:
        yield _(
            "Differences are to {name}, paired by seed, and not adjusted for multiple comparisons.",
            name=summaries[0].name,
        )

    if scoring.best:
        yield _("Each run's best round is chosen on the same data, so these values are optimistic.")
    if scoring.target is not None:
        yield _("The target counts at the first measurement that reaches it, and has a mean only if all seeds do.")
    if any(summary.bytes_to_target for summary in summaries):
        yield _("Bytes are the uploads and downloads of all clients.")
    if any(summary.worst_tenth for summary in summaries):
        yield _("The worst tenth is the final model's mean at the tenth of the clients where it does worst.")


def _warnings(runs: Sequence[SeedRun], summaries: Sequence[AlgorithmSummary], scoring: Scoring) -> Iterator[str]:
    for run in runs:
        if run.failure:
            yield _("{name}, seed {seed}, has no result: {why}", name=run.algorithm, seed=run.seed, why=run.failure)
        elif run.ended:
            yield _("{name}, seed {seed}, ended early: {why}", name=run.algorithm, seed=run.seed, why=run.ended)

    for summary in summaries:
        if 0 < summary.finished < summary.seeds:
            share = _seed_share(summary.finished, summary.seeds)
            yield _("The means of {name} cover only {share}, so they may be too good.", name=summary.name, share=share)

    if scoring.is_guessed:
        yield _(
            'A higher {name} is assumed to be better. To state it, use "{name}:min" or "{name}:max".',
            name=scoring.metric,
        )


def _record(summary: AlgorithmSummary, scoring: Scoring) -> Record:
    """Return an algorithm's row with all digits."""
    record: Record = {"algorithm": summary.name, "metric": scoring.metric}
    record |= {"seeds": summary.seeds, "finished": summary.finished}
    record |= _mean_fields("best" if scoring.best else "final", summary.value)
    record |= _mean_fields("difference", summary.difference)
    record["pairs"] = summary.difference.seeds if summary.difference else None
    record["target"] = scoring.target
    record["reached"] = None if scoring.target is None else summary.reached
    record |= _mean_fields("rounds_to_target", summary.rounds_to_target)
    record |= _mean_fields("bytes_to_target", summary.bytes_to_target)
    record |= _mean_fields("worst_tenth", summary.worst_tenth)
    return record


def _mean_fields(name: str, mean: SeedMean | None) -> Record:
    low, high = mean.interval if mean and mean.interval else (None, None)
    return {name: mean.mean if mean else None, f"{name}_low": low, f"{name}_high": high}

"""An evaluation as tables, figures and notes, for pages, notebooks, the terminal and the model card."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence

from murmur.protocol.evaluation.results import MOST_CLASSES, Estimate, Evaluation, Scores

from ..text.labels import number
from ..text.language import _, many
from .figures import calibration_plot, interval_plot, roc_plot
from .sections import Figure, Section, Table

METRICS = {
    "auc": "AUC",
    "accuracy": "Accuracy",
    "brier": "Brier score",
    "recall": "Recall",
    "specificity": "Specificity",
    "precision": "Precision",
    "rmse": "RMSE",
    "mae": "MAE",
    "r2": "R²",
    "dice": "Dice",
    "loss": "Loss per token",
}
VERDICTS = {"better": "better", "worse": "worse", "unclear": "no difference shown"}
TOLERANCE = 0.002  # of an AUC; a larger possible error is stated


def label(one: Estimate) -> str:
    """The metric's name, with its class."""
    return _(METRICS[one.name]) if one.of is None else _("{metric}, class {n}", metric=_(METRICS[one.name]), n=one.of)


def text(one: Estimate | None) -> str:
    """The value with its interval; a dash if there is none."""
    if one is None:
        return "–"
    small = one.name not in ("rmse", "mae")
    digits = (f"{x:.3f}" if small else number(x) for x in (one.value, one.low, one.high))
    value, low, high = (re.sub("^-", "−", x) for x in digits)
    return _("{value} ({low} to {high})", value=value, low=low, high=high)


def current(evaluations: Sequence[Evaluation]) -> list[Evaluation]:
    """Of a model's evaluations, newest first: the newest with pooled figures, and those that add a site's results."""
    shown = [one for one in evaluations if one.pooled][:1]
    for one in evaluations:
        shown += [one] * bool(one.by_site.keys() - {site for other in shown for site in other.by_site})
    return shown or [one for one in evaluations if one.state == "finished"][:1]


def evaluation_section(of: Evaluation, names: Mapping[str, str] | None = None) -> Section:
    """What to show of a finished evaluation. names: what to call the sites instead."""

    def listed(sites: Sequence[str]) -> str:
        return ", ".join((names or {}).get(site, site) for site in sites)

    parts = list[Table | Figure]()
    notes = list[str]()
    warnings = list[str]()
    if pooled := of.pooled:
        parts += scores_parts(pooled, _("Pooled"), of.against_name)
        notes += [_("The pooled sites are {sites}.", sites=listed(of.sites or ())), *scores_notes(pooled)]
        notes += [_("The ROC curve moves in steps of {n} people.", n=of.min_people)] * bool(pooled.roc)
        notes += _class_names(pooled, of.classes)
    for name, mean in of.site_means.items():
        notes.append(
            _(
                "The mean of the sites' own {metric} is {value}. It compares people within a site, while the pooled "
                "figure also rewards a model for differences between sites.",
                metric=_(METRICS[name]),
                value=f"{mean:.3f}",
            )
        )
    rows = {
        _("{site} (external)", site=listed([s])) if s in (of.external or ()) else listed([s]): one
        for s, one in of.by_site.items()
    }
    if rows:
        columns = {one.name: label(one) for scores in rows.values() for one in scores.metrics}
        columns = {name: columns[name] for name in METRICS if name in columns}
        table = [
            [site, f"{one.examples:,}", *(text(one.metric(name)) for name in columns)] for site, one in rows.items()
        ]
        parts.append(
            Table("sites", _("Results that sites share"), [[_("Site"), _("Examples"), *columns.values()], *table])
        )
        main = next(iter(columns), "")
        rows = rows | ({_("Pooled"): pooled} if pooled else {})
        lines = [(site, one, text(one)) for site, scores in rows.items() if (one := scores.metric(main))]
        parts += [Figure("forest", _("{metric} by site", metric=columns[main]), interval_plot(lines))] if lines else []
        if any("–" in row for row in table):
            notes.append(_("A site shares an AUC only if it has at least ten people with each outcome."))
    if of.hidden:
        notes.append(_("Figures that would show fewer than {n} people, or one site's, are hidden.", n=of.min_people))
    if of.withheld:
        warnings.append(_("The results of {sites} are withheld: with the pooled figures, they would reveal those of the silent sites.", sites=listed(of.withheld)))  # noqa: E501 # fmt: skip
    if silent := [site for site in of.external or () if site not in (*of.by_site, *of.withheld)]:
        warnings.append(_("No results from {sites}. An external site needs ten people in its test data, and must release its results: see share_results in its policy.", sites=listed(silent)))  # noqa: E501 # fmt: skip
    return Section(_("Evaluation of {model}", model=of.name), parts, [], notes, warnings)


def scores_parts(scores: Scores, heading: str, against: str = "") -> Iterator[Table | Figure]:
    """The tables and figures of one set of test data. heading, against: of the model's column, and the other's."""
    others, differences = ({label(one): one for one in part} for part in (scores.against, scores.differences))
    rows = [["", heading, *((against, _("Difference")) if others else ())]]
    for one in scores.metrics:
        change = differences.get(label(one))
        compared = text(others.get(label(one))), f"{text(change)}: {_(VERDICTS[change.verdict])}" if change else "–"
        rows.append([label(one), text(one), *(compared if others else ())])
    yield Table("metrics", _("Metrics with 95 % intervals"), rows)
    if any(n is not None for row in scores.confusion for n in row):
        table = [
            [str(true), *("–" if n is None else f"{n:,}" for n in row)] for true, row in enumerate(scores.confusion)
        ]
        caption = _("Confusion matrix: true classes in rows, predicted ones in columns")
        yield Table("confusion", caption, [["", *map(str, range(len(table)))], *table])
    if scores.roc:
        by_class = [_("Class {n}", n=n) for n in range(len(scores.roc))]
        legend = by_class if scores.metric("auc", 0) else [_("This model"), against] if others else [""]
        yield Figure("roc", _("ROC curve"), roc_plot([*zip(legend, scores.roc, strict=False)]))
    if len(scores.calibration) > 1:
        yield Figure("calibration", _("Calibration"), calibration_plot(scores.calibration))


def scores_notes(scores: Scores) -> Iterator[str]:
    """Sentences about the test data, and about what the figures mean."""
    examples = many(scores.examples, "test example")
    if scores.people < scores.examples:
        yield _("{examples} of {people:,} people; the intervals count people.", examples=examples, people=scores.people)
    else:
        yield _("{examples}; the intervals count each as another person.", examples=examples)
    if scores.outcomes:
        yield _("{ill:,} have the outcome, {well:,} don't.", ill=scores.outcomes[1], well=scores.outcomes[0])
    if scores.kind == "binary":
        yield _("A probability above 0.5 counts as a predicted outcome.")
    if scores.outputs > MOST_CLASSES:
        yield _("With more than {n} classes, there are no figures for single classes.", n=MOST_CLASSES)
    if scores.auc_error > TOLERANCE:
        yield _("Nearly equal predictions count as ties, which may change an AUC by {n}.", n=scores.auc_error)


def _class_names(scores: Scores, classes: Sequence[str]) -> Iterator[str]:
    first = int(scores.kind == "segmentation")
    if scores.kind == "binary" and (scores.outputs, len(classes)) == (1, 2):
        yield _("The outcome, or class 1, is {name}.", name=classes[1])
    elif 1 < scores.outputs == first + len(classes) <= MOST_CLASSES:
        yield _("The classes are {names}.", names=", ".join(f"{n} {name}" for n, name in enumerate(classes, first)))


def versions_table(evaluations: Sequence[Evaluation]) -> Section | None:
    """Each version's main metric, pooled and by site, from its newest results. evaluations: newest first."""
    cells: dict[str, dict[str, Scores]] = {}
    for one in reversed(evaluations):
        cells.setdefault(one.name, {}).update(({_("Pooled"): one.pooled} if one.pooled else {}) | one.by_site)
    measured = {one.name for row in cells.values() for scores in row.values() for one in scores.metrics}
    if not (main := next((name for name in METRICS if name in measured), "")):
        return None
    sites = sorted({site for row in cells.values() for site in row}, key=lambda site: (site != _("Pooled"), site))
    rows = [
        [site, *(text(row[site].metric(main) if site in row else None) for row in cells.values())] for site in sites
    ]
    caption = _("{metric} by site", metric=_(METRICS[main]))
    return Section(caption, [Table("versions", caption, [["", *cells], *rows])], [], [], [])

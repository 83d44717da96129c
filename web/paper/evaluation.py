"""An evaluation as tables, figures and notes, for pages, notebooks, the terminal and the model card."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from murmur.protocol.evaluation.results import (
    BINARY_KINDS,
    METRICS_WITH_UNIT,
    MOST_CLASSES,
    Estimate,
    Evaluation,
    PeopleKnown,
    Scores,
    people_known_in,
)
from murmur.protocol.study_results import NOTES
from murmur.protocol.study_results.models import alert_notes

from ..text.labels import number
from ..text.language import _, many
from ..text.reasons import translate_reason
from .alerts import alert_parts
from .captions import calibration_caption
from .figures import calibration_plot, interval_plot, roc_plot
from .parts import Figure, Section, Table

# The metrics' names for readers. Of those that an evaluation has, the first is its main metric.
METRICS = {
    "auc": "AUC",
    "accuracy": "Accuracy",
    "brier": "Brier score",
    "recall": "Sensitivity",
    "specificity": "Specificity",
    "precision": "Precision",
    "rmse": "RMSE",
    "mae": "MAE",
    "r2": "R²",
    "dice": "Dice",
    "loss": "Loss per token",
}
VERDICTS = {"better": "better", "worse": "worse", "unclear": "no difference shown"}
AUC_TOLERANCE = 0.002  # a larger possible error of an AUC is stated in a note


def metric_label_of(estimate: Estimate, outputs: Sequence[str] = ()) -> str:
    """Return the name of an estimate's metric, with its class if it is about one. `outputs` are from `output_names`."""
    metric = _(METRICS[estimate.name])
    if estimate.of is None:
        return metric
    if outputs:
        return _("{metric}, {name}", metric=metric, name=outputs[estimate.of])
    return _("{metric}, class {n}", metric=metric, n=estimate.of)


def output_names(scores: Scores, classes: Sequence[str]) -> list[str]:
    """Return the name of each of a model's outputs, or an empty list if the recipe's `classes` don't fit them."""
    background = [_("Background")] if scores.kind == "segmentation" else []  # recipes don't list it
    names = [*background, *classes]
    return names if classes and len(names) == scores.outputs else []


def estimate_text(estimate: Estimate | None) -> str:
    """Return an estimate with its interval, as in "0.812 (0.790 to 0.834)", or a dash for None."""
    if estimate is None:
        return "–"
    has_unit = estimate.name in METRICS_WITH_UNIT

    def format_number(value: float) -> str:
        digits = number(value) if has_unit else f"{value:.{estimate.decimals}f}"
        return re.sub("^-", "−", digits)

    value, low, high = map(format_number, (estimate.value, estimate.low, estimate.high))
    text = _("{value} ({low} to {high})", value=value, low=low, high=high)
    if estimate.covers:
        covered, findings = estimate.covers
        return _("{estimate} for {n} of {total} findings", estimate=text, n=covered, total=findings)
    return text


def select_current_evaluations(evaluations: Sequence[Evaluation]) -> list[Evaluation]:
    """Choose which of a model's evaluations to show. They must be sorted from the newest to the oldest.

    Returns:
        The newest evaluation with pooled figures, and each one that adds results of another site. If there are none
        of these, the newest one that has finished. Those that ran the code of the training come first.
    """
    evaluations = sorted(evaluations, key=lambda evaluation: bool(evaluation.other_code))
    selected = [evaluation for evaluation in evaluations if evaluation.pooled][:1]
    for evaluation in evaluations:
        covered_sites = {site for other in selected for site in other.by_site}
        if evaluation.by_site.keys() - covered_sites:
            selected.append(evaluation)

    if selected:
        return selected
    return [evaluation for evaluation in evaluations if evaluation.state == "finished"][:1]


def evaluation_section(evaluation: Evaluation, names: Mapping[str, str] | None = None) -> Section:
    """Return what to show of a finished evaluation: the pooled results, then those that sites share, with notes.

    Args:
        evaluation: The evaluation.
        names: What to call sites instead of their own names, as a model card does.
    """
    names = names or {}
    parts = list[Table | Figure]()
    notes = list[str]()

    if pooled := evaluation.pooled:
        heading = _("This model") if evaluation.against else _("Pooled")
        parts += scores_parts(pooled, heading, evaluation.against_name, evaluation.classes)
        if evaluation.hidden:
            caption = _("{caption}, without the figures of small groups", caption=parts[0].caption)
            parts[0] = replace(parts[0], caption=caption)
        notes.append(_("The pooled sites are {sites}.", sites=_join_sites(evaluation.sites or (), names)))
        notes += scores_notes(pooled)
        if evaluation.against:
            notes.append(_("The intervals don't cover chance in training: runs also differ by their seeds alone."))
        if any(pooled.roc):
            notes.append(_("The ROC curve moves in steps of {n} people.", n=evaluation.min_people))
        notes += _outcome_notes(pooled, evaluation.classes)

    if evaluation.precision_recall:
        model_names = [_("This model"), evaluation.against_name] if evaluation.against else [""]
        parts += alert_parts([*zip(model_names, evaluation.precision_recall, strict=True)])
        notes += _alert_notes(evaluation)

    for metric, mean in evaluation.site_means.items():
        notes.append(
            _(
                "The mean of the sites' own {metric} is {value}. It compares people within a site, while the pooled "
                "figure also rewards a model for differences between sites.",
                metric=_(METRICS[metric]),
                value=f"{mean:.3f}",
            )
        )

    if scores_by_site := _scores_by_site_label(evaluation, names):
        metric_labels = _metric_labels(scores_by_site)
        table = _sites_table(scores_by_site, metric_labels)
        parts.append(table)
        if figure := _sites_figure(scores_by_site, pooled, metric_labels):
            parts.append(figure)
        has_empty_cell = any("–" in cells for _site, _examples, *cells in table.rows[1:])
        if has_empty_cell:
            notes.append(_("A site shares an AUC only if it has at least ten people with each outcome."))
        if not pooled or pooled.people_known == "all":  # otherwise the notes on the pooled figures have said it
            notes += independence_notes(people_known_in([scores.people_known for scores in scores_by_site.values()]))

    notes += _withheld_totals_notes(evaluation, names)
    if evaluation.hidden:
        notes.append(
            _(
                "Figures are suppressed if they would reveal a count from a single site, or one below the minimum cell "
                "size of {n}.",
                n=evaluation.min_people,
            )
        )
        if pooled and pooled.kind in ("binary", "classes") and not pooled.metric("accuracy"):
            notes.append(_("The pooled accuracy is one of them."))

    title = _("Evaluation of {model}", model=evaluation.name)
    warnings = [*_pooled_warnings(evaluation), *_label_warnings(evaluation), *_missing_site_warnings(evaluation, names)]
    if evaluation.without_trained:
        note = _(
            "At {sites}, the test data now has examples that a model was trained on. These are left out. To keep "
            "them apart, split the data by a hash of the patient's id.",
            sites=_join_sites(evaluation.without_trained, names),
        )
        warnings.append(note)
    if evaluation.may_test_trained:
        warning = _(
            "At {sites}, the data has changed since the training, and Murmur can't tell whether the test data now has "
            "examples that a model was trained on. If it has, the figures are too good.",
            sites=_join_sites(evaluation.may_test_trained, names),
        )
        warnings.insert(0, warning)
    if evaluation.other_code:
        warning = _(
            "Measured with other code or options than a model was trained with, at {sites}. The figures may not be "
            "those of the model as it was trained.",
            sites=_join_sites(evaluation.other_code, names),
        )
        warnings.insert(0, warning)
    return Section(title, parts, records=[], notes=notes, warnings=warnings)


def notes_on_sites(evaluation: Evaluation) -> Iterator[str]:
    """Yield which sites were left out, and what a task's first evaluation means for its later ones."""
    for site, reason in evaluation.left_out.items():
        yield _("{client} was left out: {why}.", client=site, why=translate_reason(reason))

    answers = evaluation.first_answers
    if not answers:
        return

    fixed = [site for site, answer in answers.items() if answer not in ("yes", "coordinator")]
    reserved = [site for site, answer in answers.items() if answer == "coordinator"]
    if fixed:
        yield _(
            "This is the task's first evaluation. Later ones can't leave out {sites}, unless these sites agree with "
            "murmur client totals. A site that joins must agree too.",
            sites=", ".join(fixed),
        )
    elif reserved:
        yield _(
            "This is the task's first evaluation. Later ones with other sites have no counts or curves, unless the "
            "sites that differ agree with murmur client totals yes."
        )
    else:
        yield _("This is the task's first evaluation. Its sites share their totals, so later ones may leave them out.")


def scores_parts(
    scores: Scores, heading: str, against: str = "", classes: Sequence[str] = ()
) -> Iterator[Table | Figure]:
    """Yield the table of metrics for one set of test data, then the confusion matrix and the plots that it has.

    Args:
        scores: A model's scores, which may include those of another model on the same data.
        heading: The heading of the model's column.
        against: The name of the other model.
        classes: The names of the classes or findings, if they are known.
    """
    outputs = output_names(scores, classes)
    yield _metrics_table(scores, heading, against, outputs)
    if any(count is not None for row in scores.confusion for count in row):
        yield _confusion_table(scores, classes)

    if any(scores.roc):
        # With several outputs, there is a curve for each. Otherwise there is one for each model.
        if scores.outputs > 1:
            legend = outputs or [_("Class {n}", n=n) for n in range(scores.outputs)]
        elif scores.against:
            legend = [_("This model"), against]
        else:
            legend = [""]
        curves = [(name, points) for name, points in zip(legend, scores.roc, strict=False) if points]
        yield Figure("roc", _("ROC curve"), roc_plot(curves))

    if len(scores.calibration) > 1:
        has_intervals = scores.people == scores.examples
        caption = calibration_caption(_("Calibration"), has_intervals=has_intervals)
        yield Figure("calibration", caption, calibration_plot(scores.calibration, intervals=has_intervals))


def scores_notes(scores: Scores) -> Iterator[str]:
    """Yield sentences about the test data, and about how to read the figures."""
    examples = many(scores.examples, "test example")
    has_repeats = scores.people < scores.examples
    if not scores.has_totals:
        yield from independence_notes(scores.people_known)
    elif scores.people_known in ("some", "none"):
        yield _("There are {examples}.", examples=examples)
        yield from independence_notes(scores.people_known)
    elif scores.people_known == "all" and not has_repeats:
        yield _("{examples}, one for each person.", examples=examples)
    elif has_repeats:
        yield _(
            "{examples} of {people:,} people; the confidence intervals allow for clustering by person.",
            examples=examples,
            people=scores.people,
        )
    else:  # a result of an earlier release
        yield _("{examples}; the confidence intervals treat them as independent.", examples=examples)

    # Only a model with one binary output has these two counts.
    if scores.outcomes:
        yield _("{ill:,} have the outcome, {well:,} don't.", ill=scores.outcomes[1], well=scores.outcomes[0])
    if scores.kind in BINARY_KINDS:
        yield _("A probability above 0.5 counts as a predicted outcome.")
    if scores.kind == "findings":
        yield from _findings_notes(scores)
    elif scores.outputs > MOST_CLASSES:
        yield _("With more than {n} classes, there are no figures for single classes.", n=MOST_CLASSES)
    if scores.auc_error > AUC_TOLERANCE:
        yield _("Nearly equal predictions count as ties, which may change an AUC by {n}.", n=scores.auc_error)


def independence_notes(people_known: PeopleKnown | None) -> Iterator[str]:
    """Yield a sentence on what the results assume, if the person of some examples is not known."""
    if people_known == "none":
        yield _(
            "No person is known for the examples, so the confidence intervals and the split into training and test "
            "data assume independent examples."
        )
    if people_known == "some":
        yield _(
            "Not all sites report the person of each example. Where none is known, the confidence intervals and the "
            "split into training and test data assume independent examples."
        )


def versions_table(evaluations: Sequence[Evaluation]) -> Section | None:
    """Return a table of the main metric, with a column for each evaluated version and a row for each site.

    The pooled figures come first. Each cell has the newest result for its version and site, with the version's code.

    Args:
        evaluations: The evaluations of a model's versions, the newest first.

    Returns:
        A section with only this table, or None if there is no metric.
    """
    pooled_label = _("Pooled")
    scores_by_version: dict[str, dict[str, Scores]] = {}
    with_own_code = [evaluation for evaluation in evaluations if not evaluation.other_code]
    for evaluation in reversed(with_own_code):  # so that newer results overwrite older ones
        by_site = scores_by_version.setdefault(evaluation.name, {})
        if evaluation.pooled:
            by_site[pooled_label] = evaluation.pooled
        by_site.update(evaluation.by_site)

    all_scores = [scores for by_site in scores_by_version.values() for scores in by_site.values()]
    measured = {estimate.name for scores in all_scores for estimate in scores.metrics}
    main_metric = next((metric for metric in METRICS if metric in measured), "")
    if not main_metric:
        return None

    sites = {
        site for by_site in scores_by_version.values() for site, scores in by_site.items() if scores.metric(main_metric)
    }
    rows = [["", *scores_by_version]]
    for site in sorted(sites, key=lambda site: (site != pooled_label, site)):
        row = [site]
        for by_site in scores_by_version.values():
            estimate = by_site[site].metric(main_metric) if site in by_site else None
            row.append(estimate_text(estimate))
        rows.append(row)

    caption = _("{metric} by site", metric=_(METRICS[main_metric]))
    return Section(caption, [Table("versions", caption, rows)], records=[], notes=[], warnings=[])


def _metrics_table(scores: Scores, heading: str, against: str, outputs: Sequence[str]) -> Table:
    """Return a row for each metric. If there is another model, add its value and the difference with its verdict."""
    other_estimates = {(estimate.name, estimate.of): estimate for estimate in scores.against}
    differences = {(estimate.name, estimate.of): estimate for estimate in scores.differences}

    header = ["", heading]
    if other_estimates:
        header += [against, _("Difference")]

    rows = [header]
    for estimate in scores.metrics:
        key = (estimate.name, estimate.of)
        row = [metric_label_of(estimate, outputs), estimate_text(estimate)]
        if other_estimates:
            difference = differences.get(key)
            difference_text = f"{estimate_text(difference)}: {_(VERDICTS[difference.verdict])}" if difference else "–"
            row += [estimate_text(other_estimates.get(key)), difference_text]
        rows.append(row)
    return Table("metrics", _("Metrics with 95 % confidence intervals"), rows)


def _confusion_table(scores: Scores, classes: Sequence[str]) -> Table:
    """Return a confusion matrix with the classes' names around it, and dashes for suppressed counts."""
    class_count = len(scores.confusion)
    if len(classes) == class_count and scores.kind != "findings":
        names = classes
    elif scores.kind in BINARY_KINDS:
        names = [_("Negative"), _("Positive")]
    else:
        names = [_("Class {n}", n=n) for n in range(class_count)]

    rows = [[_("Observed"), *(_("Predicted: {name}", name=name) for name in names)]]
    for name, counts in zip(names, scores.confusion, strict=True):
        cells = ["–" if count is None else f"{count:,}" for count in counts]
        rows.append([name, *cells])
    return Table("confusion", _("Confusion matrix"), rows)


def _findings_notes(scores: Scores) -> Iterator[str]:
    """Yield sentences on which labels and findings the figures cover."""
    yield _("Missing labels count in no figure, and examples without any label are not counted.")
    if scores.outputs > MOST_CLASSES:
        yield _(
            "With more than {n} findings, there is no AUC or ROC curve, and there are no figures for single findings.",
            n=MOST_CLASSES,
        )
    elif scores.outputs > 1:
        yield _("The overall AUC is the mean over the findings that have one, which needs people with each outcome.")


def _outcome_notes(scores: Scores, classes: Sequence[str]) -> Iterator[str]:
    """Yield a sentence that names what a single output predicts, if the recipe's names fit it."""
    if scores.kind == "binary" and scores.outputs == 1 and len(classes) == 2:
        yield _("The outcome, or class 1, is {name}.", name=classes[1])
    elif scores.kind in (*BINARY_KINDS, "regression") and scores.outputs == len(classes) == 1:
        yield _("The outcome is {name}.", name=classes[0])


def _withheld_totals_notes(evaluation: Evaluation, names: Mapping[str, str]) -> Iterator[str]:
    """Yield a sentence on why there are only metrics, if the totals are withheld."""
    all_scores = filter(None, (evaluation.pooled, *evaluation.by_site.values()))
    if evaluation.totals_withheld_for:
        yield _(
            "Only the main metrics are shown: with the task's earlier evaluations, counts and curves would reveal the "
            "totals of {sites}. A site can allow that with murmur client totals yes.",
            sites=_join_sites(evaluation.totals_withheld_for, names),
        )
    elif not all(scores.has_totals for scores in all_scores):
        yield _(
            "Only the main metrics are shown: with the task's earlier evaluations, counts and curves could reveal a "
            "small group of people at one site."
        )


def _alert_notes(evaluation: Evaluation) -> Iterator[str]:
    """Yield sentences about the model's average precision and thresholds, and the other model's average precision."""
    first, *others = evaluation.precision_recall
    for key, values in alert_notes(first):
        yield _shared_note(key, **values)
    for other in others:
        precision = other.texts["precision"]
        yield _("The average precision of {model} is {precision}.", model=evaluation.against_name, precision=precision)


def _scores_by_site_label(evaluation: Evaluation, names: Mapping[str, str]) -> dict[str, Scores]:
    """Return the scores that sites share, by what the reader sees of each site: its name, and if it is external."""
    scores_by_label: dict[str, Scores] = {}
    for site, scores in evaluation.by_site.items():
        site_label = names.get(site, site)
        if site in (evaluation.external or ()):
            site_label = _("{site} (external)", site=site_label)
        scores_by_label[site_label] = scores
    return scores_by_label


def _metric_labels(scores_by_site: Mapping[str, Scores]) -> dict[str, str]:
    """Return the label of each metric that any site has, by the metric's name, with the main metric first."""
    labels = {
        estimate.name: metric_label_of(estimate) for scores in scores_by_site.values() for estimate in scores.metrics
    }
    return {metric: labels[metric] for metric in METRICS if metric in labels}


def _sites_table(scores_by_site: Mapping[str, Scores], metric_labels: Mapping[str, str]) -> Table:
    rows = [[_("Site"), _("Examples"), *metric_labels.values()]]
    for site, scores in scores_by_site.items():
        cells = [estimate_text(scores.metric(metric)) for metric in metric_labels]
        examples = f"{scores.examples:,}" if scores.has_totals else "–"
        rows.append([site, examples, *cells])
    return Table("sites", _("Results that sites share"), rows)


def _sites_figure(
    scores_by_site: Mapping[str, Scores], pooled: Scores | None, metric_labels: Mapping[str, str]
) -> Figure | None:
    """Return a forest plot of the main metric at each site and pooled, or None if it would be empty."""
    main_metric = next(iter(metric_labels), "")
    scores_by_row = dict(scores_by_site)
    if pooled:
        scores_by_row[_("Pooled")] = pooled

    rows: list[tuple[str, Estimate, str]] = []
    for name, scores in scores_by_row.items():
        if estimate := scores.metric(main_metric):
            # The findings that an AUC covers would run into the site's name, so a mark refers to the caption.
            numbers = estimate_text(estimate.model_copy(update={"covers": None}))
            rows.append((name, estimate, f"{numbers}*" if estimate.covers else numbers))
    if not rows:
        return None

    caption = _("{metric} by site", metric=metric_labels[main_metric])
    if any(estimate.covers for _name, estimate, _numbers in rows):
        caption = _("{caption} (* for only some of the findings)", caption=caption)
    return Figure("forest", caption, interval_plot(rows))


def _pooled_warnings(evaluation: Evaluation) -> Iterator[str]:
    """Yield a warning if the model is worse than guessing, and one if none of the requested thresholds is there."""
    pooled = evaluation.pooled
    auc = pooled.metric("auc") if pooled else None
    if auc and auc.high < 0.5:
        yield _shared_note("worse_than_guessing")

    if not evaluation.targets:
        return
    if not evaluation.precision_recall:
        yield _("There are no thresholds: they need a pooled ROC curve of a model with one binary output.")
    elif not evaluation.precision_recall[0].points:
        yield _shared_note("unreached")


def _label_warnings(evaluation: Evaluation) -> Iterator[str]:
    """Yield a warning about the findings that have too few labels to be pooled."""
    if not (evaluation.pooled and evaluation.rarely_labelled):
        return
    outputs = output_names(evaluation.pooled, evaluation.classes)
    findings = [outputs[n] if outputs else _("Class {n}", n=n) for n in evaluation.rarely_labelled]
    yield _(
        "Too few people or sites have labels for these findings, so they are in no pooled figure: {findings}. Each "
        "site sees its own figures with murmur client results.",
        findings=", ".join(findings),
    )


def _missing_site_warnings(evaluation: Evaluation, names: Mapping[str, str]) -> list[str]:
    """Return warnings about sites whose results are withheld, and about external sites that released none."""
    warnings = list[str]()
    # These sites would share their results, but that would reveal those of the sites that don't.
    if evaluation.withheld:
        warnings.append(
            _(
                "The results of {sites} are withheld: with the pooled figures, they would reveal those of the sites "
                "that share none. These can agree with murmur client totals yes.",
                sites=_join_sites(evaluation.withheld, names),
            )
        )

    # An external site is not pooled, and only reports results under its own name.
    accounted_for = (*evaluation.by_site, *evaluation.withheld)
    silent_sites = [site for site in evaluation.external or () if site not in accounted_for]
    if silent_sites:
        warnings.append(
            _(
                "No results from {sites}. An external site needs ten people in its test data, and must release its "
                "results, for example with murmur client totals yes.",
                sites=_join_sites(silent_sites, names),
            )
        )
    return warnings


def _shared_note(key: str, **values: object) -> str:
    """Return a sentence that the results of studies have too."""
    return _(NOTES[key], **values)


def _join_sites(sites: Sequence[str], names: Mapping[str, str]) -> str:
    return ", ".join(names.get(site, site) for site in sites)

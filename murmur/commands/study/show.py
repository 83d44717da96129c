"""A study's result on the terminal."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from murmur.commands.output import out, plain, print_json, print_table
from murmur.protocol.families import LINEAR
from murmur.protocol.study_results import RISK_TITLES, WARNINGS, Estimate, p_text
from murmur.protocol.study_results.texts import SUPPRESSED
from murmur.study_results import RegressionResult, RiskModelResult, StatisticsResult, StudyResult, SurvivalResult

if TYPE_CHECKING:
    from murmur.study.first_report import Answers

BARS = "▁▂▃▄▅▆▇█"  # eight heights, for histograms and sparklines

REVEALS_MISSING_VALUES = (
    "Table 1 minus this model's rows and events can give a suppressed count of missing values. The report rounds "
    "those two numbers."
)


def show_result(result: StudyResult, *, as_json: bool = False, as_paragraph: bool = False) -> None:
    """Print a result of any kind with its notes; or as JSON; or a regression as a paragraph for a paper."""
    if as_json:
        return print_json(result.to_dict())
    if as_paragraph and isinstance(result, RegressionResult):
        return out.print(plain(result.paragraph), soft_wrap=True)

    if isinstance(result, SurvivalResult) or result.kind == "table":  # "table": statistics with groups or a filter
        _print_report_tables(result)
    elif isinstance(result, StatisticsResult):
        _print_statistics(result)
    elif isinstance(result, RegressionResult):
        _print_regression(result)
    else:
        _print_risk_model(result)
    if isinstance(result, RegressionResult | RiskModelResult):
        _print_calibration(result)
        _print_thresholds(result)

    for note, (subject, _) in zip(result.notes, result.note_values(), strict=True):
        if subject != "rows":  # the title already has the number of rows
            out.print(plain(note), soft_wrap=True, style="yellow" if subject in WARNINGS else None)


def show_answers(answers: Answers) -> None:
    """Print a report's crude estimates and the effects of its regressions, each warning once, and what it lacks.

    If regressions were requested, the others are skipped. So are the results' warnings about the tables' columns.
    """
    from murmur.web.paper.crude import crude_section
    from murmur.web.paper.parts import Table
    from murmur.web.paper.unanswered import reason_sentences

    unanswered = answers.unanswered
    if answers.crude:
        unanswered = [*answers.crude.unanswered, *unanswered]
        crude = crude_section(answers.crude)
        for table in (part for part in crude.parts if isinstance(part, Table)):
            out.print()
            print_table(plain(crude.title), [*map(plain, table.rows[0])], table.rows[1:])
            for warning in crude.warnings:
                out.print(plain(warning), soft_wrap=True, style="yellow")

    results = answers.results
    if answers.requested:
        results = [result for result in results if not isinstance(result, RegressionResult)] + answers.requested
    for result in results:
        if isinstance(result, RegressionResult):
            out.print()
            _print_effects(result)
            if answers.reveals_missing_values(result):
                out.print(REVEALS_MISSING_VALUES, soft_wrap=True)

    printed_keys = {*WARNINGS, "merged_levels"} - {"to_check", "unfit"}
    warnings: list[str] = []
    for result in results:
        notes = zip(result.notes, result.note_values(), strict=True)
        warnings += [note for note, (key, _) in notes if key in printed_keys]
    for warning in dict.fromkeys(warnings):
        out.print(plain(warning), soft_wrap=True, style="yellow")

    if unanswered:
        out.print("\n[bold]Not computed[/]")
    for sentence in reason_sentences(unanswered):
        out.print(plain(sentence), soft_wrap=True)


def _print_report_tables(result: StudyResult) -> None:
    """Print the tables that a report has for this result."""
    from murmur.web.paper.parts import Table
    from murmur.web.paper.sections import section

    report_section = section(result)
    title = f"{plain(report_section.title)}: {result.rows} rows from {result.sites} sites"
    for part in report_section.parts:
        if isinstance(part, Table):
            header = [plain(cell) for cell in part.rows[0]]
            print_table(title, header, part.rows[1:])


def _print_statistics(result: StatisticsResult) -> None:
    """Print a row of statistics for each column, then the counts of categories by outcome."""
    units = {name: column.get("unit") for name, column in result.dictionary["columns"].items()}
    rows: list[list[str]] = []
    for name in result.columns:
        label = f"{name}, {units[name]}" if units[name] else name
        rows.append([label, *_statistics_cells(result, name)])
    print_table(
        f"{result.rows} rows from {result.sites} sites",
        ["column", "values" if result.padded else "missing", "mean ± SD, or shares", "quartiles", ""],
        rows,
    )
    _print_counts_by_outcome(result)


def _print_counts_by_outcome(result: StatisticsResult) -> None:
    """Print a row for each category of each column, with its count for each outcome; nothing if there are none."""
    outcomes: list[str] = []
    rows: list[list[object]] = []
    for name in result.columns:
        for category, count_by_outcome in result.labelled_by_outcome(name).items():
            if not rows:  # all rows have the same outcomes
                outcomes = list(count_by_outcome)
            counts = [SUPPRESSED if count is None else count for count in count_by_outcome.values()]
            rows.append([name, category, *counts])

    if rows:
        print_table(f"Rows by {plain(result.dictionary['outcome'])}", ["column", "", *map(plain, outcomes)], rows)


def _statistics_cells(result: StatisticsResult, name: str) -> list[str]:
    """Return a column's four cells: how complete it is, its mean and SD or its shares, quartiles, and histogram."""
    column = result.columns[name]
    if column.hidden:  # the reason why the whole column is suppressed
        return ["", column.hidden, "", ""]

    completeness = column.known_text() if result.padded else column.missing_text(result.rows)
    if column.counts:  # a column with categories
        shares = [
            f"{result.label(name, code)} {column.count_text(count, SUPPRESSED)}"
            for code, count in column.counts.items()
        ]
        return [completeness, ", ".join(shares), "", ""]

    histogram = _draw_histogram(column.histogram)
    quartiles = ", ".join(column.quartile_texts)
    mean_and_sd = SUPPRESSED if column.mean is None else " ± ".join(column.moment_texts)
    return [completeness, mean_and_sd, quartiles, histogram]


def _draw_histogram(counts: Sequence[int | None]) -> str:
    """Return a character for each bin: a dot if it is suppressed, a space if it is empty, and otherwise a bar."""
    largest_count = max((count or 0 for count in counts), default=0) or 1
    bars = ""
    for count in counts:
        if count is None:
            bars += "·"
        elif count == 0:
            bars += " "
        else:
            bars += BARS[min(7, count * 8 // largest_count)]
    return bars


def _print_regression(fit: RegressionResult) -> None:
    """Print a regression's estimates, then its tests and the heterogeneity between sites, if it has them."""
    _print_estimates(fit)
    for title, tests in (("Joint tests", fit.tests), ("Tests of proportional hazards", fit.proportional_hazards)):
        if tests:
            rows = [[test.term, f"{test.chi2:.2f}", test.df, _format_p(test.p)] for test in tests]
            print_table(title, ["term", "chi²", "df", "p"], rows)
    if fit.heterogeneity:
        _print_heterogeneity(fit)
    _print_site_estimates(fit)


def _print_estimates(fit: RegressionResult) -> None:
    """Print a row for each term: its coefficient, standard error, p-value and confidence interval.

    If the model has ratios, such as odds ratios, the interval is the ratio's. The intercept then has neither.
    """
    has_ratios = any(estimate.ratio is not None for estimate in fit.estimates)
    rows = list[list[str]]()
    for estimate in fit.estimates:
        effect, low, high = estimate.effect_texts
        coefficient = effect if estimate.ratio is None else f"{estimate.coefficient:.4g}"
        row = [_term_name(fit, estimate), coefficient, f"{estimate.error:.3g}", _format_p(estimate.p)]
        if not has_ratios:
            row.append(f"{low} to {high}")
        elif estimate.ratio is None:
            row += ["", ""]
        else:
            row += [effect, f"{low} to {high}"]
        rows.append(row)

    title = f"{plain(fit.formula)}: {_model_name(fit)}, {fit.rows} complete rows from {fit.sites} sites"
    header = ["term", fit.effect if fit.family == LINEAR.name else "coefficient", "SE", "p"]
    if has_ratios:
        header.append(fit.effect)
    header.append("95 % CI")
    print_table(title, header, rows)


def _model_name(fit: RegressionResult) -> str:
    return f"{fit.family_title} regression" + (" stratified by site" if fit.time else "")


def _term_name(fit: RegressionResult, estimate: Estimate) -> str:
    """Return a term with its column's name, as in the formula, and with its level's label or its unit."""
    from murmur.studies.report import per

    if not estimate.column:
        return "intercept"
    if any(name in estimate.column for name in fit.derived):  # an expression may have codes, so it is shown in labels
        return estimate.label

    # The term of a level is "column: code".
    term = estimate.term
    level_prefix = f"{estimate.column}: "
    if term.startswith(level_prefix):
        term = level_prefix + fit.label(estimate.column, term.removeprefix(level_prefix))
    return f"{term}, {per(estimate.unit)}" if estimate.unit else term


def _print_effects(fit: RegressionResult) -> None:
    """Print each term's effect with its interval and p-value. The intercept is shown only if it is the whole model."""
    estimates = [estimate for estimate in fit.estimates if estimate.column] or fit.estimates
    rows = list[list[str]]()
    for estimate in estimates:
        effect, low, high = estimate.effect_texts
        rows.append([_term_name(fit, estimate), effect, f"{low} to {high}", _format_p(estimate.p)])

    effect_name = fit.effect if any(estimate.column for estimate in estimates) else "coefficient"
    title = f"{plain(fit.target)}: {_model_name(fit)}, {fit.rows} complete rows from {fit.sites} sites"
    if fit.where:
        title += f", where {plain(fit.where_text)}"
    print_table(title, ["term", effect_name, "95 % CI", "p"], rows)
    _print_site_estimates(fit)


def _print_heterogeneity(fit: RegressionResult) -> None:
    """Print for each term how much its effect differs between sites, and its random-effects estimate."""
    rows = list[list[str]]()
    labels = {estimate.term: estimate.label for estimate in fit.estimates}
    for heterogeneity in fit.heterogeneity:
        effect, low, high = fit.random_effect_texts(heterogeneity)
        rows.append(
            [
                labels[heterogeneity.term],
                str(heterogeneity.sites),
                f"{heterogeneity.i2:.0%}",
                f"{heterogeneity.tau2:.3g}",
                _format_p(heterogeneity.p),
                f"{effect} ({low} to {high})",
            ]
        )
    header = ["term", "sites", "I²", "tau²", "p", f"random-effects {fit.effect}"]
    print_table("Heterogeneity between sites", header, rows)


def _print_site_estimates(fit: RegressionResult) -> None:
    from murmur.web.paper.site_forest import site_table

    if table := site_table(fit):
        print_table("Estimates by site", [*map(plain, table.rows[0])], table.rows[1:])


def _print_calibration(model: RegressionResult | RiskModelResult) -> None:
    """Print the predicted and observed risk by group, if the model has at least two groups."""
    if not model.performance:
        return
    groups = model.performance.calibration
    if len(groups) > 1:
        rows = [[group.rows, f"{group.expected:.1%}", f"{group.observed:.1%}"] for group in groups]
        print_table("Calibration", ["rows", "predicted", "observed"], rows)


def _print_thresholds(model: RegressionResult | RiskModelResult) -> None:
    from murmur.web.paper.alerts import threshold_table

    if model.alerts and model.alerts.points:
        table = threshold_table(model.alerts)
        print_table(table.caption, table.rows[0], table.rows[1:])


def _format_p(p_value: float) -> str:
    return p_text(p_value, named=False)


def _print_risk_model(model: RiskModelResult) -> None:
    """Print a risk model's columns, the most important first, each with its curve or else a bar for its importance."""
    title = f"{RISK_TITLES[model.kind]} for {plain(model.target)}: {model.rows} rows from {model.sites} sites"
    by_importance = sorted(model.importance.items(), key=lambda name_and_share: -name_and_share[1])
    rows = list[list[str]]()
    for name, share in by_importance:
        if name not in model.left_out:
            drawing = _draw_curve(model, name) if model.curves else BARS[-1] * round(share * 40)
            rows.append([name, f"{share:.0%}", drawing])

    if rows:
        return print_table(title, ["column", "importance", "added to the log-odds" if model.curves else ""], rows)
    out.print(f"[bold]{title}[/]", soft_wrap=True)


def _draw_curve(model: RiskModelResult, name: str) -> str:
    """Return one line with what a column's bins add to the log-odds.

    Categories, and numbers with fewer than three bins, are listed with their effects. Other numbers get a sparkline
    between their first and last bins. The bin for missing values, which comes last, is not part of the sparkline.
    """
    bin_texts = [f"{label}: {effect:+.2f}" for label, effect in model.curves[name]]
    effects = [effect for label, effect in model.curves[name] if label != "missing"]
    if "categories" in model.dictionary["columns"][name] or len(effects) < 3:
        return ", ".join(bin_texts)

    lowest = min(effects)
    span = (max(effects) - lowest) or 1
    step = 1 + len(effects) // 16  # at most 16 characters
    sparkline = "".join(BARS[round((effect - lowest) / span * 7)] for effect in effects[::step])
    last_and_missing = bin_texts[len(effects) - 1 :]
    return f"{bin_texts[0]} {sparkline} {', '.join(last_and_missing)}"

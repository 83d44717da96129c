"""A study's result on the terminal."""

from __future__ import annotations

from murmur.output import out, plain, print_json, print_table
from murmur.protocol.study_results import RISK_TITLES, WARNINGS, p_text
from murmur.study_results import RegressionResult, RiskModelResult, StatisticsResult, StudyResult, SurvivalResult

BARS = "▁▂▃▄▅▆▇█"


def show_result(result: StudyResult, *, as_json: bool = False) -> None:
    """Print a result of any kind, with its notes."""
    if as_json:
        return print_json(result.to_dict())
    if isinstance(result, SurvivalResult) or result.kind == "table":
        _tables(result)
    elif isinstance(result, StatisticsResult):
        _statistics(result)
    elif isinstance(result, RegressionResult):
        _regression(result)
    else:
        _risk_model(result)
    if isinstance(result, RegressionResult | RiskModelResult):
        _calibration(result)
    for note, (key, _) in zip(result.notes, result.note_values(), strict=True):
        if key != "rows":  # the title has them
            out.print(plain(note), soft_wrap=True, style="yellow" if key in WARNINGS else None)
    if isinstance(result, RegressionResult):
        out.print(f"\nFor a paper: {plain(result.paragraph)}", soft_wrap=True)


def _tables(result: StudyResult) -> None:
    from murmur.web.paper.sections import Table, section

    title = f"{plain((shown := section(result)).title)}: {result.rows} rows from {result.sites} sites"
    for table in (part for part in shown.parts if isinstance(part, Table)):
        print_table(title, [*map(plain, table.rows[0])], table.rows[1:])


def _statistics(result: StatisticsResult) -> None:
    units = {name: column.get("unit") for name, column in result.dictionary["columns"].items()}
    print_table(
        f"{result.rows} rows from {result.sites} sites",
        ["column", "missing", "mean ± deviation, or shares", "quartiles", ""],
        [[f"{n}, {units[n]}" if units[n] else n, *_cells(result, n)] for n in result.columns],
    )
    rows = [(name, *row) for name in result.columns for row in result.labelled_by_outcome(name).items()]
    if rows:
        print_table(
            f"Rows by {plain(result.dictionary['outcome'])}",
            ["column", "", *map(plain, rows[0][2])],
            [[name, code, *("hidden" if n is None else n for n in counts.values())] for name, code, counts in rows],
        )


def _cells(result: StatisticsResult, name: str) -> list[str]:
    column = result.columns[name]
    if column.hidden:
        return ["", column.hidden, "", ""]
    missing = column.missing_text(result.rows)
    if column.counts:
        shares = (f"{result.label(name, code)} {column.count_text(n)}" for code, n in column.counts.items())
        return [missing, ", ".join(shares), "", ""]
    most = max((n or 0 for n in column.histogram), default=0) or 1
    bars = "".join("·" if n is None else " " if n == 0 else BARS[min(7, n * 8 // most)] for n in column.histogram)
    quartiles = ", ".join(f"{value:g}" for value in column.quartiles)
    return [missing, "hidden" if column.mean is None else " ± ".join(column.moment_texts), quartiles, bars]


def _regression(fit: RegressionResult) -> None:
    from murmur.studies.report import per

    ratios = any(one.ratio is not None for one in fit.estimates)
    rows = list[list[str]]()
    for one in fit.estimates:
        value, low, high = one.effect_texts
        code = one.term.removeprefix(f"{one.column}: ")
        term = one.term if code == one.term else f"{one.column}: {fit.label(one.column, code)}"
        rows.append(
            [
                f"{term}, {per(one.unit)}" if one.unit else term,
                value if one.ratio is None else f"{one.coefficient:.4g}",
                f"{one.error:.3g}",
                _p(one.p),
                *["" if one.ratio is None else value] * ratios,
                f"{low} to {high}",
            ]
        )
    print_table(
        f"{plain(fit.formula)}: {fit.family_title} regression, {fit.rows} complete rows from {fit.sites} sites",
        ["term", "coefficient", "error", "p", *[fit.effect] * ratios, "95 % interval"],
        rows,
    )
    for title, tests in (("Joint tests", fit.tests), ("Tests of proportional hazards", fit.proportional_hazards)):
        if tests:
            print_table(title, ["term", "chi²", "df", "p"], [[t.term, f"{t.chi2:.2f}", t.df, _p(t.p)] for t in tests])
    if fit.heterogeneity:
        rows = []
        for one, sites in zip(fit.estimates, fit.heterogeneity, strict=True):
            value, low, high = fit.random_effect_texts(sites)
            rows.append([one.label, f"{sites.i2:.0%}", f"{sites.tau2:.3g}", _p(sites.p), f"{value} ({low} to {high})"])
        header = ["term", "I²", "tau²", "p", f"random-effects {fit.effect}"]
        print_table(f"Heterogeneity between {fit.heterogeneity[0].sites} sites", header, rows)


def _calibration(model: RegressionResult | RiskModelResult) -> None:
    if model.performance and len(groups := model.performance.calibration) > 1:
        rows = [[group.rows, f"{group.expected:.1%}", f"{group.observed:.1%}"] for group in groups]
        print_table("Calibration", ["rows", "predicted", "observed"], rows)


def _p(p: float) -> str:
    return p_text(p, named=False)


def _risk_model(model: RiskModelResult) -> None:
    title = f"{RISK_TITLES[model.kind]} for {plain(model.target)}: {model.rows} rows from {model.sites} sites"
    rows = [
        [name, f"{share:.0%}", _curve(model, name) if model.curves else BARS[-1] * round(share * 40)]
        for name, share in sorted(model.importance.items(), key=lambda one: -one[1])
        if name not in model.left_out
    ]
    if rows:
        return print_table(title, ["column", "importance", "added to the log-odds" if model.curves else ""], rows)
    out.print(f"[bold]{title}[/]", soft_wrap=True)


def _curve(model: RiskModelResult, name: str) -> str:
    """Categories with their effects; a number's curve as a sparkline between its ends."""
    texts = [f"{label}: {effect:+.2f}" for label, effect in model.curves[name]]
    effects = [effect for label, effect in model.curves[name] if label != "missing"]
    if "categories" in model.dictionary["columns"][name] or len(effects) < 3:
        return ", ".join(texts)
    low = min(effects)
    span = max(effects) - min(effects) or 1
    line = "".join(BARS[round((effect - low) / span * 7)] for effect in effects[:: 1 + len(effects) // 16])
    return f"{texts[0]} {line} {', '.join(texts[len(effects) - 1 :])}"

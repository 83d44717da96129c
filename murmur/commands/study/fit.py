"""A fitted model on the terminal and as a forest plot."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from murmur.output import out, plain, print_table

from .stats import BARS

if TYPE_CHECKING:
    from murmur.studies.report import Fit
    from murmur.tables.columns import Column
    from murmur.tables.study import Study

FEW_ROWS = 10  # per term
CALLED = {"curves": "additive curves", "trees": "boosted trees", "network": "neural network"}


def show_regression(fit: Fit, study: Study) -> None:
    """Print the estimates, and a paragraph for a paper."""
    from murmur.studies.paper import summary

    _print(fit)
    out.print(f"\nFor a paper: {plain(summary(fit, study))}", soft_wrap=True)


def show_risk_model(found: dict[str, Any], study: Study) -> None:
    """Print how well curves, trees or a network predict, and by which columns."""
    out.print(f"{CALLED[found['kind']]} for {plain(study.outcome)}: {found['rows']} rows from {found['sites']} sites")
    if found["auc"] is not None:
        out.print(f"area under the ROC curve: {found['auc']:.3f}, on {found['tested']} held-out rows")
    if left_out := found.get("left_out", ()):
        out.print(f"left out, because fewer than three sites have ten values: {plain(', '.join(left_out))}")
    if shares := sorted(found.get("importance", {}).items(), key=lambda one: -one[1]):
        curves = found.get("curves")
        rows = [
            [
                name,
                f"{share:.0%}",
                _curve(curves[name], study.columns[name]) if curves else BARS[-1] * round(share * 40),
            ]
            for name, share in shares
            if name not in left_out
        ]
        print_table("", ["column", "importance", "added to the log-odds" if curves else ""], rows)


def _curve(points: list[tuple[str, float]], column: Column) -> str:
    """Categories with their effects; a number's curve as a sparkline between its ends."""
    said = [f"{label}: {effect:+.2f}" for label, effect in points]
    effects = [effect for label, effect in points if label != "missing"]
    if column.categories or len(effects) < 3:
        return ", ".join(said)
    low, span = min(effects), max(effects) - min(effects) or 1
    line = "".join(BARS[round((effect - low) / span * 7)] for effect in effects[:: 1 + len(effects) // 16])
    return f"{said[0]} {line} {', '.join(said[len(effects) - 1 :])}"


def picture(fit: Fit) -> str:
    """The forest plot of a regression, without its constant."""
    from murmur.studies.paper import EFFECT, p_text, shown
    from murmur.web.charts.forest import Row, forest

    rows: list[Row] = []
    for one in fit.estimates:
        value, low, high = one.effect
        if one.column:
            rows.append(
                Row(
                    name=one.label,
                    value=value,
                    low=low,
                    high=high,
                    said=f"{shown(value)} ({shown(low)} to {shown(high)}), {p_text(one.p)}",
                )
            )
    label = f"{EFFECT[fit.family]}, 95 % confidence interval"
    return str(forest(rows, title=fit.formula, axis_label=label, ratios=fit.family != "linear"))


def _print(found: Fit) -> None:
    from murmur.studies.report import per

    events = "" if found.events is None else f", {found.events} events"
    lost = {name: n for name, n in found.missing.items() if n}
    print_table(
        f"{plain(found.formula)}: {found.family} regression, {found.rows} complete rows from {found.sites} sites"
        f"{events}",
        ["term", "coefficient", "error", "p", *([] if found.family == "linear" else ["ratio"]), "95 % interval"],
        [
            [
                f"{one.term}, {per(one.unit)}" if one.unit else one.term,
                f"{one.coefficient:.4g}",
                f"{one.error:.3g}",
                "<0.001" if one.p < 0.001 else f"{one.p:.3f}",
                *([] if found.family == "linear" else [f"{one.ratio:.3f}" if one.ratio else ""]),
                f"{one.ratio_low:.3f} to {one.ratio_high:.3f}"
                if one.ratio_low is not None
                else f"{one.low:.4g} to {one.high:.4g}",
            ]
            for one in found.estimates
        ],
    )
    if lost:
        out.print(
            "rows left out because of missing values: " + ", ".join(f"{plain(name)} {n}" for name, n in lost.items())
        )
    if found.rows < FEW_ROWS * len(found.estimates):
        out.print(f"fewer than {FEW_ROWS} rows for each term: the standard errors may be too small")

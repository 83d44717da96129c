"""A regression's terms in the labels of the study's dictionary, for headings, tables and the methods."""

from collections.abc import Sequence

from murmur.protocol.study_results import Fit

from ..text.language import _

NONLINEAR = ", nonlinear"  # ends the `term` of the test of a spline's curvature


def effects(fit: Fit) -> dict[str, tuple[str, ...]]:
    """Return the variables of each effect, by the `column` of its estimates. An interaction has several."""
    names = [*fit.dictionary["columns"], *fit.derived]
    return {
        estimate.column: _split_effect(estimate.column, names) or (estimate.column,)
        for estimate in fit.estimates
        if estimate.column
    }


def effect_labels(fit: Fit) -> dict[str, str]:
    """Return each effect's label, such as "Age" or "Treatment × Sex", by the `column` of its estimates."""
    labels = {column: " × ".join(map(fit.label, variables)) for column, variables in effects(fit).items()}
    return labels | {column: fit.label(column) for column in fit.withheld}  # the others are still adjusted for these


def term_labels(fit: Fit) -> dict[str, str]:
    """Return a label for each `term` that a regression's estimates and tests can have."""
    labels = {"all terms": _("Global test")}
    for column, label in effect_labels(fit).items():
        labels[column] = label
        labels[column + NONLINEAR] = _("{term}, nonlinear part", term=label)
    return labels | {estimate.term: estimate.label for estimate in fit.estimates}


def enumeration(items: Sequence[str]) -> str:
    """Return "a", "a and b", or "a, b and c"."""
    if len(items) < 2:
        return "".join(items)
    return _("{items} and {last}", items=", ".join(items[:-1]), last=items[-1])


def _split_effect(effect: str, names: Sequence[str]) -> tuple[str, ...] | None:
    """Return the names that give `effect` when joined by colons, or None. A name may have a colon itself."""
    if effect in names:
        return (effect,)
    for name in names:
        if effect.startswith(f"{name}:") and (others := _split_effect(effect.removeprefix(f"{name}:"), names)):
            return (name, *others)
    return None

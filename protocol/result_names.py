"""Which analysis a name refers to. All regressions of a study share its name, unless their runs were given another."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from .errors import OperatorError
from .families import FAMILY_DESCRIPTIONS
from .formula_syntax import formula_of, split_formula
from .run_kinds import ANALYSIS, RunKind
from .views import RunView

MOST_CANDIDATES = 20  # in a message


def candidates(runs: Sequence[RunView]) -> list[RunView]:
    """Return the newest finished run of each question among the analyses. Both lists have the newest run first.

    A name is ambiguous if its runs have several candidates. Repeating a question replaces its candidate.
    """
    newest_by_question: dict[str, RunView] = {}
    for run in runs:
        if run.recipe.run_kind is RunKind.ANALYSIS and run.state == "finished":
            question = describe_analysis(run).replace(" ", "")
            newest_by_question.setdefault(question, run)
    return [*newest_by_question.values()]


def choose_run(name: str, runs: Sequence[RunView]) -> RunView:
    """Return the run that a name refers to: the newest, or of analyses the only candidate.

    Args:
        name: The name that the runs share.
        runs: At least one run, the newest first.

    Raises:
        OperatorError: The analyses answer different questions. The message lists the candidates.
    """
    analyses = candidates(runs)
    if runs[0].recipe.run_kind is not RunKind.ANALYSIS or not analyses:
        return runs[0]
    if len(analyses) > 1:
        raise OperatorError(_ambiguity_text(name, analyses))
    return analyses[0]


def describe_analysis(run: RunView) -> str:
    """Return what sets an analysis apart, as in "logistic regression ill ~ age, where age >= 65".

    This leaves out the options that only change how a result is reported or tested, such as the kind of errors.
    """
    options = run.recipe.strategy.options
    kind = run.recipe.strategy.name.removeprefix(ANALYSIS)
    try:
        parts = _describe_model(kind, options)
    except LookupError, TypeError, ValueError, AttributeError, OperatorError:
        parts = [kind]  # a recipe that was written by hand can have any options

    for option, words in (("by", "by"), ("where", "where"), ("weights", "weighted by")):
        if value := options.get(option):
            parts.append(f"{words} {value}")
    if options.get("by_site"):
        parts.append("by site")
    elif options.get("site_effects"):
        parts.append("with site effects")
    return ", ".join(parts)


def _describe_model(kind: str, options: Mapping[str, Any]) -> list[str]:
    """Return an analysis' kind with its formula or its columns, then its time and its event if it has them."""
    dictionary = json.loads(options["dictionary"])
    columns = dictionary["columns"]
    if kind in ("statistics", "table"):
        return [f"statistics of {', '.join(columns)}"]

    formula = options.get("formula")
    if not formula:  # a risk model has the outcome and the predictors in its dictionary
        predictors = [name for name in columns if name != dictionary["outcome"]]
        formula = formula_of(dictionary["outcome"], predictors)
    family = FAMILY_DESCRIPTIONS.get(options.get("family", ""))
    parts = [f"{family.title} regression {formula}" if family else f"{kind} {formula}"]

    formula_roles = split_formula(formula, columns)
    if family and family.is_time_to_event and not formula_roles.time:
        parts.append(f"time {dictionary['time']}")

    outcome = columns.get(formula_roles.outcome.value, {}) if formula_roles.outcome.kind == "name" else {}
    if categories := outcome.get("categories"):
        event = options.get("event") or outcome.get("event") or categories[1]
        parts.append(f"event {event}")
    return parts


def _ambiguity_text(name: str, runs: Sequence[RunView]) -> str:
    lines = [f"{name!r} is the name of {len(runs)} different results. Use the id of a run, or an alias:"]
    lines += [f"  {run.id}  {describe_analysis(run)}" for run in runs[:MOST_CANDIDATES]]
    if len(runs) > MOST_CANDIDATES:
        lines.append(f"  and {len(runs) - MOST_CANDIDATES} earlier ones, which the study's page shows")
    return "\n".join(lines)

"""Refusals of new questions that can be computed, but whose result would not be what they seem to ask for."""

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import quoted
from murmur.tables.study import Study

from .formula import Formula
from .selection import conditions
from .variables import Variable


def check_formula(formula: Formula, study: Study) -> None:
    """Raise OperatorError if a part of the formula would be ignored, counted twice or mistaken for a column."""
    if formula.outcome.reference:
        raise OperatorError(
            f"relevel() has no effect on the outcome {formula.outcome.name}: name the category to model with --event"
        )
    if len(set(formula.offsets)) < len(formula.offsets):
        raise OperatorError("the formula has the same offset twice: remove one")

    for variable in formula.all_variables:
        check_variable(variable, study)

    _check_margins(formula)

    # Joint tests find the terms of an effect by its name.
    for effect in formula.effects:
        name = ":".join(variable.name for variable in effect)
        if len(effect) > 1 and name in formula.columns:
            raise OperatorError(f"{name} is both a column and an interaction: leave out one of them")


def check_filter(where: str, study: Study) -> None:
    """Raise OperatorError if a filter is invalid, or if `check_variable` refuses one of its conditions."""
    for condition in conditions(where, study):
        check_variable(condition, study)


def check_variable(variable: Variable, study: Study) -> None:
    """Raise OperatorError if R reads a variable differently, or if a computed one has the name of a column."""
    if variable.misreading:
        raise OperatorError(variable.misreading)

    # Results and reports know a variable only by its name.
    if variable.derived and variable.name in study.columns:
        raise OperatorError(
            f"{variable.name} is both a column and an expression: write {quoted(variable.name)} for the column, or "
            "change the spaces in the expression"
        )


def _check_margins(formula: Formula) -> None:
    """Raise OperatorError for a formula such as `x:z + x:group`, in which R takes `x:z` for the missing term `x`."""
    for position, effect in enumerate(formula.effects):
        earlier_effects = [set(earlier) for earlier in formula.effects[:position]]
        for variable in effect:
            margin = set(effect) - {variable}
            is_missing = bool(variable.column.categories and margin) and margin not in earlier_effects
            if is_missing and any(margin < earlier for earlier in earlier_effects):
                name = ":".join(other.name for other in effect if other in margin)
                raise OperatorError(f"several interactions have {name}, and R would fit other terms: add + {name}")

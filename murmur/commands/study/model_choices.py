"""What `murmur study try` asks if a regression can't be fitted as it is written. Each answer is stored."""

from collections.abc import Callable, Sequence

import typer

from murmur.commands.output import err, out, plain
from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import split_formula
from murmur.protocol.study_results import Fit
from murmur.studies.unordered_levels import no_partner
from murmur.study.first_report import Answers, event_condition, named_events
from murmur.study.formula_columns import without_dot
from murmur.study.site_terms import cluster_columns, with_outcome, without_clusters
from murmur.study.stored_answers import StoredAnswers
from murmur.study_folder import StudyFolder

from .confirmation import event_question


def replace_clusters(study: StudyFolder, formulas: Sequence[str], *, asks: bool) -> tuple[StudyFolder, list[str]]:
    """Replace `(1 | patient)` by standard errors that are clustered by that column, if it is the person."""
    replaced: list[str] = []
    for formula in formulas:
        columns = study.known_columns()
        for name in cluster_columns(study.without_site_terms(without_dot(formula)).formula, columns):
            question = f"Murmur has no mixed models. Take {name} as the person, and cluster the standard errors by it?"
            if name != study.dictionary.person and asks and typer.confirm(question, default=None):
                study = study.with_person(name)
            if name != study.dictionary.person:
                raise OperatorError(f"Murmur has no mixed models: for clustered standard errors, add --person {name}")
            _say(f"Standard errors are clustered by {name}, without random effects. The report calls each a person.")
            formula = without_clusters(formula, columns, name)
        replaced.append(formula)
    return study, replaced


def choose_among_outcomes(
    study: StudyFolder, formulas: Sequence[str], event: str, *, asks: bool
) -> tuple[list[str], str]:
    """Settle the event of each outcome with more than two categories.

    Returns:
        The formulas with a condition in place of such an outcome, and the event unless they have taken it in.
    """
    columns = study.dictionary.columns
    with_several = [name for name, column in columns.items() if len(column.categories) > 2]
    if not formulas and study.dictionary.outcome in with_several:
        return [], _event_of(study, study.dictionary.outcome, event, asks=asks)

    rewritten = [*formulas]
    for index, formula in enumerate(formulas):
        outcome = split_formula(formula, study.known_columns()).outcome
        name = outcome.value
        if outcome.kind != "name" or name not in with_several:
            continue
        chosen = _event_of(study, name, event, asks=asks)
        if not chosen:
            raise OperatorError(f"{event_question(name, columns[name])} Add --event A, or --event 'A or B'")
        rewritten[index] = with_outcome(formula, event_condition(name, columns[name], chosen), study.known_columns())
    return rewritten, event if rewritten == [*formulas] else ""


def _event_of(study: StudyFolder, name: str, event: str, *, asks: bool) -> str:
    """Return the named event, or else the stored one, or else the answer to a question; "" if there is none."""
    column = study.dictionary.columns[name]
    stored = StoredAnswers.load(study.path)
    if not event and name in stored.events:
        _say(f"The event is {name} = {stored.events[name]}, as before. To change it, add --event.")
        return stored.events[name]

    while asks and not event:
        answer = typer.prompt(f"{event_question(name, column)} Join several with 'or'")
        try:
            named_events(name, column, answer)
        except OperatorError as error:
            _say(error.detail)
        else:
            event = answer

    if event:
        named_events(name, column, event)  # refuses an unknown category
        stored.events[name] = event
        stored.save(study.path)
    return event


def is_count(study: StudyFolder, formulas: Sequence[str], *, asks: bool) -> bool:
    """Return whether the one outcome of all regressions is a count. Without an answer, say what a possible one gets."""
    names = study.count_outcomes(formulas)
    has_one_outcome = len({formula.partition("~")[0].strip() for formula in formulas}) <= 1
    stored = StoredAnswers.load(study.path)
    for name in names:
        if has_one_outcome and asks and name not in stored.counts:
            stored.counts[name] = typer.confirm(f"Is {name} a count, for a Poisson regression?", default=None)
            stored.save(study.path)
        if has_one_outcome and name in stored.counts:
            return stored.counts[name]
        _say(f"{name} gets a linear regression. If it is a count, add --family poisson.")
    return False


def answer_with_orders(study: StudyFolder, answer: Callable[[StudyFolder], Answers], *, asks: bool) -> Answers:
    """Return the answers. If a formula's rare level has no partner, ask for the levels' order, and answer again."""
    columns = study.dictionary.columns
    try:
        with err.status("Computing the report"):
            answers = answer(study)
    except OperatorError as error:
        names = [name for name in columns if f" {no_partner(name)}" in error.detail]
        if not names:
            raise
        if not asks:
            raise OperatorError(f"{error.detail}. {_order_remedy(study, names)}") from None
    else:
        withheld = {name for fit in answers.requested if isinstance(fit, Fit) for name in fit.withheld}
        names = [name for name in columns if withheld & {name, f"factor({name})"}]
        if names and not asks:
            out.print(plain(_order_remedy(study, names)), soft_wrap=True, style="yellow")
        if not names or not asks:
            return answers

    for name in names:
        study = study.with_order(name, _ask_for_order(name, columns[name].categories))
    return answer_with_orders(study, answer, asks=asks)


def _order_remedy(study: StudyFolder, names: Sequence[str]) -> str:
    return (
        f"For all estimates of {', '.join(names)}, put each rare category directly before the one that it should join "
        f"in {study.dictionary_file}, and add ordered = true to the column."
    )


def _ask_for_order(name: str, categories: Sequence[str]) -> list[str]:
    by_number = {str(number): category for number, category in enumerate(categories, 1)}
    levels = ", ".join(f"{number} {category}" for number, category in by_number.items())
    out.print(
        plain(f"A rare level of {name} must join the next common one, or else the last: {levels}"), soft_wrap=True
    )
    while True:
        numbers = typer.prompt("All these numbers in a suitable order, the reference first").replace(",", " ").split()
        if sorted(numbers) == sorted(by_number):
            return [by_number[number] for number in numbers]


def _say(text: str) -> None:
    out.print(plain(text), soft_wrap=True)

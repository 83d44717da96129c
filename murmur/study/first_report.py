"""The analyses of `murmur study try`. One that is refused leaves its reason, and the others are still computed."""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from murmur.protocol.category_names import in_quotes, spell_code
from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import Node, formula_of, quoted, split_formula
from murmur.protocol.questions import FitQuestion, Question, StatsQuestion, SurvivalQuestion
from murmur.protocol.studies import SiteStatus
from murmur.protocol.study_results import Fit, Summary
from murmur.studies.formulas.arguments import MOST_CATEGORIES
from murmur.studies.formulas.categories import find_category
from murmur.studies.plan import Analysis, analysis_of, describable
from murmur.studies.site import UnchangingSite
from murmur.study import LocalStudy
from murmur.study.formula_columns import FACTOR_CALLS
from murmur.study_results import StudyResult
from murmur.tables.columns import Column, event_of, likely_events
from murmur.tables.infer import names_follow_up
from murmur.tables.study import Study
from murmur.web.paper.crude import CrudeEstimates
from murmur.web.paper.report import report_files
from murmur.web.paper.rounded_counts import reveals_missing_values
from murmur.web.paper.unanswered import Unanswered

MOST_MISSING = 0.2  # a column that lacks more of its values would cost the regression on all columns too many rows
_REPORT_LIST = ".files"  # in the report's folder: the names of its files, one on each line


@dataclass(kw_only=True, slots=True)
class Answers:
    """What a report has.

    Attributes:
        results: The answers to the questions, in their order.
        crude: The crude estimates; None if there were formulas.
        unanswered: The questions and columns without a result, apart from those in `crude`.
        requested: Of the results, the regressions that this call's formulas ask for.
        on_all_columns: Of the results, the regression on all columns, if it was added just now.
        curves: The Kaplan-Meier curves that accompany the Cox regressions.
    """

    results: list[StudyResult] = field(default_factory=list[StudyResult])
    crude: CrudeEstimates | None = None
    unanswered: list[Unanswered] = field(default_factory=list[Unanswered])
    requested: list[StudyResult] = field(default_factory=list[StudyResult])
    on_all_columns: StudyResult | None = None
    curves: list[StudyResult] = field(default_factory=list[StudyResult])

    @property
    def in_report_order(self) -> list[StudyResult | CrudeEstimates]:
        """The results, with the crude estimates after the first one, which is usually Table 1."""
        return [*self.results[:1], *filter(None, [self.crude]), *self.results[1:], *self.curves]

    def reveals_missing_values(self, fit: Fit) -> bool:
        """Return whether subtracting a regression's rows and events from others can give a suppressed count."""
        return reveals_missing_values(fit, [result for result in self.results if isinstance(result, Summary)])


class FirstReport:
    """Collects the `answers` for a report on tables that don't change meanwhile.

    Args:
        dictionary_file: The path of study.toml.
        maps: The path of each table's map.
        unusable: Why each column that can't be analysed is left out.
        coded: The numbers with so few values that they may be codes.
    """

    def __init__(
        self, dictionary_file: Path, maps: Sequence[Path], unusable: Mapping[str, str], coded: Collection[str]
    ) -> None:
        self._tables = _UnchangingStudy(dictionary_file, maps)
        self._study = self._tables.dictionary()
        self._unusable = unusable
        self._coded = coded
        self._rows_by_term: dict[str, int] = {}  # of each crude estimate
        self.answers = Answers()

    def ask(self, question: Question, *, masked: bool = True) -> StudyResult:
        """Return a question's result, without adding it. Unless it is `masked`, it has the same sums sooner.

        Raises:
            OperatorError: The question is invalid or refused.
        """
        analysis = analysis_of(self._study, question, self._unusable)
        for name in analysis.parsed_dictionary.columns:
            if name in self._unusable:
                raise OperatorError(f"{name} is left out: {self._unusable[name]}")
        return self._tables.answer(analysis, masked=masked)

    def add(self, question: Question, subject: str, event: str = "") -> StudyResult | None:
        """Add a question's result and return it, or add why it has none.

        A table whose groups are refused gets two, the rows with the `event` and the others, or else none.
        """
        try:
            result = self.ask(question)
        except OperatorError as error:
            if not (isinstance(question, StatsQuestion) and question.by):
                self.answers.unanswered.append(Unanswered(subject, error.detail))
                return None
            if event and self._has_several_events(question.by):
                by_event, _ = _outcome_and_event(self._study, event)
                return self.add(question.model_copy(update={"by": by_event}), subject)
            self.answers.unanswered.append(Unanswered(f"{subject} by {question.by}", error.detail))
            return self.add(question.model_copy(update={"by": "", "tests": False}), subject)

        self.answers.results.append(result)
        return result

    def add_curves(self, cox: FitQuestion) -> None:
        """Add Kaplan-Meier curves for a Cox regression: by its first term if that has groups, or else for all rows.

        Their counts must add nothing that can be subtracted. So they need the rows of Table 1, except that a single
        curve may have those of a regression.
        """
        results = self.answers.results
        described_rows = {result.rows for result in results[:1] if isinstance(result, Summary)}
        fits = [fit for fit in results if isinstance(fit, Fit) and (fit.formula, fit.where) == (cox.formula, cox.where)]
        fitted_rows = {fit.rows for fit in fits if not self.answers.reveals_missing_values(fit)}

        left_side = cox.formula.partition("~")[0].strip()
        terms = split_formula(cox.formula, self._study.columns).terms
        reason = ""
        for groups in (*map(_first_term, terms[:1]), "1"):
            question = SurvivalQuestion(formula=f"{left_side} ~ {groups}", event=cox.event, where=cox.where)
            try:
                curves = self.ask(question)
            except OperatorError as error:
                reason = error.detail
                continue
            if curves.rows in described_rows or (groups == "1" and curves.rows in fitted_rows):
                return self.answers.curves.append(curves)
            reason = "it lacks some rows of Table 1, which a subtraction could reveal"
        self.answers.unanswered.append(Unanswered("The survival curve", reason))

    def with_levels_of_codes(self, question: StatsQuestion, formulas: Sequence[str]) -> StatsQuestion:
        """Return a question about all columns in which those that may be codes are counted by level.

        A column that the report's `formulas` or the table's groups use as a number is not: its sum or the groups' sizes
        would give a level that the table suppresses.
        """
        study = self._study
        if question.columns or (question.by and question.by not in study.columns):
            return question

        numbers = {study.outcome, *(name for formula in formulas for name in _used_as_numbers(formula, study))}
        names = [name for name in describable(study) if name not in self._unusable and name != question.by]
        counted = [name for name in names if self._is_coded(name) and name not in numbers]
        if not counted:
            return question
        columns = [self._term_of(name) if name in counted else name for name in names]
        return question.model_copy(update={"columns": columns})

    def add_with_usable_terms(self, question: FitQuestion) -> FitQuestion | None:
        """Add the regression on all columns, and return it if it has a result.

        It does without the columns that are often missing, and those that a refusal names.
        """
        outcome = question.formula.removesuffix(f" ~ {' + '.join(self._rows_by_term)}")
        least_rows = (1 - MOST_MISSING) * max(self._rows_by_term.values())
        terms = [term for term, rows in self._rows_by_term.items() if rows >= least_rows]
        if often_missing := [term for term in self._rows_by_term if term not in terms]:
            subject = f"{', '.join(often_missing)} in the regression on all columns"
            self.answers.unanswered.append(Unanswered(subject, f"over {MOST_MISSING:.0%} of the values are missing"))

        while True:
            question = question.model_copy(update={"formula": f"{outcome} ~ {' + '.join(terms)}"})
            try:
                self.answers.results.append(self.ask(question))
            except OperatorError as error:
                term = _first_named(terms, error.detail) if len(terms) > 1 else None
                subject = f"{term} in the regression on all columns" if term else "The regression on all columns"
                self.answers.unanswered.append(Unanswered(subject, error.detail))
                if term is None:
                    return None
                terms.remove(term)
            else:
                self.answers.on_all_columns = self.answers.results[-1]
                return question

    def add_crude_estimates(self, template: FitQuestion) -> FitQuestion | None:
        """Add a crude estimate for each column, and return the regression on all columns that have one, if any do.

        They have the template's options.

        Raises:
            OperatorError: The event or the filter is invalid.
        """
        study = self._study
        if self._has_several_events(study.outcome) and not template.event:
            categories = ", ".join(study.columns[study.outcome].categories)
            remedy = f"say which of {categories} is the event, with --event A, or --event 'A or B'"
            self.answers.unanswered.append(Unanswered(f"Crude estimates for {study.outcome}", remedy))
            return None
        outcome, event = _outcome_and_event(study, template.event)

        def regression_on(terms: Sequence[str]) -> FitQuestion:
            return template.model_copy(update={"formula": f"{outcome} ~ {' + '.join(terms)}", "event": event})

        names = [name for name in describable(study) if name not in (study.outcome, study.time, study.event)]
        has_options = event or template.where or template.family != "auto" or template.errors != "auto"
        if has_options:  # a mistake in these would be the reason for every dash
            analysis_of(study, regression_on([*map(quoted, names[:1])] or ["1"]))

        terms = [*map(self._term_of, names)]
        columns = [self._crude_estimate(name, regression_on([term])) for name, term in zip(names, terms, strict=True)]
        fits = [column for column in columns if isinstance(column, Fit)]
        uncounted = [fit.formula for fit in fits if self.answers.reveals_missing_values(fit)]
        self.answers.crude = CrudeEstimates(columns, uncounted) if columns else None

        self._rows_by_term = {term: fit.rows for term, fit in zip(terms, columns, strict=True) if isinstance(fit, Fit)}
        return regression_on([*self._rows_by_term]) if self._rows_by_term else None

    def _has_several_events(self, name: str) -> bool:
        return name == self._study.outcome and len(self._study.columns[name].categories) > 2

    def _term_of(self, name: str) -> str:
        return f"factor({quoted(name)})" if self._is_coded(name) else quoted(name)

    def _is_coded(self, name: str) -> bool:
        low, high = self._study.columns[name].range or (0, MOST_CATEGORIES)
        return name in self._coded and high - low < MOST_CATEGORIES

    def _crude_estimate(self, name: str, question: FitQuestion) -> Fit | Unanswered:
        label = self._study.columns[name].label or name
        if name in self._unusable:
            return Unanswered(label, self._unusable[name])

        study = self._study
        has_event = len(study.columns[study.outcome].categories) > 1
        if has_event and not study.time and study.columns[name].range and names_follow_up(name):
            outcome = question.formula.partition(" ~ ")[0]
            cox = f"Surv({quoted(name)}, {outcome}) ~ …"
            return Unanswered(label, f"it looks like a follow-up time. For hazard ratios, add --formula '{cox}'")

        try:
            fit = self.ask(question, masked=False)
        except OperatorError as error:
            return Unanswered(label, error.detail)
        assert isinstance(fit, Fit)
        return fit


def replace_report(folder: Path, study: str, answers: Answers) -> None:
    """Write the report, and delete the tables and figures of an earlier one. Other files in its folder stay."""
    new_files = {**report_files(study, answers.in_report_order, unanswered=answers.unanswered, is_local=True)}

    folder.mkdir(exist_ok=True)
    list_file = folder / _REPORT_LIST
    earlier_names = list_file.read_text("utf-8").splitlines() if list_file.exists() else []
    for file in folder.iterdir():
        if file.name in earlier_names:
            file.unlink()

    list_file.write_text("".join(f"{name}\n" for name in sorted(new_files)), "utf-8")
    for name, content in new_files.items():
        (folder / name).write_bytes(content)


def with_likely_event(study: Study, question: FitQuestion) -> FitQuestion:
    """Return a regression with the likely event, if its outcome has two categories and nothing else decides."""
    outcome = split_formula(question.formula, study.columns).outcome
    column = study.columns.get(outcome.value) if outcome.kind == "name" else None
    if question.event or not column or len(column.categories) != 2 or event_of(column):
        return question
    return question.model_copy(update={"event": _spell(likely_events(column)[0], column)})


class _UnchangingStudy(LocalStudy):
    """Reads and checks its tables once instead of for each analysis, because that takes longer than a regression."""

    def __init__(self, study: Path, maps: Sequence[Path]) -> None:
        super().__init__(study, maps)
        self._sites = [*map(UnchangingSite, maps)]

    def status(self) -> list[SiteStatus]:
        return [site.status for site in self._sites]

    def answer(self, analysis: Analysis, *, masked: bool) -> StudyResult:
        return self._simulate(analysis, self._sites, secure="real" if masked else "ideal")


def _outcome_and_event(study: Study, event: str) -> tuple[str, str]:
    """Return the left side of a formula for the study's outcome, and the question's event.

    An outcome with more than two categories becomes the condition that it has the event.
    """
    column = study.columns[study.outcome]
    name = quoted(study.outcome)
    if len(column.categories) <= 2:
        question = FitQuestion(formula=formula_of(study.outcome, []), event=event)
        return name, with_likely_event(study, question).event

    return event_condition(study.outcome, column, event), ""


def event_condition(outcome: str, column: Column, event: str) -> str:
    """Return the condition that an outcome with more than two categories has the event, as a formula writes it."""
    name = quoted(outcome)
    events = named_events(outcome, column, event)
    others = [code for code in column.categories if code not in events]
    if len(others) == 1:
        return f"I({name} != {_literal(others[0], column)})"
    return f"I({' | '.join(f'{name} == {_literal(code, column)}' for code in events)})"


def named_events(name: str, column: Column, event: str) -> list[str]:
    """Return the categories in a text such as "dead" or "transplant or dead", or raise OperatorError."""
    is_one_category = find_category(name, column, event) is not None
    codes: list[str] = []
    for part in [event] if is_one_category else event.split(" or "):
        code = find_category(name, column, part.strip())
        if code is None:
            raise OperatorError(f"{name} has no category {part!r}: use {', '.join(column.categories)}")
        codes.append(code)
    return codes


def _used_as_numbers(formula: str, study: Study) -> set[str]:
    """Return the columns that a formula has outside of `factor`."""

    def outside_of_factor(node: Node) -> set[str]:
        if node.kind == "call" and node.value in FACTOR_CALLS:
            return set()
        return {node.value} if node.kind == "name" else set[str]().union(*map(outside_of_factor, node.parts))

    try:
        roles = split_formula(formula, study.columns)
    except OperatorError:  # the report gives this reason instead of the regression
        return set()
    return set[str]().union(*map(outside_of_factor, (roles.outcome, *roles.terms)))


def _first_term(terms: Node) -> str:
    if terms.kind in ("+", "*"):
        return _first_term(terms.parts[0])
    return quoted(terms.value) if terms.kind == "name" else terms.source


def _first_named(terms: Sequence[str], refusal: str) -> str | None:
    """Return the term that a refusal names first, or None."""
    mentions = {term: re.search(rf"(?<![\w.]){re.escape(term.strip('`'))}(?![\w]|\.\w)", refusal) for term in terms}
    positions = {term: mention.start() for term, mention in mentions.items() if mention}
    return min(positions, key=positions.__getitem__, default=None)


def _spell(code: str, column: Column) -> str:
    return spell_code(code, column.model_dump())


def _literal(code: str, column: Column) -> str:
    """Return a category as a formula writes it."""
    spelling = _spell(code, column)
    return in_quotes(code) if spelling == code else spelling

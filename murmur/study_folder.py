"""A study's dictionary, maps and questions in one folder, to go from tables on this machine to a report."""

import itertools
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import Roles, quoted, split_formula
from murmur.protocol.questions import FitQuestion, Question, StatsQuestion, SurvivalQuestion
from murmur.protocol.system import toml
from murmur.study.folder_files import (
    DICTIONARY_FILE,
    GUESSED,
    QUESTIONS_FILE,
    adapt_dictionary,
    check_tables,
    create_dictionary,
    find_or_create_maps,
    read_site_table,
)
from murmur.study.formula_columns import means_all_columns, with_terms, without_dot
from murmur.study.site_terms import WithoutSiteTerms, remove_site_terms
from murmur.study.stored_answers import StoredAnswers
from murmur.study_results import StudyResult
from murmur.tables.columns import Source, event_of
from murmur.tables.dictionaries import Imported
from murmur.tables.grid import find
from murmur.tables.infer import names_follow_up, without_missing
from murmur.tables.joint_dictionary import MOST_CODES, site_columns
from murmur.tables.matches import TableMatches, match_tables
from murmur.tables.repeated_people import LEAST_REPEATS, RepeatedPeople, find_repeated_people
from murmur.tables.study import (
    Study,
    change_column,
    change_mapping,
    change_person,
    confirm,
    load_mapping,
    load_study,
    remove_person,
)
from murmur.tables.suggest import write_proposal

if TYPE_CHECKING:
    from murmur.study.first_report import Answers

REPORT_FOLDER = "report"
_LARGEST_MEDIAN_COUNT = 10  # whole numbers with a higher median are more often scores or measurements


@dataclass(frozen=True, kw_only=True, slots=True)
class LocalSite:
    """A table on this machine that stands for a site.

    Attributes:
        table: The table's file.
        map: Its map.toml.
        is_new: Whether the map was proposed just now.
        columns: How the table matches the dictionary.
    """

    table: Path
    map: Path
    is_new: bool
    columns: TableMatches

    @property
    def name(self) -> str:
        """The site's name in results."""
        return self.map.stem

    @property
    def unconfirmed(self) -> list[str]:
        """The columns that a person should confirm."""
        return [match.name for match in self.columns.matches if match.needs_confirmation]


@dataclass(frozen=True, kw_only=True, slots=True)
class StudyFolder:
    """A folder with study.toml, a map for each table, and questions.toml. `prepare_study` returns it.

    Attributes:
        path: The folder.
        dictionary: The content of study.toml.
        imported: What was guessed and left out, if the dictionary was imported or proposed just now.
        sites: The tables.
        changed_columns: Those that were added to an existing dictionary just now, or changed, to suit a formula.
    """

    path: Path
    dictionary: Study
    imported: Imported | None
    sites: list[LocalSite]
    changed_columns: tuple[str, ...] = ()

    @property
    def report_file(self) -> Path:
        """The report's HTML file."""
        return self.path / REPORT_FOLDER / "report.html"

    @property
    def dictionary_file(self) -> Path:
        """The path of study.toml."""
        return self.path / DICTIONARY_FILE

    def check(self, columns: Collection[str] | None = None) -> None:
        """Raise OperatorError if a column is red, or if a table lacks the outcome or the people's identifier.

        Args:
            columns: The only columns to check. Every table must have these too.
        """
        for site in self.sites:
            matches = [match for match in site.columns.matches if columns is None or match.name in columns]
            if errors := "".join(f"\n  {match.error}" for match in matches if match.error):
                raise OperatorError(
                    f"{site.table} doesn't fit the dictionary:{errors}\nCorrect the table, {site.map} or "
                    f"{self.dictionary_file}, and repeat the command."
                )
        self._require_columns([self.dictionary.person], f", or remove person = … from {self.dictionary_file}")
        self._require_columns([self.dictionary.outcome, *(columns or ())])

        for first, second in itertools.permutations(self.sites, 2):
            if first.columns.is_contained_in(second.columns):
                raise OperatorError(f"most rows of {first.table} are also in {second.table}: give each patient once")

    def confirm(self, columns: Collection[str] | None = None) -> None:
        """Record in the maps that a person has checked the guesses and doubts about these columns, or about all."""
        for site in self.sites:
            if names := [name for name in site.unconfirmed if columns is None or name in columns]:
                confirm(site.map, names)

    def with_event(self, outcome: str, event: str) -> StudyFolder:
        """Record in the dictionary which of an outcome's two categories is the event, and return the changed study."""
        change_column(self.dictionary_file, outcome, {"event": event})
        return replace(self, dictionary=load_study(self.dictionary_file))

    def with_named_event(self, formulas: Sequence[str], event: str) -> StudyFolder:
        """Record the event of each outcome with two categories that has none yet, so that later commands know it."""
        from murmur.studies.formulas.categories import find_category

        study = self
        for name in self.outcomes_without_event(formulas):
            column = self.dictionary.columns[name]
            if len(column.categories) == 2 and (code := find_category(name, column, event)):
                study = study.with_event(name, code)
        return study

    def with_order(self, name: str, categories: Sequence[str]) -> StudyFolder:
        """Record the order along which a column's rare levels are merged, and return the changed study."""
        change_column(self.dictionary_file, name, {"categories": [*categories], "ordered": True})
        return replace(self, dictionary=load_study(self.dictionary_file))

    def rule_out_person(self, name: str) -> None:
        """Record that a column doesn't identify people, so that `repeated_people` no longer proposes it."""
        stored = StoredAnswers.load(self.path)
        stored.not_people.append(name)
        stored.save(self.path)

    def repeated_people(self, formulas: Sequence[str] = ()) -> RepeatedPeople | None:
        """Return a column that seems to identify people with several rows, unless the dictionary's person does so."""
        person = self.dictionary.person
        tables = [read_site_table(site.map) for site in self.sites]
        repeats = 0
        for site, table in zip(self.sites, tables, strict=True):
            match = site.columns.match(person)
            identifiers = without_missing(table.columns.get(match.header, [])) if match else []
            repeats += len(identifiers) - len(set(identifiers))
        if repeats >= LEAST_REPEATS:
            return None
        not_people = StoredAnswers.load(self.path).not_people
        return find_repeated_people(tables, besides=[*self.needed_columns(formulas), *not_people])

    def with_person(self, name: str) -> StudyFolder:
        """Record in the dictionary which column identifies people, and return the changed study."""
        if name == self.dictionary.person:
            return self
        if name not in self.known_columns() or name == self.dictionary.outcome:
            raise OperatorError(f"{name} can't identify people; the columns are {', '.join(self.known_columns())}")

        change_person(self.dictionary_file, name)
        for site in self.sites:  # what was guessed about it as a number no longer applies
            mapping = load_mapping(site.map)
            source = Source.model_validate(mapping.source(name).model_dump(include={"from_", "missing", "values"}))
            if source != mapping.source(name):
                change_mapping(site.map, {"columns": mapping.columns | {name: source}})
        return self._checked_again()

    def without_person(self) -> StudyFolder:
        """Record that the dictionary's person doesn't identify people, and return the changed study."""
        self.rule_out_person(self.dictionary.person)
        remove_person(self.dictionary_file)
        return self._checked_again()

    def _checked_again(self) -> StudyFolder:
        checked = prepare_study([site.table for site in self.sites], self.path)
        sites = [replace(site, columns=new.columns) for site, new in zip(self.sites, checked.sites, strict=True)]
        return replace(self, dictionary=checked.dictionary, sites=sites)

    def spelled_out(self, formula: str) -> str:
        """Return `ill ~ .` with all other usable columns instead of its dot, and any other formula as it is."""
        from murmur.studies.plan import describable

        if not means_all_columns(formula):
            return formula
        (roles,) = self._split([formula])
        on_the_left = [name for node in roles.left_side for name in node.names]
        left_out = {*on_the_left, *self.unusable_columns()}
        return with_terms(formula, [quoted(name) for name in describable(self.dictionary) if name not in left_out])

    def with_unit(self, name: str, unit: str) -> StudyFolder:
        """Record a column's unit in the dictionary and in all maps, and return the changed study."""
        change_column(self.dictionary_file, name, {"unit": unit})
        for site in self.sites:
            mapping = load_mapping(site.map)
            source = mapping.columns.get(name)
            if source and not source.unit and source.times == 1:
                sources = mapping.columns | {name: source.model_copy(update={"unit": unit})}
                change_mapping(site.map, {"columns": sources})
        return replace(self, dictionary=load_study(self.dictionary_file))

    def report(self, formulas: Sequence[str] = (), *, event: str = "", where: str = "") -> list[StudyResult]:
        """Do what `write_report` does, and return the results without the crude estimates."""
        results = self.write_report(formulas, event=event, where=where).results
        outcome = self.dictionary.columns.get(self.dictionary.outcome)
        if len(results) == 1 and not (formulas or event) and outcome and len(outcome.categories) > 2:
            raise OperatorError(f'say which of {", ".join(outcome.categories)} is the event, as in event="A or B"')
        return results

    def write_report(
        self,
        formulas: Sequence[str] = (),
        *,
        event: str = "",
        where: str = "",
        family: str = "auto",
        site_effects: bool = False,
        counts_codes: bool = False,
        errors: str = "auto",
        all_columns: bool = True,
    ) -> Answers:
        """Answer the questions in questions.toml, and replace the report in the subfolder `report`.

        A new questions.toml begins with Table 1, by outcome if that has categories. For a question or a column that
        can't be analysed, the report gives the reason. A regression is added to the file once it has been fitted.

        Args:
            formulas: Regressions to add. A term that names the site becomes site effects. Without formulas, the report
                has a crude estimate for each column.
            event: The outcome's category that these regressions model; by default the dictionary's, or the likely one
                of two. With more categories, the crude estimates need it, as in "dead" or "transplant or dead".
            where: A filter for the rows of these regressions.
            family: Their family, as for `Analyses.fit`.
            site_effects: Whether each site has its own intercept in them.
            counts_codes: Whether Table 1 has the counts of whole numbers that may be codes, instead of their mean.
            errors: The regressions' kind of standard errors, as for `Analyses.fit`.
            all_columns: Whether to follow crude estimates with a regression on all their columns, if the file has only
                statistics. That includes columns which were measured after the outcome.

        Returns:
            The `results` in the order of the questions, the `crude` estimates, and what is `unanswered`.

        Raises:
            OperatorError: `check` fails for the `needed_columns`, one of the formulas is invalid or refused, or
                nothing can be computed.
        """
        from murmur.study.first_report import FirstReport, replace_report
        from murmur.web.paper.questions import read_questions
        from murmur.web.paper.unanswered import Unanswered, reason_sentences

        formulas = [*map(self.spelled_out, formulas)]
        self.check(self.needed_columns(formulas))
        self._record_doubts()
        questions_file = self.path / QUESTIONS_FILE
        if not questions_file.exists():
            _append_question(questions_file, self._table_one())
        questions = read_questions(questions_file)

        has_only_statistics = all(isinstance(question, StatsQuestion) for question in questions)
        if not formulas and not self.dictionary.outcome and (has_only_statistics or event or where):
            raise OperatorError(f"set outcome = … in {self.dictionary_file}, or give a model with --formula")

        unusable = self.unusable_columns()
        report = FirstReport(self.dictionary_file, [site.map for site in self.sites], unusable, self._coded_columns())
        answers = report.answers

        # The new regressions come first, so that a mistake in a formula is found without a wait.
        template = FitQuestion(
            formula="", event=event, where=where, family=family, site_effects=site_effects, errors=errors
        )
        requested = [self._regression(formula, template) for formula in dict.fromkeys(formulas)]
        new_questions = [new for new in requested if not any(_covers(known, new, event) for known in questions)]
        new_results: list[StudyResult] = []
        for question in new_questions:
            try:
                new_results.append(report.ask(question))
            except OperatorError as error:
                raise OperatorError(f"{question.formula}: {error.detail}") from None

        all_formulas = [question.formula for question in (*questions, *requested) if isinstance(question, FitQuestion)]
        for number, question in enumerate(questions, 1):
            is_table_one = number == 1 and isinstance(question, StatsQuestion)
            if counts_codes and isinstance(question, StatsQuestion):
                question = report.with_levels_of_codes(question, all_formulas)
            subject = "Table 1" if is_table_one else f"Question {number} of {QUESTIONS_FILE}"
            result = report.add(question, subject, event="" if formulas else event)  # a formula has its own outcome
            if result and any(_covers(question, new, event) for new in requested):
                answers.requested.append(result)
        answers.results += new_results
        answers.requested += new_results

        fits = [question for question in (*requested, *questions) if isinstance(question, FitQuestion)]
        cox = next((fit for fit in fits if fit.formula.lstrip().startswith("Surv(")), None)
        if cox and not any(isinstance(question, SurvivalQuestion) for question in questions):
            report.add_curves(cox)

        if not formulas and self.dictionary.outcome:
            on_all_columns = report.add_crude_estimates(template)
            if all_columns and on_all_columns and has_only_statistics:
                fitted = report.add_with_usable_terms(on_all_columns)
                is_event_guessed = not event and self.outcomes_without_event()
                if fitted and not is_event_guessed:  # the next call may correct a guess
                    new_questions.append(fitted)
        else:
            answers.unanswered += [Unanswered(name, reason) for name, reason in unusable.items()]
        if not answers.results and not (answers.crude and answers.crude.fits):
            raise OperatorError("\n  ".join(["nothing can be computed:", *reason_sentences(answers.unanswered)]))

        if candidate := self.repeated_people(formulas):
            doubt = f"{candidate.column} may identify people, but the p values assume that all rows are independent"
            answers.unanswered.append(Unanswered("Standard errors for repeated people", doubt))

        for question in new_questions:
            _append_question(questions_file, question)
        replace_report(self.report_file.parent, self.dictionary.name, answers)
        return answers

    def without_site_terms(self, formula: str) -> WithoutSiteTerms:
        """Return a formula without its terms that are constant within each table. Site effects replace them."""
        (roles,) = self._split([formula])
        unknown_names = {name for term in roles.terms for name in term.names} - self.dictionary.columns.keys()
        if not unknown_names:
            return WithoutSiteTerms(formula, [])

        tables = [read_site_table(site.map) for site in self.sites]
        return remove_site_terms(formula, site_columns(tables, unknown_names), self.known_columns())

    def needed_columns(self, formulas: Sequence[str] = ()) -> list[str]:
        """Return the columns without which there is no report: the person, the outcome, and those of the formulas."""
        names = {self.dictionary.person, self.dictionary.outcome}
        for roles in self._split(formulas):
            for node in (*roles.left_side, *roles.terms):
                names |= node.names
        return [name for name in self.dictionary.columns if name in names]

    def used_columns(self, formulas: Sequence[str] = ()) -> list[str]:
        """Return the columns that the default questions or the formulas use."""
        unused = {*self.undescribed_columns()} - {*self.needed_columns(formulas)}
        return [name for name in self.dictionary.columns if name not in unused]

    def unusable_columns(self) -> dict[str, str]:
        """Return why each column that a table lacks, or that is red, is left out. The reasons quote no values."""
        reasons: dict[str, str] = {}
        for name in self.used_columns():
            lacking = [site.name for site in self.sites if name in site.columns.unmatched]
            red = [site.name for site in self.sites if (match := site.columns.match(name)) and match.error]
            if lacking:
                reasons[name] = f"no column matches it at {', '.join(lacking)}"
            elif red:
                reasons[name] = f"its values don't fit the dictionary at {', '.join(red)}"
        return reasons

    def outcomes_without_event(self, formulas: Sequence[str] = ()) -> list[str]:
        """Return the outcomes of the formulas, or else the study's, of which the dictionary doesn't tell the event."""
        columns = self.dictionary.columns
        names = [self.dictionary.outcome]
        if formulas:  # a formula needs two categories
            outcomes = dict.fromkeys(roles.outcome.value for roles in self._split(formulas) if not roles.outcome.parts)
            names = [name for name in outcomes if name in columns and len(columns[name].categories) == 2]
        return [name for name in names if name and columns[name].categories and not event_of(columns[name])]

    def count_outcomes(self, formulas: Sequence[str] = ()) -> list[str]:
        """Return the outcomes of the formulas, or else the study's, that look like counts: small and from 0."""
        names = [self.dictionary.outcome]
        if formulas:
            names = [roles.outcome.value for roles in self._split(formulas) if not roles.time]

        counts: list[str] = []
        for name in dict.fromkeys(names):
            matches = [match for site in self.sites if (match := site.columns.match(name))]
            lowest = min((match.span[0] for match in matches if match.span), default=None)
            is_small = all(match.median is None or match.median <= _LARGEST_MEDIAN_COUNT for match in matches)
            if lowest == 0 and is_small:
                counts.append(name)
        return counts

    def times_without_unit(self, formulas: Sequence[str] = ()) -> list[str]:
        """Return the follow-up times without a unit: those of the formulas, or else in a new dictionary by name."""
        columns = self.dictionary.columns
        names = {roles.time.value for roles in self._split(formulas) if roles.time and roles.time.kind == "name"}
        if self.imported and not formulas:
            names |= {self.dictionary.time, *(name for name in columns if names_follow_up(name))}
        return [name for name, column in columns.items() if name in names and column.range and not column.unit]

    def undescribed_columns(self) -> list[str]:
        """Return the columns that the default questions skip, because they have neither a range nor categories."""
        from murmur.studies.plan import undescribable

        return undescribable(self.dictionary)

    def _record_doubts(self) -> None:
        """Mark the columns with unconfirmed doubts as guesses in their maps, so that the report names them."""
        for site in self.sites:
            mapping = load_mapping(site.map)
            doubted = {
                match.name: source.model_copy(update={"guess": "; ".join(match.doubts)})
                for match in site.columns.matches
                if match.doubts and not (source := mapping.source(match.name)).confirmed and not source.guess
            }
            if doubted:
                change_mapping(site.map, {"columns": mapping.columns | doubted})

    def _table_one(self) -> StatsQuestion:
        outcome = self.dictionary.columns.get(self.dictionary.outcome)
        return StatsQuestion(by=self.dictionary.outcome if outcome and outcome.categories else "")

    def _regression(self, formula: str, template: FitQuestion) -> FitQuestion:
        """Return a formula's question, with the options of the template."""
        from murmur.study.first_report import with_likely_event

        fitted_formula, site_names = self.without_site_terms(formula)
        site_effects = template.site_effects or bool(site_names)
        question = template.model_copy(update={"formula": fitted_formula, "site_effects": site_effects})
        return with_likely_event(self.dictionary, question)

    def _split(self, formulas: Sequence[str]) -> list[Roles]:
        return [split_formula(without_dot(formula), self.known_columns()) for formula in formulas]

    def known_columns(self) -> list[str]:
        """Return the columns of the dictionary, and those that only the tables have."""
        return [*self.dictionary.columns, *(name for site in self.sites for name in site.columns.unused)]

    def _coded_columns(self) -> list[str]:
        """Return the whole numbers without a unit that have so few values in all tables that they may be codes."""
        names: list[str] = []
        for name, column in self.dictionary.columns.items():
            matches = [match for site in self.sites if (match := site.columns.match(name))]
            values = {value for match in matches for value in match.few_values}
            has_few_values = all(match.few_values or match.median is None for match in matches)
            if column.type == "whole" and not column.unit and has_few_values and 2 < len(values) <= MOST_CODES:
                names.append(name)
        return names

    def _require_columns(self, names: Sequence[str], other_remedy: str = "") -> None:
        for site, name in itertools.product(self.sites, names):
            if name in site.columns.unmatched:
                raise OperatorError(
                    f'{site.table} has no column that matches {name}: add {toml.key(name)} = {{from = "…"}} to '
                    f"{site.map}{other_remedy}. Its other columns: {', '.join(site.columns.unused) or 'none'}"
                )


def prepare_study(
    tables: Sequence[str | Path],
    folder: str | Path,
    *,
    dictionary: str | Path | None = None,
    outcome: str = "",
    formulas: Sequence[str] = (),
) -> StudyFolder:
    """Create a study's dictionary and a map for each table in a folder, and check the tables.

    A dictionary or map that the folder already has is kept, so a person can correct it between two calls. Only a
    guessed dictionary gets the columns that the formulas need.

    Args:
        tables: A file for each site.
        folder: A new or empty folder, or that of an earlier call. The study is named after it.
        dictionary: A study.toml, a REDCap data dictionary, or another file that `murmur study new` reads. Without
            it, the columns are proposed from the tables.
        outcome: The column to explain; by default that of the first of the `formulas`.
        formulas: The regressions that will be fitted.

    Raises:
        OperatorError: There are fewer than three tables, a file can't be read, or the folder is of another study.

    Example:
        ```python
        study = prepare_study(["london.xlsx", "berlin.csv", "lyon.csv"], "heart", outcome="ill")
        table_one, fit = study.report(["ill ~ age + sex"])
        ```
    """
    folder = Path(folder)
    table_files = [*map(Path, tables)]
    check_tables(table_files)
    maps = find_or_create_maps(folder, table_files)

    dictionary_file = folder / DICTIONARY_FILE
    formulas = [*map(without_dot, formulas)]
    imported = None
    changed_columns: tuple[str, ...] = ()
    if not dictionary_file.exists():
        imported = create_dictionary(dictionary_file, maps, dictionary, outcome, formulas)
    elif formulas and GUESSED in toml.decode(dictionary_file.read_bytes()):
        changed_columns = adapt_dictionary(dictionary_file, maps, formulas)
    study = load_study(dictionary_file)
    if outcome and not find([study.outcome], outcome):
        raise OperatorError(
            f"the outcome in {dictionary_file} is {study.outcome or 'not set'}: use another folder with --out, or "
            f"replace --outcome by --formula '{quoted(outcome)} ~ …'"
        )

    # A map without columns has only been created. It can already name a sheet or an encoding.
    new_maps = [path for path in maps.values() if not load_mapping(path).columns]
    for path in new_maps:
        try:
            write_proposal(path, study, load_mapping(path).model_copy(update={"study": DICTIONARY_FILE}))
        except OperatorError as error:
            raise OperatorError(f"{path}: {error.detail}") from None

    all_matches = match_tables(study, [*map(load_mapping, maps.values())])
    sites = [
        LocalSite(table=table, map=path, is_new=path in new_maps, columns=matches)
        for (table, path), matches in zip(maps.items(), all_matches, strict=True)
    ]
    return StudyFolder(path=folder, dictionary=study, imported=imported, sites=sites, changed_columns=changed_columns)


def _covers(known: Question, new: FitQuestion, named_event: str) -> bool:
    """Return whether a question of questions.toml is the new regression, apart from options that only a file has."""
    if not isinstance(known, FitQuestion) or named_event not in ("", known.event):
        return False
    options = {"formula", "where", "family", "site_effects"}
    has_same_errors = new.errors in ("auto", known.errors)
    return has_same_errors and known.model_dump(include=options) == new.model_dump(include=options)


def _append_question(file: Path, question: Question) -> None:
    """Add a question to the end of questions.toml, which keeps what a person has written there."""
    fields = {"ask": question.ask} | question.model_dump(exclude_defaults=True)
    earlier_text = toml.decode(file.read_bytes()).rstrip() + "\n\n" if file.exists() else ""
    file.write_text(f"{earlier_text}[[question]]\n{toml.document(fields)}", encoding="utf-8")

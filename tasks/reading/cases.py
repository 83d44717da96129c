"""The one reader of the built-in tasks: from a site's table or folder to checked examples with a person and a split.

A task says which columns it uses and how one case becomes the model's input. The check, training, evaluations and
predictions all read through this class, so they apply the same rules.
"""

import io
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, Self

from pydantic import Field, model_validator

from murmur import CheckResult, report_progress
from murmur.protocol.errors import OperatorError
from murmur.protocol.export import write_rows
from murmur.tables.grid import find

from ..folders.patterns import Pattern
from ..prepared.cache import Cache
from ..prepared.caching import Caching
from ..prepared.preparation import Preparation, Source
from ..prepared.stored_arrays import ArrayFile, StoredArrays
from .columns import find_columns, report_columns, with_column_as_in
from .damaged_text import refuse_controls
from .examples import Case, Example, Input, digest
from .file_names import FileNames
from .people import named_person, review_people
from .problems import UNREADABLE_TABLE, Problems, Unusable
from .repeats import Repeats
from .rows import Row, Rows, cell, is_plain_text, read_rows
from .site_splits import mapped_split, with_site_splits
from .splits import SPLITS, Split, named_split, position_of, split_in
from .unused_tables import report_tables_in, report_test_files

VALIDATION_AS_TEST = "there is no test data, so the validation data is also the test data: don't select a version on it"


class Site(NamedTuple):
    """A site's usable examples, and the problems of all its cases."""

    examples: list[Example]
    problems: Problems


class Cases(Caching):
    """A task that reads a site's cases. Subclasses define `noun`, `input_columns` and `read_input`.

    Attributes:
        table: A table or JSON file with a row for each case. `file` is another name for this option.
        sheet: The sheet of a workbook, if several could be the table.
        test_file: Another such file, with the test data.
        test_folder: The folder of the test's files, if they have their own.
        test_share: The share of the people that is held out for the test, unless the site chooses its test data.
        validation_share: The share of the people that is held out for validation.
        split_map: The split for each of the site's own names of folders, files or splits.
        columns: The table's own names for the columns that the task uses; their positions if it has no header.
        ignore: The table's columns and labels that should not be used, nor reported as unused.
        label: Short for `columns = {label = …}`.
        person: Short for `columns = {person = …}`. If there is no such column, it is a regular expression for the
            part of a file's name that identifies the person.
    """

    noun: ClassVar[str]  # what messages call an input
    has_files: ClassVar[bool] = False  # whether a case names its files, or else is a row that holds its input

    table: str = ""
    file: str = ""
    sheet: str = ""
    test_file: str = ""
    test_folder: str = ""
    test_share: float = Field(default=0.2, ge=0, lt=1)
    validation_share: float = Field(default=0.0, ge=0, lt=1)
    split_map: dict[str, Split] = Field(default_factory=dict[str, Split])
    columns: dict[str, str | int] = Field(default_factory=dict[str, str | int])
    ignore: tuple[str, ...] = ()
    label: str | int = ""
    person: str = ""

    @model_validator(mode="after")
    def _check_sources(self) -> Self:
        if self.table and self.file:
            raise ValueError("table and file mean the same: remove one")
        if self.test_folder and (self.table or self.file) and not self.has_files:
            raise ValueError("with a table, test_folder is only for images and scans: use test_file")
        if self.test_folder and (self.table or self.file) and not self.test_file:
            raise ValueError("with a table, test_folder needs test_file")
        if self.test_share + self.validation_share >= 1:
            raise ValueError("test_share and validation_share leave no training data")
        return self

    def check_patterns(self, patterns: list[str]) -> None:
        """Raise ValueError if a pattern is invalid, or if another option says the same."""
        if patterns and (self.table or self.file):
            raise ValueError("a pattern describes a folder without a table: remove one")
        for pattern in map(Pattern, patterns):
            if self.person and "person" in pattern.fields:
                raise ValueError("the pattern has {person}: remove the option person")

    # What a task defines

    def input_columns(self) -> tuple[str, ...]:
        """Return the standard names of the columns that a table must have, also for a prediction."""
        raise NotImplementedError

    def label_columns(self) -> tuple[str, ...]:
        """Return the standard names of the columns with what the model should learn."""
        return ("label",)

    def optional_columns(self) -> tuple[str, ...]:
        """Return the standard names of further columns that are part of the input, if a table has them."""
        return ()

    def renamed_columns(self) -> dict[str, str | int]:
        """Return the site's name for each column that it calls otherwise."""
        label = {"label": self.label} if self.label not in ("", "label") else {}
        return label | self.columns

    def read_input(self, case: Case, problems: Problems) -> Input:
        """Return what the model gets of a case, and add warnings about it to `problems`. May raise Unusable.

        If cases have files, it is called in several threads at once, and only for those that the site's cache lacks.
        """
        raise NotImplementedError

    def input_files(self, case: Case) -> tuple[Path, ...]:
        """Return the files that `read_input` reads. If one changes, the case is read again."""
        return case.files

    def input_settings(self) -> dict[str, Any]:
        """Return all else that the result of `read_input` depends on. If it changes, all files are read again."""
        return self.model_dump(mode="json", include=set(self.shared_options))

    def read_new_input(self, case: Case, problems: Problems) -> Input:
        """The same for a prediction. It only differs if the inputs of training include what is to be learned."""
        return self.read_input(case, problems)

    def read_targets(self, cases: list[Case], problems: Problems) -> Iterable[tuple[Case, Any]]:
        """Return the cases that can be learned from, each with its target. The others are added to `problems`."""
        return [(case, None) for case in cases]

    def folder_cases(self, folder: str, problems: Problems) -> list[Case]:
        """Return the cases of a site that has no table."""
        raise OperatorError("name the site's data with the task's option table").without_data()

    def files_folder(self) -> str:
        """Return the folder at which a table's paths start, or "" if they start at the table."""
        return ""

    def with_files(self, case: Case, find_file: Callable[[str], Path]) -> Case:
        """Return the case of a table's row, with the files that it names. May raise Unusable."""
        return case

    def read_rows(self, table: Path, problems: Problems) -> Rows:
        """Return the content of a table that has the `input_columns`."""
        site_names = [self._column_names.get(name, name) for name in self.input_columns()]
        return read_rows(table, site_names, self.sheet, has_header=self.has_header)

    def with_label_column(self, rows: Rows, problems: Problems) -> Rows:
        """Return a table's rows with a column `label`, if they say the same in another way."""
        return rows

    def caption(self, example: Example) -> str:
        """Return an example's label in words."""
        return ""

    def notable_columns(self) -> tuple[str, ...]:
        """Return the names of columns that deserve a warning if they are not used."""
        return ()

    def review(self, examples: list[Example], problems: Problems) -> None:
        """Add the problems that only show in all examples together."""

    # What the engine and the commands call

    def examples_of(self, split: str) -> list[Example]:
        """Return the examples of a split. Raises OperatorError if any of the site's cases has an error."""
        examples = self._usable_examples
        if split == "test" and self._tests_on_validation_data(examples):
            split = "validation"
        return [example for example in examples if example.split == split]

    def rows(self, split: str) -> dict[int, Row]:
        """Return the table's rows that are in a split, by their numbers."""
        return {example.case.number: example.case.row for example in self.examples_of(split)}

    def groups(self, split: str) -> list[str] | None:
        """Return the person of each example, or None if the site's data names nobody."""
        if not any(example.person for example in self.site.examples):
            return None
        return [example.person or f"unknown, {example.case.name}" for example in self.examples_of(split)]

    def omitted(self) -> dict[str, int]:
        return {"left_out": self.site.problems.left_out, "cut": self.site.problems.cut}

    def findings(self, show: bool) -> Iterator[CheckResult]:
        """Yield the lines of `murmur client check`: problems, and the sizes of the splits."""
        examples, problems = self.site
        yield from problems.results()
        if examples:
            yield CheckResult("splits", "green", _describe_splits(examples), table=self._table_of_cases(examples))

    @cached_property
    def site(self) -> Site:
        """The site's cases, read once."""
        return self.read_site()

    def read_site(self) -> Site:
        """Read the site's cases. Unusable ones are recorded as problems, not raised."""
        problems = Problems()
        cases = self._listed_cases(problems)
        examples = self._read_examples(self.read_targets(cases, problems), problems, is_labelled=True)
        problems.tolerate_few_unusable(len(examples))

        if not examples and not problems.errors:
            rule = "no case can be used", "check the task's options"
            if problems.warnings:
                cause, remedy = max(problems.warnings, key=lambda rule: len(problems.warnings[rule]))
                rule = f"no case can be used, because {cause}", remedy
            problems.errors[rule].append(f"{len(cases):,} were found")
        review_people(examples, problems)
        if UNREADABLE_TABLE not in problems.errors:
            self._report_unused_tables(cases, examples, problems)
        if self._tests_on_validation_data(examples):
            problems.assume(VALIDATION_AS_TEST)
        return Site(examples, problems)

    def new_cases(self, table: Path, problems: Problems) -> list[Case]:
        """Return the cases of a table for a prediction, which needs only their inputs."""
        rows = self._read_rows(table, problems)
        wanted = (*self.input_columns(), *self.optional_columns())
        return self._make_cases(table, rows, find_columns(rows, wanted, self._column_names, self.ignore), problems)

    def new_examples(self, cases: list[Case], problems: Problems) -> list[Example]:
        """Read cases for a prediction, with the checks of training. Raises OperatorError, with names, for an error."""
        examples = self._read_examples(((case, None) for case in cases), problems, is_labelled=False)
        problems.raise_if_any(with_names=True)
        return examples

    @property
    def has_header(self) -> bool:
        return not any(isinstance(column, int) for column in self.renamed_columns().values())

    # Listing

    @property
    def _column_names(self) -> dict[str, str]:
        return {name: str(column) for name, column in self.renamed_columns().items()}

    def _listed_cases(self, problems: Problems) -> list[Case]:
        table = self.table or self.file
        try:
            cases = self.table_cases(table, problems, "train" if self.test_file else "") if table else []
            test_cases = self.table_cases(self.test_file, problems, "test") if self.test_file else []
        except (OperatorError, OSError) as error:  # it may quote the table, so it stays at the site like a name
            problems.errors[UNREADABLE_TABLE].append(str(error))
            return []

        if not table:
            cases = self.folder_cases(self.files_folder(), problems)
        cases = with_site_splits(cases, self.split_map, problems)
        if self.test_folder and not self.test_file:
            cases += [_in_test_folder(case) for case in self.folder_cases(self.test_folder, problems)]
        for case in test_cases:
            name = f"{case.name} of {Path(self.test_file).name}"
            with problems.catching(name):
                if named_split(mapped_split(case, self.split_map) or cell(case.cells, "split") or "test") != "test":
                    raise Unusable("a row of test_file has another split", "move it, or list split in ignore")
                cases.append(replace(case, name=name, cells={**case.cells, "split": "test"}))
        return cases

    def table_cases(self, path: str, problems: Problems, split: str) -> list[Case]:
        """Return the labelled cases of a table. `split` is that of all its rows, or "" if the options don't say."""
        table = Path(path).expanduser()
        rows = self.labelled_rows(table, problems)
        if split == "test":
            rows = self._with_labels_as_in_training(rows, problems)
        return self.cases_of_rows(table, rows, problems, split)

    def labelled_rows(self, table: Path, problems: Problems) -> Rows:
        return self.with_label_column(self._read_rows(table, problems), problems)

    def cases_of_rows(self, table: Path, rows: Rows, problems: Problems, split: str) -> list[Case]:
        """Like `table_cases`, for a table that has been read."""
        wanted = (*self.input_columns(), *self.optional_columns(), *self.label_columns(), "person", "split")

        renamed = self._column_names
        if unknown := renamed.keys() - {*wanted}:
            raise OperatorError(f"the option columns has {min(unknown)!r}, but the task uses {', '.join(wanted)}")
        if self.person and (not self.has_files or find(rows.columns, self.person)):
            renamed = {"person": self.person} | renamed

        try:
            columns = find_columns(rows, wanted, renamed, self.ignore)
        except OperatorError as error:
            raise OperatorError(f"{table.name}: {error.detail}") from None
        if self.label_columns() and columns.keys().isdisjoint(self.label_columns()):
            needed = " or ".join(self.label_columns())
            raise OperatorError(f"{table.name} has no column {needed}, only {', '.join(rows.columns)}")
        report_columns(table.name, rows, columns, self.ignore, self.notable_columns(), problems)
        return self._make_cases(table, rows, columns, problems, split)

    def _with_labels_as_in_training(self, test_rows: Rows, problems: Problems) -> Rows:
        """Return the test table with the training table's name for its labels, if it has them under another one."""
        name = self._column_names.get("label", "label")
        if self.label_columns() != ("label",) or find(test_rows.columns, name):
            return test_rows
        training_rows = self.labelled_rows(Path(self.table or self.file).expanduser(), Problems())
        return with_column_as_in(training_rows.columns, test_rows, name, problems)

    def _read_rows(self, table: Path, problems: Problems) -> Rows:
        rows = self.read_rows(table, problems)
        problems.notes += [(f"{table.name}: {note}", "") for note in rows.notes]
        return rows

    def _make_cases(
        self, table: Path, rows: Rows, columns: dict[str, str], problems: Problems, split: str = ""
    ) -> list[Case]:
        """Return a case for each row. `split` is that of the whole table, if the options say so."""
        folder = (self.test_folder if split == "test" else "") or self.files_folder()
        file_names = FileNames(Path(folder or table.parent).expanduser())
        table_split = split or split_in([table.name])
        has_guessed_encoding = is_plain_text(table)

        cases = list[Case]()
        for number, row in rows.by_number.items():
            cells = {name: row.get(column) for name, column in columns.items()}
            case = Case(name=f"row {number}", cells=cells, number=number, row=row)
            row_split = split_in([str(cells["split"])]) if "split" in cells else table_split
            with problems.catching(case.name):
                if has_guessed_encoding:
                    refuse_controls(cells)
                cases.append(self.with_files(case, partial(file_names.find, split=row_split, problems=problems)))
        return cases

    def _report_unused_tables(self, cases: list[Case], examples: list[Example], problems: Problems) -> None:
        if table := self.table or self.file:
            report_test_files(Path(table).expanduser(), cases, self.ignore, problems)
        elif folder := self.files_folder():
            has_people = any(example.person for example in examples)
            ignore = [*self.ignore, Path(self.test_file).name]
            report_tables_in(Path(folder).expanduser(), cases, ignore, problems, has_people=has_people)

    def _table_of_cases(self, examples: list[Example]) -> str:
        """Return a CSV file that shows how each case was read."""
        rows = [(example.case.name, self.caption(example), example.person, example.split) for example in examples]
        text = io.StringIO()
        write_rows(text, [("case", "label", "person", "split"), *rows])
        return text.getvalue()

    # Reading

    @cached_property
    def _usable_examples(self) -> list[Example]:
        self.site.problems.raise_if_any()
        self.site.problems.log_warnings(once_for=repr(self), summary=_describe_splits(self.site.examples))
        return self.site.examples

    def _read_examples(
        self, cases: Iterable[tuple[Case, Any]], problems: Problems, *, is_labelled: bool
    ) -> list[Example]:
        """Read the input of each case with its target, compare them with each other, and keep their arrays on disk."""
        cases_with_targets = [*cases]
        read_input = self._reader([case for case, _ in cases_with_targets], is_labelled=is_labelled)

        repeats = Repeats(problems, self.noun)
        examples = list[Example]()
        for case, target in cases_with_targets:
            with problems.reading(case.name):
                read = read_input(case, problems)
                example = Example(case=case, arrays=read.arrays, details=read.details, target=target)
                if is_labelled:
                    person = named_person(case, self.person) or read.person
                    example = replace(example, person=person, split=self._split(case, person, read))
                repeats.add(example, read)
                examples.append(example)

        examples = repeats.without_conflicts(examples)
        self.review(examples, problems)
        return examples

    def _reader(self, cases: list[Case], *, is_labelled: bool) -> Callable[[Case, Problems], Input]:
        """Return a replacement of `read_input` for these cases, whose arrays are on disk. Files are read now."""
        read_input = self.read_input if is_labelled else self.read_new_input
        if not self.has_files or not cases:
            return partial(_read_to_disk, read_input, ArrayFile.temporary())

        sources = dict[int, Source]()
        for case in cases:
            report_progress()
            is_known_by_files = self.is_built_in and case.pixels is None
            sources[id(case)] = Source.of(case, self.input_files(case), None if is_known_by_files else case.cells)

        cache = self.cache("inputs", self.input_settings()) if is_labelled else Cache()
        preparation = Preparation(cache, read_input)
        preparation.prepare([*sources.values()])
        return lambda case, problems: preparation.input_of(sources[id(case)], problems)

    def _split(self, case: Case, person: str, read: Input) -> str:
        key = person or cell(case.cells, "file") or read.original
        position = position_of(key, has_files=self.has_files)

        if "split" in case.cells:
            split = named_split(cell(case.cells, "split"))
        else:
            split = "test" if position < self.test_share and not (self.test_file or self.test_folder) else "train"

        is_held_out = split == "train" and position >= 1 - self.validation_share
        return "validation" if is_held_out and self.validation_share else split

    def _tests_on_validation_data(self, examples: list[Example]) -> bool:
        """Return whether the site's own splits are only train and validation, as in ImageNet's layout.

        Holding out training cases instead would test earlier models on what they have learned.
        """
        splits = {example.split for example in examples}
        return splits == {"train", "validation"} and self.test_share > 0 and not self.validation_share


def _describe_splits(examples: list[Example]) -> str:
    counts = Counter(example.split for example in examples)
    sizes = ", ".join(f"{split} {counts[split]:,}" for split in SPLITS if counts[split])
    people = {example.person for example in examples} - {""}
    about_people = f"{len(people):,} people" if len(people) > 1 else "1 person"
    if not people:
        about_people = "no person is known, so splits and intervals assume independent examples"
    return f"{sizes}; {about_people}"


def _in_test_folder(case: Case) -> Case:
    return replace(case, name=f"{case.name} of test_folder", cells={**case.cells, "split": "test"})


def _read_to_disk(
    read_input: Callable[[Case, Problems], Input], file: ArrayFile, case: Case, problems: Problems
) -> Input:
    read = read_input(case, problems)
    places = [file.append(array) for array in read.arrays]
    return replace(read, arrays=StoredArrays(file, places, digest(*read.arrays)))

"""The data of `images` and `texts`: the options that describe the labels, and each case with its target."""

from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, Self

from pydantic import Field, PositiveFloat, field_validator, model_validator

from murmur import CheckResult
from murmur.protocol.errors import OperatorError

from ..folders.class_folders import PathRules, labelled_by_paths
from ..folders.patterns import Pattern, as_list
from ..language.parallel_lines import find_label_file, label_file_of_test
from ..options import check_class_weights, check_label_map
from ..reading.cases import Cases
from ..reading.examples import Case, Example
from ..reading.problems import Problems
from ..reading.rows import Rows
from ..reading.site_labels import SiteLabels, with_ticked_class
from .outcomes import Class, Findings, Meaning, Number, Outcome
from .parts import Parts


class ClassifierData(Cases):
    """Cases that are labelled with a class, findings or a number.

    Attributes:
        outcome: What the model predicts: one of the classes, each of them as a finding, or a number.
        classes: The names of the classes or findings, or the name of the number.
        range: The lowest and the highest number that a label may be.
        class_weights: The weight in the loss of each class, or of the cases that have each finding.
        pattern: The paths of the cases in a folder, as in `{label}/{person}/*.png`.
        label_map: The class for each of the site's labels that the recipe calls otherwise. `*` stands for all others.
        empty_cell: What an empty cell means in the site's column of a finding.
        minus_one: What -1 means there.
    """

    outcome: Literal["class", "findings", "number"] = "class"
    classes: tuple[str, ...] = ()
    range: tuple[float, float] | None = None
    class_weights: tuple[PositiveFloat, ...] = ()
    pattern: str = ""
    label_map: dict[str, str | int] = Field(default_factory=dict[str, str | int])
    empty_cell: Meaning | None = None
    minus_one: Meaning | None = None

    @field_validator("classes", mode="before")
    @classmethod
    def _distinct_names(cls, classes: Any) -> Any:
        names = [str(name) for name in classes] if isinstance(classes, list | tuple) else []
        if not names or len(set(names)) != len(names):
            raise ValueError("a list of different names is needed")
        return names

    @model_validator(mode="after")
    def _check_outcome(self) -> Self:
        outcome = self._make_outcome()
        if self.label_map and not outcome.has_one_class:
            raise ValueError('label_map needs outcome = "class"')
        check_label_map(self.label_map.values(), self.classes)
        self.check_patterns(as_list(self.pattern))
        check_class_weights(self.class_weights, self.classes)
        return self

    @cached_property
    def site_labels(self) -> SiteLabels:
        return SiteLabels(self.classes, self.label_map, self.ignore, has_one_class=self._outcome.has_one_class)

    def label_columns(self) -> tuple[str, ...]:
        return self._outcome.columns

    def with_label_column(self, rows: Rows, problems: Problems) -> Rows:
        if not self._outcome.has_one_class or "label" in self.renamed_columns():
            return rows
        return with_ticked_class(rows, self.classes, problems)

    def label_file_of(self, input_file: Path) -> Path | None:
        """Return the file with the labels of the site's training or test inputs, if the option `label` names a file."""
        if not isinstance(self.label, str):
            return None
        training_file = Path(self.table or self.file).expanduser()
        label_file = find_label_file(training_file, self.label)
        if not label_file or input_file == training_file:
            return label_file
        if input_file == Path(self.test_file).expanduser():
            return label_file_of_test(input_file, training_file, label_file)
        return None

    def labelled_files(self, folder: str, list_cases: Callable[[Path], list[Case]], problems: Problems) -> list[Case]:
        """Return the cases that `list_cases` finds in a folder, with the labels and splits that their paths name."""
        path = Path(folder).expanduser()
        if not folder or not path.is_dir():
            raise OperatorError("set the task's option folder to a folder that exists, or set table").without_data()

        rules = PathRules(
            pattern=Pattern(self.pattern) if self.pattern else None,
            label_regex="" if self.label == "label" else str(self.label),
            has_people=bool(self.person),
            split_names=(*self.split_map,),
        )
        if not self._outcome.has_one_class and not (rules.label_regex or rules.has_label_field):
            raise OperatorError("findings and numbers need a table: set the task's option table").without_data()
        return labelled_by_paths(list_cases(path), self.site_labels, rules, problems)

    def read_targets(self, cases: list[Case], problems: Problems) -> Iterable[tuple[Case, Any]]:
        self._require_classes()
        return self._outcome.read(self.site_labels.translated(cases, problems), problems)

    def examples(self, split: str) -> tuple[list[Parts], list[Any]]:
        """Return what the model gets of each example of a split, and the targets."""
        examples = self.examples_of(split)
        return [example.arrays for example in examples], [example.target for example in examples]

    def labels(self, split: str) -> list[int]:
        """Return the number of each example's class, for `train.balanced`."""
        if not self._outcome.has_one_class:
            raise OperatorError('train.balanced needs outcome = "class": remove it').without_data()
        return [example.target for example in self.examples_of(split)]

    def findings(self, show: bool) -> Iterator[CheckResult]:
        """Yield the lines of `murmur client check`, with those about the labels."""
        self._require_classes()
        yield from super().findings(show)
        if targets := [example.target for example in self.site.examples]:
            yield from self._outcome.findings(targets)

    def caption(self, example: Example) -> str:
        """Return an example's label in words."""
        return self._outcome.caption(example.target)

    @cached_property
    def _outcome(self) -> Outcome:
        return self._make_outcome()

    def _make_outcome(self) -> Outcome:
        """Return what the options say that the model predicts. Raises ValueError if they contradict each other."""
        match self.outcome, self.range:
            case "class", None:
                if len(self.classes) == 1:
                    raise ValueError('classes needs two or more names, or else outcome = "findings"')
                return Class(self.classes, self.class_weights)
            case "findings", None:
                if {*self.classes} & {*self.input_columns(), "person", "split"}:
                    raise ValueError("a finding in classes has the name of another column: rename it")
                return Findings(self.classes, self.class_weights, self.empty_cell, self.minus_one)
            case "number", (low, high):
                if low >= high or len(self.classes) > 1 or self.class_weights:
                    raise ValueError("a number needs a rising range, at most one name in classes, and no class_weights")
                return Number(self.classes or ("prediction",), low, high)
            case _:
                raise ValueError('outcome = "number" needs range = [lowest, highest], and other outcomes have none')

    def _require_classes(self) -> None:
        if not self._outcome.names:
            raise OperatorError("this task needs a recipe with classes in its [model] table").without_data()

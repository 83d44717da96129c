"""Compares a site's examples with each other: for people and inputs in two splits, and for lost differences."""

import re
from collections import defaultdict
from collections.abc import Sequence

from ..prepared.stored_arrays import identity_of
from .examples import Example, Input
from .problems import Problems, Rule
from .splits import SPLITS

MOST_COPIES = 0.5  # the share of the training data that may be copies of held-out data; more suggest a wrong option
ONLY_COPIES = (
    "most of the training data is also in the test or validation data",
    "correct the splits, or the option test_file",
)
FILE_IN_TWO_SPLITS = (
    "the same file is in two splits",
    "if the test's files have a folder of their own, set the option test_folder; otherwise remove one row",
)

Key = tuple[str, str]  # what examples have in common, such as ("person", "P12")


class Repeats:
    """Groups examples by their people and inputs, and records a problem if one conflicts with its group's first."""

    def __init__(self, problems: Problems, noun: str) -> None:
        """Start without examples. `noun` is what messages call an input, such as "image"."""
        self._problems = problems
        self._noun = noun
        self._examples: list[Example] = []
        self._positions = defaultdict[Key, list[int]](list)  # in `_examples`
        self._in_two_splits = set[Key]()
        self._copied_across_splits = set[Key]()
        self._with_two_labels = set[Key]()
        self._errors = defaultdict[Rule, list[str]](list)

    def add(self, example: Example, read: Input) -> None:
        self._examples.append(example)
        self._compare_people(example, read)

        original = "original", read.original
        same_original = self._first_with(original)
        self._compare_copies(original, same_original, example)

        if not read.arrays:
            return
        arrays = "arrays", identity_of(read.arrays)
        same_arrays = self._first_with(arrays)
        if same_original is example and same_arrays is not example:
            rule = f"different {self._noun}s are equal for the model", "check the base and the recipe's [model]"
            is_leak = bool(example.case.files) and same_arrays.split != example.split
            self._record(rule, same_arrays, example, is_error=is_leak)
            if is_leak:
                self._in_two_splits.add(arrays)

    def without_conflicts(self, examples: Sequence[Example]) -> list[Example]:
        """Return the examples that can be used together, and record the others as unusable.

        What is in two splits stays in the later one, so the test data stays as it was chosen. Copies with different
        labels are all left out. `examples` are those that were added, in the same order.
        """
        unusable = {position for key in self._with_two_labels for position in self._positions[key]}
        unusable |= self._outside_last_split(self._in_two_splits)
        self._problems.record_unusable(self._errors, len(unusable))

        spare_copies = self._outside_last_split(self._copied_across_splits) - unusable
        self._problems.left_out += len(spare_copies)
        self._limit_copies(spare_copies)
        dropped = unusable | spare_copies
        return [example for position, example in enumerate(examples) if position not in dropped]

    def _limit_copies(self, copies: set[int]) -> None:
        """Record an error if the splits that the site has chosen leave little training data without these copies."""
        training = {position for position, example in enumerate(self._examples) if example.split == "train"}
        has_chosen_splits = any("split" in example.case.cells for example in self._examples)
        lost = sorted(training & copies)
        if has_chosen_splits and len(lost) > MOST_COPIES * len(training):
            self._problems.errors[ONLY_COPIES] += [self._examples[position].case.name for position in lost]

    def _outside_last_split(self, keys: set[Key]) -> set[int]:
        """Return the positions of these groups' examples, apart from those in each group's last split."""
        positions = set[int]()
        for key in keys:
            splits = {position: self._examples[position].split for position in self._positions[key]}
            kept_split = max(splits.values(), key=SPLITS.index)
            positions |= {position for position, split in splits.items() if split != kept_split}
        return positions

    def _compare_people(self, example: Example, read: Input) -> None:
        if not example.person:
            return

        same_person = self._first_with(("person", example.person))
        if same_person.split != example.split:
            self._in_two_splits.add(("person", example.person))
            rule = "the same person is in two splits", "correct the splits, or the column or the option person"
            return self._record(rule, same_person, example, is_error=True)

        similar_person = self._first_with(("spelling", _plain_spelling(example.person)))
        if similar_person.person != example.person:
            rule = "two people differ only in their spelling", "if they are one person, spell them alike"
            self._record(rule, similar_person, example, is_error=False)

        # Only a warning, because some anonymizers give all files the same study.
        if read.study:
            same_study = self._first_with(("study", read.study))
            if same_study.person != example.person:
                rule = "one DICOM study has several people", "if they are one person, say so in the column person"
                self._record(rule, same_study, example, is_error=False)

        # The site has named the people itself, perhaps because the files' identifiers are placeholders.
        if read.person and read.person != example.person:
            same_patient = self._first_with(("patient", read.person))
            if same_patient.split != example.split:
                rule = "the same PatientID is in two splits", "check the column or the option person"
                self._record(rule, same_patient, example, is_error=False)

    def _compare_copies(self, key: Key, first: Example, example: Example) -> None:
        """Compare two examples with equal inputs. Equal texts can be about different people, equal pixels can't."""
        if first is example:
            return
        has_pixels = bool(example.case.files)

        if first.split != example.split:
            self._separate_splits(key, first, example)

        if first.target != example.target:
            remedy = 'keep one; for several findings, use outcome = "findings" with a column for each, in one row'
            self._record((f"the same {self._noun} has different labels", remedy), first, example, is_error=has_pixels)
            if has_pixels:
                self._with_two_labels.add(key)
        elif has_pixels and first.split == example.split:
            self._record((f"the same {self._noun} occurs twice", "remove one"), first, example, is_error=False)

    def _separate_splits(self, key: Key, first: Example, example: Example) -> None:
        """Record copies in two splits. Published data often has them, but a file that is listed twice is misread."""
        if example.case.files and example.case.files == first.case.files and example.case.pixels is None:
            self._in_two_splits.add(key)
            self._record(FILE_IN_TWO_SPLITS, first, example, is_error=True)
        elif example.person and not example.case.files:
            rule = f"the same {self._noun} is in two splits", "remove one, or the test's results will be too good"
            self._record(rule, first, example, is_error=False)
        else:
            self._copied_across_splits.add(key)
            rule = f"the same {self._noun} is in two splits", "only the held-out copy is used, so you need not act"
            self._record(rule, first, example, is_error=False)

    def _first_with(self, key: Key) -> Example:
        """Add the latest example to a group, and return the group's first one."""
        self._positions[key].append(len(self._examples) - 1)
        return self._examples[self._positions[key][0]]

    def _record(self, rule: Rule, first: Example, second: Example, *, is_error: bool) -> None:
        names_by_rule = self._errors if is_error else self._problems.warnings
        is_listed_twice = first.case.name == second.case.name
        names_by_rule[rule].append(first.case.name if is_listed_twice else f"{first.case.name} and {second.case.name}")


def _plain_spelling(person: str) -> str:
    """Return an identifier without what spreadsheets and typists change: case, leading zeros and a final ".0"."""
    return re.sub(r"^0+|\.0$", "", person.casefold())

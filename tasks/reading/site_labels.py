"""A site's own labels: which of them stand for the recipe's classes, and which it doesn't want to be used."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from murmur.tables.grid import find
from murmur.tables.values import MISSING, Codes

from .examples import Case
from .problems import Problems, Unusable
from .rows import Row, Rows, cell, is_no_value_mark

TICKS = Codes({"0": "0", "1": "1", "false": "0", "true": "1"})  # also as 0.0 and 1.0
OTHERS = "*"  # the key of `label_map` for all labels that are neither a class nor another key


class SiteLabels:
    """Matches the labels of a site's cells and folders with the recipe's classes and the site's options."""

    def __init__(
        self, classes: Sequence[str], label_map: Mapping[str, str | int], ignore: Sequence[str], *, has_one_class: bool
    ) -> None:
        """`has_one_class` tells whether a label is a class, as opposed to a number or a list of findings."""
        self.classes = classes
        self._has_one_class = has_one_class
        self._classes = Codes({name: name for name in classes})
        self._ignored = Codes({name: name for name in ignore})
        self._mapped = Codes({label: str(name) for label, name in label_map.items() if label != OTHERS})
        self._class_of_others = str(label_map.get(OTHERS, ""))

    def is_known(self, label: str) -> bool:
        """Return whether a label is a class, or a key of `label_map`."""
        return self._classes.get(label) is not None or self._mapped.get(label) is not None

    def is_ignored(self, label: str) -> bool:
        """Return whether `ignore` lists a label. A class never is, because a column may have the same name."""
        return self._ignored.get(label) is not None and self._classes.get(label) is None

    def translated(self, cases: list[Case], problems: Problems) -> list[Case]:
        """Return the cases whose labels are not ignored, with the class instead of a label that stands for one."""
        kept = list[Case]()
        for case in cases:
            label = _label_of(case)
            if self.is_ignored(label):
                problems.left_out += 1
            elif name := self._translation(label, problems):
                kept.append(replace(case, cells={**case.cells, "label": name}))
            else:
                kept.append(case)

        if ignored_count := len(cases) - len(kept):
            problems.remarks.append(f"left out, because the option ignore lists their label: {ignored_count:,}")
        return kept

    def _translation(self, label: str, problems: Problems) -> str:
        """Return the class for a label that is called otherwise, or ""."""
        if not label or not self._has_one_class:
            return ""
        if name := self._mapped.get(label):
            return name
        if self.is_known(label):
            return ""

        if self._class_of_others and label.casefold() not in MISSING and not is_no_value_mark(label):
            return self._class_of_others

        # A space after the colon would suggest a remark, as in "Pneumonia: no".
        group, _, subclass = label.partition(":")
        name = self._classes.get(group)
        if name and subclass[:1].isalpha() and subclass not in self.classes:
            problems.assume("a label such as CLASS:detail counts as its CLASS")
            return name
        return ""


def with_ticked_class(rows: Rows, classes: Sequence[str], problems: Problems) -> Rows:
    """Replace a column for each class, with 1 or 0, by a column `label`. A table that has the latter doesn't change.

    A row without a 1 has no label. One with several gets them all, which is no class.
    """
    positions = [find(rows.columns, name) for name in classes]
    if not classes or find(rows.columns, "label") or any(len(matches) != 1 for matches in positions):
        return rows
    columns = [rows.columns[position] for (position,) in positions]

    by_number = dict[int, Row]()
    for number, row in rows.by_number.items():
        ticks = [TICKS.get(str(row.get(column))) for column in columns]
        if None in ticks:
            return rows
        label = " and ".join(name for name, tick in zip(classes, ticks, strict=True) if tick == "1")
        by_number[number] = {**row, "label": label}

    problems.assume("each class has a column, so a row's label is the one with a 1")
    other_columns = [column for column in rows.columns if column not in columns]
    return replace(rows, by_number=by_number, columns=[*other_columns, "label"])


def _label_of(case: Case) -> str:
    with suppress(Unusable):  # a list, which the outcome reads or reports
        return cell(case.cells, "label")
    return ""

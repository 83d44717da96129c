"""Names the tables beside a site's data that it doesn't use, but that may have its labels, people or test data."""

from collections.abc import Sequence
from pathlib import Path

from .examples import Case
from .file_names import all_files, is_ignored
from .problems import Problems
from .site_splits import TABLE_SUFFIX
from .splits import split_in

IN_FOLDER = (
    "a table or list is not used, and may have the labels, people or test data",
    "if so, set the options table and test_file; otherwise list it or its folder in the option ignore",
)
BESIDE_TABLE = (
    "a file beside the table may be its test data, but test_share of the table is held out instead",
    "set the option test_file to it, or list it in the option ignore",
)


def report_tables_in(
    folder: Path, cases: list[Case], ignore: Sequence[str], problems: Problems, *, has_people: bool
) -> None:
    """List a folder's tables unless the people are known, and the lists that name a split unless the splits are."""
    has_splits = any("split" in case.cells for case in cases)
    known = {case.path for case in cases}.union(*problems.warnings.values())
    for file in sorted(filter(_may_list_cases, all_files(folder))):
        path = file.relative_to(folder)
        if path.as_posix() in known or is_ignored(path, ignore):
            continue
        may_have_splits = not has_splits and split_in([file.name])
        may_have_people = not has_people and file.suffix.lower() not in (".txt", ".json")
        if may_have_splits or may_have_people:
            problems.warnings[IN_FOLDER].append(path.as_posix())


def report_test_files(table: Path, cases: list[Case], ignore: Sequence[str], problems: Problems) -> None:
    """List files such as test.csv beside train.csv, unless that has its own splits."""
    if split_in([table.name]) != "train" or any("split" in case.cells for case in cases):
        return
    for file in sorted(table.parent.glob(f"*{table.suffix}")):
        if split_in([file.name]) == "test" and not is_ignored(Path(file.name), ignore):
            problems.warnings[BESIDE_TABLE].append(file.name)


def _may_list_cases(file: Path) -> bool:
    return not file.name.startswith(".") and (file.suffix.lower() == ".txt" or bool(TABLE_SUFFIX.search(file.name)))

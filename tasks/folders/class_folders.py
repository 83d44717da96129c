"""The cases of a folder of images or texts: which files they are, and the labels and splits that their paths name."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from murmur.protocol.errors import OperatorError

from ..imaging.scan_files import files_in
from ..reading.examples import Case
from ..reading.file_names import IMAGE_SUFFIX, have_same_content
from ..reading.problems import Problems, Unusable
from ..reading.site_labels import SiteLabels
from ..reading.splits import SPELLINGS, closest_split, split_in
from .stray_masks import without_masks

# Other files count as images, because DICOM files may have any name.
DOCUMENT = re.compile(
    r"(.*\.(txt|md|csv|tsv|xlsx?|json|xml|ya?ml|toml|pdf|docx?|html?|ini|zip|py|ipynb)|readme|licen[cs]e)",
    re.IGNORECASE,
)
README = re.compile(r"(readme|licen[cs]e)(\.\w+)?", re.IGNORECASE)
TABLE_SUFFIXES = "csv|tsv|jsonl?|ndjson|xlsx?|ods|parquet"
TEXT_SUFFIX = re.compile(rf"\.(txt|{TABLE_SUFFIXES})(\.gz)?$", re.IGNORECASE)
SEVERAL_FOLDERS = (
    "a class has several folders, which are all used",
    "if they are people, set the option person; if one has altered copies, list it in the option ignore",
)
UNLABELLED_FOLDER = re.compile(r"(.*[-_. ])?(pred|predict|predictions?|unlabell?ed|unsup)", re.IGNORECASE)
NO_LABEL_IN_PATH = (
    "no folder or file is named after a class of the recipe's [model]",
    "set the option table, or label_map if folders have other names, or label to a regular expression for the part "
    r"of a file's name that is its label, such as '_(\d)\.png'",
)


def all_cases_in(folder: Path) -> list[Case]:
    """Return a case for each file below a folder, named by its path from there."""
    names = {file: file.relative_to(folder).as_posix() for file in files_in(folder)}
    return [Case(name=name, cells={"file": name}, files=(file,)) for file, name in names.items()]


def cases_in(folder: Path) -> list[Case]:
    """Return a case for each file below a folder that is no document."""
    return [case for case in all_cases_in(folder) if not DOCUMENT.fullmatch(case.files[0].name)]


def text_cases_in(folder: Path, labels: SiteLabels) -> list[Case]:
    """Return a case for each file below a folder, apart from a README and others beside the classes' folders."""
    cases = [case for case in all_cases_in(folder) if not README.fullmatch(case.name)]
    with_subfolders = {_folders_of(case)[:depth] for case in cases for depth in range(len(_folders_of(case)))}
    beside_classes = {folders for folders in with_subfolders if _class_depth(folders, labels) is None}
    return [case for case in cases if _folders_of(case) not in beside_classes]


def labelled_by_paths(
    files: list[Case], labels: SiteLabels, pattern: str, problems: Problems, *, has_people: bool
) -> list[Case]:
    """Return the cases of a folder, each with the label and any split that its path names.

    Args:
        files: A case for each file, named by its path. Classes and splits may be at any depth in that.
        labels: Knows the classes, and what the site ignores.
        pattern: A regular expression for the label in a path. Without it, a folder or the file is named after it.
        problems: Gets the files that are left out, and what was assumed.
        has_people: Whether the site names its people, who may each have folders for the classes.
    """
    cases = [case for case in files if not any(map(labels.is_ignored, _folders_of(case)))]
    problems.left_out += len(files) - len(cases)
    cases = [*without_masks([*_without_second_copy(cases, problems)], labels, problems)]

    if pattern and not any(_matched_label(case, pattern) for case in cases):
        problems.notes.append(("no file's path matches the option label", "correct it or remove it"))
        pattern = ""

    if pattern:
        cases = [_with_label(case, _matched_label(case, pattern)) for case in cases]
    elif any(labels.is_known(name) for case in cases for name in _folders_of(case)):
        parents_by_class = _parents_by_class(cases, labels)
        if not has_people and any(map(_are_more_than_splits, parents_by_class.values())):
            problems.notes.append(SEVERAL_FOLDERS)
        above_classes = {name for parents in parents_by_class.values() for parent in parents for name in parent}
        cases = _labelled_by_folders(cases, labels, above_classes, problems)
    else:
        cases = _labelled_by_names(cases, labels, problems)
    cases = _with_splits(cases, labels)
    return _without_unlabelled_test(cases, pattern, problems)


def _parents_by_class(cases: list[Case], labels: SiteLabels) -> dict[str, set[tuple[str, ...]]]:
    parents_by_class = defaultdict[str, set[tuple[str, ...]]](set)
    for case in cases:
        folders = _folders_of(case)
        if (depth := _class_depth(folders, labels)) is not None:
            parents_by_class[folders[depth].casefold()].add(folders[:depth])
    return parents_by_class


def _are_more_than_splits(parents: set[tuple[str, ...]]) -> bool:
    splits = {closest_split(parent) for parent in parents} - {""}
    return len(parents) > max(1, len(splits))


def _labelled_by_folders(
    cases: list[Case], labels: SiteLabels, above_classes: set[str], problems: Problems
) -> list[Case]:
    labelled = list[Case]()
    for case in cases:
        folders = _folders_of(case)
        depth = _class_depth(folders, labels)
        if depth is None and any(map(UNLABELLED_FOLDER.fullmatch, folders)):
            problems.assume("a folder for predictions or of unlabelled cases is not used")
            continue
        if depth is None:  # its folder is reported as an unknown class
            others = [name for name in folders if name not in above_classes and not split_in([name])]
            labelled.append(_with_label(case, others[0] if others else ""))
            continue

        label, *subfolders = folders[depth:]
        labelled.append(_with_label(case, label))
        if any(name.casefold() in SPELLINGS or labels.is_known(name) for name in subfolders if name != label):
            rule = "a folder below a class has the name of a split or class", "use SPLIT/CLASS/file, or a table"
            problems.warnings[rule].append(case.name)
    return labelled


def _class_depth(folders: tuple[str, ...], labels: SiteLabels) -> int | None:
    """Return the position of the first folder that is a class, or None."""
    return next((depth for depth, name in enumerate(folders) if labels.is_known(name)), None)


def _labelled_by_names(cases: list[Case], labels: SiteLabels, problems: Problems) -> list[Case]:
    """Label the files whose names have only a class and numbers. In `not_covid_1`, a class would be no label."""
    classes = {_letters_of(name): name for name in labels.classes if not re.search(r"\d", name)}
    stems = [TEXT_SUFFIX.sub("", IMAGE_SUFFIX.sub("", case.files[0].name)) for case in cases]
    names = [classes.get(_letters_of(stem), "") for stem in stems]
    if any(names):
        problems.assume("no folder is named after a class, so the files' names are their labels")
        return [_with_label(case, name) for case, name in zip(cases, names, strict=True)]

    folders = sorted({"/".join(_folders_of(case)) or "." for case in cases})
    if folders:
        problems.errors[NO_LABEL_IN_PATH] += folders
    return []


def _matched_label(case: Case, pattern: str) -> str:
    try:
        match = re.search(pattern, case.name)
    except re.error as error:
        raise OperatorError(f"without a table, the option label must be a regular expression: {error}") from None
    return (match[match.lastindex or 0] or "") if match else ""


def _with_label(case: Case, label: str) -> Case:
    return replace(case, cells={**case.cells, "label": label})


def _with_splits(cases: list[Case], labels: SiteLabels) -> list[Case]:
    """Add the split that the closest folder above each class names. A lone `train_images` is only a folder's name."""
    splits = [closest_split(folders[: _class_depth(folders, labels)]) for folders in map(_folders_of, cases)]
    has_folder_of_split = any(name.casefold() in SPELLINGS for case in cases for name in _folders_of(case)[:1])
    if len({*splits} - {""}) < 2 and not has_folder_of_split:
        return cases
    pairs = zip(cases, splits, strict=True)
    return [replace(case, cells={**case.cells, "split": split}) if split else case for case, split in pairs]


def _without_unlabelled_test(cases: list[Case], pattern: str, problems: Problems) -> list[Case]:
    """Leave out files without a label. Challenges withhold those of their tests, so the test data is then held out."""
    has_labelled_test = any(case.cells["label"] and case.cells.get("split") == "test" for case in cases)
    has_withheld_test = not has_labelled_test and any(case.cells.get("split") == "test" for case in cases)
    if has_withheld_test:
        problems.assume("the test folder has no labels, so it is not used, and test_share of the others is held out")

    labelled = list[Case]()
    for case in cases:
        cells = {**case.cells}
        if has_withheld_test and cells.get("split") == "test":
            continue
        if has_withheld_test and cells.get("split") == "train":
            del cells["split"]

        with problems.catching(case.name):
            if not cells["label"] and pattern:
                raise Unusable("a name does not match the option label", "correct the name or the pattern")
            if not cells["label"]:  # such as an illustration beside the classes' folders
                raise Unusable("a file's folder and name have no class", "move it into the folder of its class")
            labelled.append(replace(case, cells=cells))
    return labelled


def _without_second_copy(cases: list[Case], problems: Problems) -> Iterator[Case]:
    """Yield the cases apart from those of a subfolder that repeats the files around it, as many archives have."""
    files = {case.name: case.files[0] for case in cases}
    for case in cases:
        outer_folder, _, inner_name = case.name.partition("/")
        is_wrapped = "/" in inner_name and not split_in([outer_folder])
        if is_wrapped and inner_name in files and have_same_content(files[inner_name], case.files[0]):
            problems.assume("a subfolder repeats the folders beside it, so its files are read once")
        else:
            yield case


def _folders_of(case: Case) -> tuple[str, ...]:
    return tuple(case.name.split("/")[:-1])


def _letters_of(name: str) -> str:
    return " ".join(re.findall(r"[^\W\d_]+", name.casefold()))

"""The cases of a folder of images or texts: which files they are, and the labels and splits that their paths name."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from murmur.protocol.errors import OperatorError

from ..imaging.scan_files import files_in
from ..reading.examples import Case
from ..reading.file_names import IMAGE_SUFFIX, have_same_content
from ..reading.problems import LeftOut, Problems, Unusable
from ..reading.site_labels import SiteLabels
from ..reading.site_splits import TABLE_SUFFIXES
from ..reading.splits import SPELLINGS, closest_split, split_in
from .name_groups import person_in_names
from .patterns import KEEP, MISFIT, Pattern, any_folders, option_text
from .stray_masks import without_masks

Folders = tuple[str, ...]  # of one path

# Other files count as images, because DICOM files may have any name.
DOCUMENT = re.compile(
    r"(.*\.(txt|md|csv|tsv|xlsx?|json|xml|ya?ml|toml|pdf|docx?|html?|ini|zip|py|ipynb)|readme|licen[cs]e)",
    re.IGNORECASE,
)
README = re.compile(r"(readme|licen[cs]e)(\.\w+)?", re.IGNORECASE)
TEXT_SUFFIX = re.compile(rf"\.(txt|{TABLE_SUFFIXES})(\.gz)?$", re.IGNORECASE)
SEVERAL_FOLDERS = (
    "a class has several folders, which are all used",
    "copy the proposed pattern into the options, with {person} for the * that is the person, if one is; list folders "
    "that should not be used in the option ignore",
)
ALIKE_NAMES = (
    "several files' names begin alike, and may be of one person",
    "copy one of the proposed patterns into the options: the one with people, if these are people",
)
UNLABELLED_FOLDER = re.compile(r"(.*[-_. ])?(pred|predict|predictions?|unlabell?ed|unsup)", re.IGNORECASE)
NO_LABEL_IN_PATH = (
    "no folder or file is named after a class of the recipe's [model]",
    "set the option table, or label_map if folders have other names, or pattern to the files' paths, such as "
    '"{person}_{label}.*"',
)


class PathRules(NamedTuple):
    """What a site's options say about its paths.

    Attributes:
        pattern: Which files are cases, and perhaps where their paths have the label, the person and the split.
        label_regex: A regular expression for the label. Without either, a folder or the file is named after it.
        has_people: Whether the option `person` is set.
        split_names: The keys of `split_map`.
    """

    pattern: Pattern | None
    label_regex: str
    has_people: bool
    split_names: tuple[str, ...]

    @property
    def has_label_field(self) -> bool:
        return self.pattern is not None and "label" in self.pattern.fields


def all_cases_in(folder: Path) -> list[Case]:
    """Return a case for each file below a folder, named by its path from there."""
    names = {file: file.relative_to(folder).as_posix() for file in files_in(folder)}
    return [Case(name=name, path=name, cells={"file": name}, files=(file,)) for file, name in names.items()]


def cases_in(folder: Path) -> list[Case]:
    """Return a case for each file below a folder that is no document."""
    return [case for case in all_cases_in(folder) if not DOCUMENT.fullmatch(case.files[0].name)]


def text_cases_in(folder: Path, labels: SiteLabels) -> list[Case]:
    """Return a case for each file below a folder, apart from a README and others beside the classes' folders."""
    cases = [case for case in all_cases_in(folder) if not README.fullmatch(case.name)]
    with_subfolders = {_folders_of(case)[:depth] for case in cases for depth in range(len(_folders_of(case)))}
    beside_classes = {folders for folders in with_subfolders if not any(map(labels.is_known, folders))}
    return [case for case in cases if _folders_of(case) not in beside_classes]


def fitting_files(files: list[Case], pattern: Pattern, problems: Problems) -> list[Case]:
    """Return the files that fit a pattern, with its label, person and split. The others are listed as left out."""
    cases = list[Case]()
    for case in files:
        with problems.catching(case.name):
            match = pattern.match(case.path)
            if match is None:
                raise LeftOut(*MISFIT)
            cases.append(replace(case, cells={**case.cells, **match.cells("label", "person", "split")}))
    return cases


def labelled_by_paths(files: list[Case], labels: SiteLabels, rules: PathRules, problems: Problems) -> list[Case]:
    """Return the cases of a folder, each with the label and any split that its path names.

    `files` has a case for each file, named by its path. Without a pattern, classes and splits may be at any depth.
    """
    cases = [case for case in files if not any(map(labels.is_ignored, _folders_of(case)))]
    problems.left_out += len(files) - len(cases)
    cases = [*without_masks([*_without_second_copy(cases, problems)], labels, problems)]

    regex = rules.label_regex
    if regex and not any(_matched_label(case, regex) for case in cases):
        problems.notes.append(("no file's path matches the option label", "correct it or remove it"))
        regex = ""

    test_files = [case for case in cases if closest_split(_folders_of(case)) == "test"]
    if rules.pattern:
        cases = fitting_files(cases, rules.pattern, problems)

    if rules.has_label_field:
        cases = [case for case in cases if not _is_unlabelled([case.cells["label"]], labels, problems)]
        if not any(closest_split(_folders_of(case)) == "test" for case in cases):  # a challenge withholds their labels
            cases += [_with_label(case, "") for case in test_files]
    elif regex:
        cases = [_with_label(case, _matched_label(case, regex)) for case in cases]
    elif any(labels.is_known(name) for case in cases for name in _folders_of(case)):
        depths = _class_depths(cases, labels)
        cases = _labelled_by_folders(cases, labels, depths, problems)
        if not rules.pattern:
            _propose_pattern(cases, depths, rules, problems)
    else:
        cases = _labelled_by_names(cases, labels, problems)
    return _without_unlabelled_test(_with_splits(cases), regex, problems)


def _class_depths(cases: list[Case], labels: SiteLabels) -> dict[Folders, int]:
    """Return the position of the class in each path that has one.

    In `001/0/a.png`, the patient 001 looks like the class 1. So the depth wins at which most paths have a class.
    """
    paths = {*map(_folders_of, cases)}
    possible = {path: [depth for depth, name in enumerate(path) if labels.is_known(name)] for path in paths}
    names_by_depth = defaultdict[int, Counter[str]](Counter)
    for path, depths in possible.items():
        for depth in depths:
            names_by_depth[depth][path[depth]] += 1

    ranks = {depth: (names.total(), len(names) > 1) for depth, names in names_by_depth.items()}
    return {path: max(depths, key=ranks.__getitem__) for path, depths in possible.items() if depths}


def _propose_pattern(cases: list[Case], depths: dict[Folders, int], rules: PathRules, problems: Problems) -> None:
    """Show the pattern of class folders, and warn if other folders or the files' names may be people."""
    above = any_folders([path[:depth] for path, depth in depths.items()])
    below = any_folders([path[depth + 1 :] for path, depth in depths.items()])
    pattern = "**/*" if above == below == "**/" else f"{above}{{label}}/{below}*"
    problems.remarks.append(f"{KEEP}: {option_text('pattern', [pattern])}")
    if not rules.has_people and (names := person_in_names([case.path for case in cases])):
        problems.notes.append(ALIKE_NAMES)
        problems.remarks.append(f"or, with people: {option_text('pattern', [pattern.removesuffix('*') + names])}")

    def split_of(path: Folders) -> str:
        return next((name for name in path if name in rules.split_names), closest_split(path))

    folder_counts = Counter((path[depth].casefold(), split_of(path)) for path, depth in depths.items())
    if max(folder_counts.values()) > 1 and not rules.has_people:
        problems.notes.append(SEVERAL_FOLDERS)


def _labelled_by_folders(
    cases: list[Case], labels: SiteLabels, depths: dict[Folders, int], problems: Problems
) -> list[Case]:
    above_classes = {name for path, depth in depths.items() for name in path[:depth]}
    labelled = list[Case]()
    for case in cases:
        folders = _folders_of(case)
        depth = depths.get(folders)
        if depth is None and _is_unlabelled(folders, labels, problems):
            continue
        if depth is None:  # its folder is reported as an unknown class
            others = [name for name in folders if name not in above_classes and not split_in([name])]
            labelled.append(_with_label(case, others[0] if others else ""))
            continue

        label, *subfolders = folders[depth:]
        labelled.append(_with_label(case, label))
        if any(labels.is_known(name) for name in subfolders if name != label):
            rule = "a folder below a class has the name of a class", "say where the {label} is with the option pattern"
            problems.warnings[rule].append(case.name)
    return labelled


def _is_unlabelled(folders: Sequence[str], labels: SiteLabels, problems: Problems) -> bool:
    is_unlabelled = any(UNLABELLED_FOLDER.fullmatch(name) and not labels.is_known(name) for name in folders)
    if is_unlabelled:
        problems.assume("a folder for predictions or of unlabelled cases is not used")
    return is_unlabelled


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


def _with_splits(cases: list[Case]) -> list[Case]:
    """Add the split that the closest folder above each class names. A lone `train_images` is only a folder's name."""
    splits = [closest_split(_folders_above_label(case)) for case in cases]
    has_folder_of_split = any(name.casefold() in SPELLINGS for case in cases for name in _folders_of(case)[:1])
    if len({*splits} - {""}) < 2 and not has_folder_of_split:
        return cases
    pairs = zip(cases, splits, strict=True)
    return [replace(case, cells={"split": split, **case.cells}) if split else case for case, split in pairs]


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


def _folders_above_label(case: Case) -> Folders:
    folders = _folders_of(case)
    label = case.cells["label"]
    return folders[: folders.index(label)] if label in folders else folders


def _folders_of(case: Case) -> Folders:
    return tuple(case.name.split("/")[:-1])


def _letters_of(name: str) -> str:
    return " ".join(re.findall(r"[^\W\d_]+", name.casefold()))

"""A site's own names for its splits, and the files that may be test data under a name that Murmur doesn't know."""

import re
from collections.abc import Mapping
from dataclasses import replace

from .examples import Case
from .problems import Problems
from .splits import SPELLINGS, split_in, words_in

HELD_OUT = re.compile(
    r"\b(test|testing|val|valid|validation|dev|eval|evaluation|h[eo]ld ?out|external|unseen)(set|data)?\b"
)
TABLE_SUFFIXES = "csv|tsv|jsonl?|ndjson|xlsx?|ods|parquet"
TABLE_SUFFIX = re.compile(rf"\.({TABLE_SUFFIXES})(\.gz)?$", re.IGNORECASE)
TRAINING = re.compile(r"\btrain(ing|set|data|val)?\b")
SAY_WHICH = 'say what it is, as in split_map = {NAME = "test"} or "train", or list it in the option ignore'
MAY_BE_HELD_OUT = "a folder or table may be test data, and is left out", SAY_WHICH
BESIDE_TRAINING = "only some data is named as training data, but the rest is trained on too", SAY_WHICH


def mapped_split(case: Case, split_map: Mapping[str, str]) -> str:
    """Return the split that the site gives to a case's table, its closest folder or its cell `split`, or ""."""
    *folders, file_name = case.path.split("/")
    names = [file_name, TABLE_SUFFIX.sub("", file_name), *reversed(folders), str(case.cells.get("split", "")).strip()]
    split_by_name = {name.strip("/").casefold(): split for name, split in split_map.items()}
    for name in names:
        if name.casefold() in split_by_name:
            return split_by_name[name.casefold()]
        is_held_out_folder = name in folders and name != case.cells.get("label") and _has_word(HELD_OUT, name)
        if is_held_out_folder:  # `extra = "train"` says nothing about extra/test
            break
    return ""


def with_site_splits(cases: list[Case], split_map: Mapping[str, str], problems: Problems) -> list[Case]:
    """Return the cases with the splits of `split_map`, apart from those that may be held out under another name."""
    _report_unknown_names(cases, split_map, problems)
    names_by_case = _telling_names(cases)
    has_named_training = any(_has_word(TRAINING, name) for names in names_by_case for name in names)
    has_chosen_test = "test" in split_map.values()

    kept = list[Case]()
    held_out = set[str]()
    unnamed = set[str]()
    for case, names in zip(cases, names_by_case, strict=True):
        if placed := _with_given_split(case, split_map):
            kept.append(placed)
        elif name := _held_out_name(case, names):
            held_out.add(name)
        else:
            kept.append(_in_split(case, "train") if has_chosen_test and "split" not in case.cells else case)
            stated = str(case.cells.get("split", ""))
            if has_named_training and not stated and not any(_has_word(TRAINING, name) for name in names):
                unnamed.update(names[:1])

    problems.left_out += len(cases) - len(kept)
    for rule, doubtful in ((MAY_BE_HELD_OUT, held_out), (BESIDE_TRAINING, unnamed)):
        if doubtful:
            problems.warnings[rule] += sorted(doubtful)
    return kept


def _report_unknown_names(cases: list[Case], split_map: Mapping[str, str], problems: Problems) -> None:
    for name, split in split_map.items():
        if cases and not any(mapped_split(case, {name: split}) for case in cases):
            problems.errors["no folder, table or split has a name in split_map", "correct it or remove it"].append(name)


def _with_given_split(case: Case, split_map: Mapping[str, str]) -> Case | None:
    """Return the case in its split, if `split_map` gives it one or it states another one than training."""
    stated = str(case.cells.get("split", ""))
    if mapped := mapped_split(case, split_map):
        is_left_to_test_share = mapped == "train" and not stated and "test" not in split_map.values()
        return case if is_left_to_test_share else _in_split(case, mapped)
    if not stated or SPELLINGS.get(stated.casefold()) == "train":
        return None
    if stated in case.path:  # a pattern's {split} may be as in `seg_test`
        return _in_split(case, split_in([stated]) or stated)
    return case


def _telling_names(cases: list[Case]) -> list[list[str]]:
    """Return the names in each case's path, apart from those that all have, and from a class such as "train"."""
    paths = [case.path.split("/") for case in cases]
    shared = {*paths[0]}.intersection(*paths) if paths else set[str]()
    telling = list[list[str]]()
    for case, names in zip(cases, paths, strict=True):
        label_words = words_in(str(case.cells.get("label", "")))
        has_split_word = bool(HELD_OUT.search(" ".join(label_words)) or "train" in label_words)
        of_class = [name for name in names if has_split_word and {*label_words} <= {*words_in(name)}]
        telling.append([name for name in names if name not in (*shared, *of_class, case.cells.get("label"))])
    return telling


def _held_out_name(case: Case, names: list[str]) -> str:
    """Return the folder or table whose name suggests held-out data, unless one below it is named for training."""
    for name in reversed(names):
        if _has_word(TRAINING, name):
            return ""
        is_single_file = case.name == case.path or not case.row
        if _has_word(HELD_OUT, name) and not (is_single_file and case.path.endswith(name)):
            return name
    return ""


def _has_word(words: re.Pattern[str], name: str) -> bool:
    return bool(words.search(" ".join(words_in(name))))


def _in_split(case: Case, split: str) -> Case:
    return replace(case, cells={**case.cells, "split": split})

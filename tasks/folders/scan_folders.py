"""The cases of a folder of scans and masks. One set of patterns decides them all, so no file stands in for another."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from posixpath import basename, dirname
from typing import Any

from murmur.protocol.errors import OperatorError

from ..imaging.scan_files import VOLUME_SUFFIX, files_in
from ..reading.examples import Case
from ..reading.problems import LeftOut, Problems, Unusable
from ..reading.splits import closest_split
from ..scans.masks import mask_files
from .patterns import KEEP, MISFIT, Match, Pattern
from .scan_pairing import Pair, ScanPairing, mentions
from .scan_patterns import ScanPatterns, propose_patterns

MOST_LAYOUTS = 5  # of one folder
OTHER_FORMAT = (
    "the task's folder has no NIfTI, NRRD or MetaImage file. Convert DICOM series with murmur images import. Other "
    "formats, such as HDF5, NumPy's or PNG slices, don't state a scan's spacing and orientation: save them as NIfTI"
)
NO_MASK = "a scan lacks a mask and is left out", "to use it, add its mask: an empty one only if a reader found nothing"
NO_CHANNEL = "a case lacks a scan and is left out", "add the scan, or change the option pattern"
SEVERAL_FILES = (
    "several files of a case fit one pattern",
    "tell cases apart by a field, such as {visit}, in all patterns",
)
OTHER_PATTERN = (
    "a case lacks a file that the others have, or has another name for it",
    "add the file, or copy the proposed pattern and mask_pattern into the options: as they are to leave such cases "
    "out, or with * where the names may differ",
)

Matches = dict[str, Match]  # the files that fit one pattern, by their paths


def scan_cases(
    folder: Path, stated: ScanPatterns | None, pairing: ScanPairing, problems: Problems, *, ignore: Sequence[str] = ()
) -> list[Case]:
    """Return the cases that fit the site's patterns, or else those that are proposed from the files' names.

    A case's label is its mask, or a tuple with a mask for each class.

    Raises:
        OperatorError: The folder has no scan or no mask.
    """
    all_paths = [file.relative_to(folder).as_posix() for file in files_in(folder)]
    paths = [path for path in all_paths if VOLUME_SUFFIX.search(path)]
    if all_paths and not paths:
        raise OperatorError(OTHER_FORMAT).without_data()
    paths = [path for path in paths if not any(mentions(path, name) for name in ignore)]

    if stated:
        cases = _matching_cases(folder, paths, stated, problems)
        _report_misfits(paths, cases, stated, problems)
    else:
        cases = _proposed_cases(folder, paths, pairing, problems)

    used = _files_of(cases)
    if cases and (unused := [path for path in paths if folder / path not in used]):
        problems.remarks.append(f"files that are not used: {len(unused):,}, such as {unused[0]}")
    return _with_splits(sorted(cases, key=mask_files))


def _proposed_cases(folder: Path, paths: list[str], pairing: ScanPairing, problems: Problems) -> list[Case]:
    pairs, unclear = pairing.pairs(paths, problems)
    if not pairs:
        return []
    main = propose_patterns(pairs, pairing)
    proposals = [main]
    misfits = _not_among(pairs, _matching_cases(folder, _paths_of(pairs), main.patterns, Problems()))

    # Some cases may have the same words in another layout, such as with and without a folder for the session.
    cases = list[Case]()
    while misfits and len(proposals) < MOST_LAYOUTS:
        further = propose_patterns(misfits, pairing)
        if further.words != main.words:
            break
        proposals.append(further)
        cases += _matching_cases(folder, _paths_of(misfits), further.patterns, Problems())
        misfits = _not_among(misfits, cases)

    decided = _files_of(cases) | {folder / path for path in (*unclear, *_paths_of(misfits))}
    cases += _matching_cases(folder, [path for path in paths if folder / path not in decided], main.patterns, problems)
    if misfits:
        problems.record_unusable({OTHER_PATTERN: [pair.scans[0] for pair in misfits]}, len(misfits))

    problems.assume("the patterns of scans and masks are proposed from their names")
    introduction = KEEP if len(proposals) == 1 else "one of the folder's layouts"
    problems.remarks += [f"{introduction}: {proposal.patterns}" for proposal in proposals]
    problems.notes += dict.fromkeys(doubt for proposal in proposals for doubt in proposal.doubts)
    return cases


def _paths_of(pairs: list[Pair]) -> list[str]:
    return [path for pair in pairs for path in (*pair.scans, *pair.masks)]


def _files_of(cases: list[Case]) -> set[Path]:
    return {file for case in cases for file in (*case.files, *mask_files(case))}


def _not_among(pairs: list[Pair], cases: list[Case]) -> list[Pair]:
    read_paths = {case.path for case in cases}
    return [pair for pair in pairs if pair.scans[0] not in read_paths]


def _matching_cases(folder: Path, paths: list[str], patterns: ScanPatterns, problems: Problems) -> list[Case]:
    cases = list[Case]()
    for by_pattern in _group_by_case(paths, patterns):
        name = next(path for matches in by_pattern for path in matches)
        with problems.catching(name):
            cases.append(_make_case(folder, by_pattern[: len(patterns.scans)], by_pattern[len(patterns.scans) :]))
    return cases


def _group_by_case(paths: list[str], patterns: ScanPatterns) -> list[list[Matches]]:
    """Return, for each case, the files that fit each pattern.

    A case's files agree in the fields that all patterns have, and in each * if all patterns have equally many.
    """
    parsed = [*map(Pattern, (*patterns.scans, *patterns.masks))]
    shared_fields = [name for name in parsed[0].fields if all(name in pattern.fields for pattern in parsed)]
    shares_wildcards = len({pattern.wildcard_count for pattern in parsed}) == 1

    by_case = defaultdict[tuple[str, ...], list[Matches]](lambda: [{} for _ in parsed])
    for path in paths:
        matches = {index: match for index, pattern in enumerate(parsed) if (match := pattern.match(path))}
        if not matches:
            continue
        # a_seg.nii fits both *.nii and *_seg.nii. It belongs to the pattern that spells out more of it.
        index = min(matches, key=lambda index: _open_length(matches[index]))
        match = matches[index]
        identity = [match.fields[name] for name in shared_fields]
        if shares_wildcards:
            identity += match.wildcards
        by_case[tuple(map(str.casefold, identity))][index][path] = match
    return [*by_case.values()]


def _open_length(match: Match) -> int:
    return sum(map(len, (*match.fields.values(), *match.wildcards)))


def _make_case(folder: Path, scans: Sequence[Matches], masks: Sequence[Matches]) -> Case:
    if not all(scans):
        raise LeftOut(*NO_CHANNEL)
    if not all(masks):
        raise LeftOut(*NO_MASK)
    if any(len(matches) > 1 for matches in (*scans, *masks)):
        raise Unusable(*SEVERAL_FILES)

    ((path, match),) = scans[0].items()
    own_masks = tuple(folder / mask for (mask,) in masks)
    cells: dict[str, Any] = {"file": path, "label": own_masks[0] if len(own_masks) == 1 else own_masks}
    cells |= match.cells("person", "split")
    return Case(name=path, path=path, cells=cells, files=tuple(folder / scan for (scan,) in scans))


def _report_misfits(paths: list[str], cases: list[Case], patterns: ScanPatterns, problems: Problems) -> None:
    """List the files that fit no pattern, apart from the further files of people who have a case."""
    parsed = [*map(Pattern, (*patterns.scans, *patterns.masks))]
    people = {basename(case.cells.get("person", "")) for case in cases} - {""}
    for path in paths:
        if people.isdisjoint(dirname(path).split("/")) and not any(pattern.match(path) for pattern in parsed):
            problems.warnings[MISFIT].append(path)


def _with_splits(cases: list[Case]) -> list[Case]:
    """Add the splits that folders name, if there is labelled test data. Challenges withhold its masks."""
    splits = [closest_split(case.path.split("/")[:-1]) for case in cases]
    if not {"train", "test"} <= {*splits}:
        splits = [split if split == "validation" and "train" in splits else "" for split in splits]
    pairs = zip(cases, splits, strict=True)
    return [replace(case, cells={"split": split, **case.cells}) if split else case for case, split in pairs]

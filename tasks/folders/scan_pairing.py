"""Pairs scans with their masks by their names and folders, for data that has neither a table nor nnU-Net's layout."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path
from typing import Any

from murmur.protocol.errors import OperatorError

from ..imaging.scan_files import NIFTI_SUFFIX, VOLUME_SUFFIX, files_in
from ..reading.examples import Case
from ..reading.problems import Problems, Unusable
from ..reading.splits import closest_split
from ..scans.masks import has_mask_for_each_class, mask_files

Words = tuple[str, ...]

MASK_WORD = re.compile(r"(mask|msk|seg|segm|segmentation|label|gt|truth|groundtruth|annotation|manual)s?(tr|ts|va)?")
SCAN_WORD = re.compile(r"(image|img|imaging|volume|vol|scan|data|raw|org|orig|ct|mri?)s?(tr|ts|va)?|derivatives")
BIDS_DETAIL = re.compile(r"_(label|desc)-[a-z\d]+", re.IGNORECASE)  # says what a mask shows
CONTRAST = re.compile(r"t[12](w|c|ce|gd|n|f|star|starw)?|flair|dwi|adc|pdw?|mts")  # of MRI
USE_TABLE = "set the option table to a table with each case's scan and mask in the columns file and label"
NO_CASES = (
    "the task's option folder must name a folder with imagesTr and labelsTr, or with scans and masks that have "
    "a word such as seg, mask or label in their paths. If they have another word, set the option label to it. "
    f"For another layout, {USE_TABLE}"
)
OTHER_FORMAT = (
    "the task's folder has no NIfTI, NRRD or MetaImage file. Convert DICOM series with murmur images import. Other "
    "formats, such as HDF5, NumPy's or PNG slices, don't state a scan's spacing and orientation: save them as NIfTI"
)
NO_SCAN = "no scan belongs to a mask", USE_TABLE
SEVERAL_MASKS = (
    "a scan has several masks",
    "set the option label to a word that only the right paths have",
)
MISSING_MASK = "a case lacks the mask of a class", "add it, if need be as an empty one"
UNCLEAR_CHANNELS = (
    "a mask doesn't have exactly one scan for each channel",
    "call the recipe's channels as the files do, or list a word from the paths of the other scans in the option ignore",
)


@dataclass(frozen=True, slots=True)
class _File:
    """A scan or a mask, with its path from the site's folder, and the words of its name and of each of its folders."""

    path: Path
    name: str
    words: Words
    folders: tuple[Words, ...]

    def mentions(self, name: str) -> bool:
        return any(_without(words, _words_of(name)) != words for words in (*self.folders, self.words))


class ScanPairing:
    """Finds each mask's scan: the one with the same name apart from words such as `seg`, or the one in its folder."""

    def __init__(
        self,
        classes: Sequence[str],
        channels: Sequence[str],
        *,
        ignore: Sequence[str] = (),
        mask_name: str = "",
        names_people: bool = True,
    ) -> None:
        """Only files with `mask_name` in their paths are masks. With `names_people`, a case's folder is its person."""
        self._mask_name = mask_name
        self._classes = classes
        self._channels = channels
        self._ignore = ignore
        self._names_people = names_people

    def cases(self, folder: Path, problems: Problems) -> list[Case]:
        """Return the cases, each with its mask as its label, or with a tuple that has a mask for each class.

        Raises:
            OperatorError: The folder has no scan or no mask.
        """
        paths = files_in(folder)
        files = [_parse(path, folder) for path in paths if VOLUME_SUFFIX.search(path.name)]
        if paths and not files:
            raise OperatorError(OTHER_FORMAT).without_data()
        files = [file for file in files if not any(map(file.mentions, self._ignore))]

        # Beside scans and masks in NIfTI, other formats are usually the originals of the same cases.
        scans, masks = self._scans_and_masks([file for file in files if NIFTI_SUFFIX.search(file.name)])
        if not masks or not scans:
            scans, masks = self._scans_and_masks(files)
        if not masks or not scans:
            raise OperatorError(NO_CASES).without_data()

        cases = list[Case]()
        masks = self._without_masks_of_other_scans(masks, scans)
        for own_scans, own_masks in self._group(scans, masks):
            if own_scans and all(map(self._has_other_contrast, own_scans)):
                continue
            with problems.catching(own_masks[0].name):
                cases.append(self._make_case(own_scans, own_masks))

        cases = _without_incomplete_masks(cases, problems) if len(self._classes) > 1 else cases
        _report(cases, files, problems)
        return _with_splits(cases)

    def _scans_and_masks(self, files: list[_File]) -> tuple[list[_File], list[_File]]:
        shared_depth = _count_shared_folders(files)  # a folder above all files says nothing about masks
        scans = [file for file in files if not self._is_mask(file, shared_depth)]
        masks = [file for file in files if self._is_mask(file, shared_depth) and self._is_wanted(file)]
        return scans, masks

    def _is_mask(self, file: _File, shared_depth: int) -> bool:
        words = [word for words in (*file.folders[shared_depth:], file.words) for word in words]
        has_mask_word = any(map(MASK_WORD.fullmatch, words)) or file.mentions(self._mask_name)
        return has_mask_word or file.words in map(_words_of, self._classes)

    def _without_masks_of_other_scans(self, masks: list[_File], scans: list[_File]) -> list[_File]:
        """Leave out `CT_mask` beside `CT_image` if the recipe asks for PET, and the same folder has `PET_mask`."""

        def names_channel(file: _File) -> bool:
            return any(_is_channel(file, channel) for channel in self._channels)

        folders_with_own_mask = {mask.folders for mask in masks if names_channel(mask)}
        other_scans = {(scan.folders, _without_role(scan.words)) for scan in scans if not names_channel(scan)}
        return [
            mask
            for mask in masks
            if mask.folders not in folders_with_own_mask or (mask.folders, _without_role(mask.words)) not in other_scans
        ]

    def _group(self, scans: list[_File], masks: list[_File]) -> list[tuple[tuple[_File, ...], list[_File]]]:
        """Return the masks by the scans that may be theirs. Names decide before folders."""
        by_path = _index(scans, lambda scan: (self._place(scan), self._identity(scan.words)))
        by_name = _index(scans, lambda scan: self._identity(scan.words))
        by_place = _index(scans, self._place)

        groups = defaultdict[tuple[_File, ...], list[_File]](list)
        for mask in masks:
            identity = self._identity(mask.words)
            place = self._place(mask)
            own_scans = by_path.get((place, identity))
            if not own_scans and _has_number(identity):
                own_scans = [scan for scan in by_name.get(identity, ()) if _folder_numbers(mask) <= _path_numbers(scan)]
            if not own_scans and (neighbors := by_place.get(place)):
                own_scans = [scan for scan in neighbors if self._may_be_same_case(scan, mask)]
            groups[tuple(own_scans or ())].append(mask)

        without_scan = groups.pop((), [])
        return [*groups.items(), *(((), [mask]) for mask in without_scan)]

    def _may_be_same_case(self, scan: _File, mask: _File) -> bool:
        """Return whether two files are in the folder of a case, and their names have no different numbers."""
        scan_numbers, mask_numbers = (_numbers_in(self._identity(file.words)) for file in (scan, mask))
        is_same_numbered = scan_numbers == mask_numbers or not mask_numbers
        return bool(self._place(mask)) and is_same_numbered

    def _identity(self, words: Words) -> Words:
        """Return the words that tell cases apart: not those for scans, masks, channels and classes."""
        for name in (*self._channels, *(f"{channel}w" for channel in self._channels), *self._classes, self._mask_name):
            words = _without(words, _words_of(name))
        return tuple(word for word in words if not (MASK_WORD.fullmatch(word) or SCAN_WORD.fullmatch(word)))

    def _place(self, file: _File) -> tuple[Words, ...]:
        return tuple(filter(None, map(self._identity, file.folders)))

    def _has_other_contrast(self, scan: _File) -> bool:
        """Return whether the recipe asks for contrasts of MRI, and the scan is named after another one."""
        wants_contrast = any(CONTRAST.fullmatch(channel.casefold()) for channel in self._channels)
        is_wanted = any(_is_channel(scan, channel) for channel in self._channels)
        return wants_contrast and not is_wanted and any(map(CONTRAST.fullmatch, scan.words))

    def _is_wanted(self, mask: _File) -> bool:
        """Return whether a mask has the stated name, or else is not one of the whole brain for preprocessing."""
        if self._mask_name:
            return mask.mentions(self._mask_name)
        wants_brain = any("brain" in _words_of(name) for name in self._classes)
        return wants_brain or _without(mask.words, ("brain", "mask")) == mask.words

    def _make_case(self, scans: tuple[_File, ...], masks: list[_File]) -> Case:
        if not scans:
            raise Unusable(*NO_SCAN)
        channels = self._choose_channels(scans)
        cells: dict[str, Any] = {"file": channels[0].name, "label": self._choose_masks(masks)}
        if self._names_people and (person := self._person_of(channels[0])):
            cells["person"] = person
        return Case(name=channels[0].name, cells=cells, files=tuple(scan.path for scan in channels))

    def _choose_channels(self, scans: tuple[_File, ...]) -> list[_File]:
        if len(scans) == 1:  # it may hold all channels
            return [*scans]
        by_channel = [[scan for scan in scans if _is_channel(scan, channel)] for channel in self._channels]
        if any(len(named) != 1 for named in by_channel):
            raise Unusable(*UNCLEAR_CHANNELS)
        return [scan for (scan,) in by_channel]

    def _choose_masks(self, masks: list[_File]) -> Path | tuple[Path, ...]:
        """Return a mask for each class if they are named after them, or else the only mask."""
        by_class = [_named_after(name, masks) for name in self._classes]
        paths = tuple(named[0].path for named in by_class if len(named) == 1)
        if len(masks) > 1 and len({*paths}) == len(self._classes):
            return paths
        if len(masks) > 1:
            raise Unusable(*SEVERAL_MASKS)
        return masks[0].path

    def _person_of(self, scan: _File) -> str:
        """Return the first numbered folder with which a scan's name begins, or its own if its name has no number."""
        names = scan.name.split("/")[:-1]
        for depth, words in enumerate(scan.folders):
            if _has_number(words) and scan.words[: len(words)] == words:
                return names[depth]
        is_own_folder = scan.folders and _has_number(scan.folders[-1]) and not self._identity(scan.words)
        return "/".join(names) if is_own_folder else ""


def _without_incomplete_masks(cases: list[Case], problems: Problems) -> list[Case]:
    """If classes have their own masks, return the cases that have all. A lone one would be read as the first class."""
    complete = [case for case in cases if has_mask_for_each_class(case)]
    incomplete = [case.name for case in cases if not has_mask_for_each_class(case)]
    if not complete or not incomplete:
        return cases
    problems.record_unusable({MISSING_MASK: incomplete}, len(incomplete))
    return complete


def _report(cases: list[Case], files: list[_File], problems: Problems) -> None:
    if not cases:
        return
    names = {file.path: file.name for file in files}
    used = {path for case in cases for path in (*case.files, *mask_files(case))}
    pairing = "scans and masks are paired by their names and folders"
    if unused := [name for path, name in names.items() if path not in used]:
        pairing += f"; files that are not used: {len(unused):,}"
        problems.remarks.append(f"the first file that is not used: {unused[0]}")
    problems.assume(pairing)

    scan_names, mask_names = (", ".join(map(names.__getitem__, own)) for own in (cases[0].files, mask_files(cases[0])))
    problems.remarks.append(f"the first case is {scan_names}, with the mask {mask_names}")


def _with_splits(cases: list[Case]) -> list[Case]:
    """Add the splits that folders name, if there is labelled test data. Challenges withhold its masks."""
    splits = [closest_split(case.name.split("/")[:-1]) for case in cases]
    if not {"train", "test"} <= {*splits}:
        splits = [split if split == "validation" and "train" in splits else "" for split in splits]
    pairs = zip(cases, splits, strict=True)
    return [replace(case, cells={**case.cells, "split": split}) if split else case for case, split in pairs]


def _parse(path: Path, folder: Path) -> _File:
    relative = path.relative_to(folder)
    stem = VOLUME_SUFFIX.sub("", relative.name)
    has_label_entity = "_label-" in stem
    words = _words_of(BIDS_DETAIL.sub("", stem)) + (("label",) if has_label_entity else ())
    return _File(path, relative.as_posix(), words, tuple(map(_words_of, relative.parent.parts)))


def _count_shared_folders(files: list[_File]) -> int:
    by_depth = zip(*(file.folders for file in files), strict=False)
    return len([*takewhile(lambda folders: len({*folders}) == 1, by_depth)])


def _index(files: list[_File], key: Callable[[_File], Any]) -> dict[Any, list[_File]]:
    index = defaultdict[Any, list[_File]](list)
    for file in files:
        index[key(file)].append(file)
    return dict(index)


def _named_after(name: str, masks: list[_File]) -> list[_File]:
    return [mask for mask in masks if mask.words == _words_of(name)] or [mask for mask in masks if mask.mentions(name)]


def _without_role(words: Words) -> Words:
    """Return a name's words without those for a mask or an image, but with a modality such as `ct`."""
    return tuple(word for word in words if not MASK_WORD.fullmatch(word) and word not in ("image", "img", "scan"))


def _is_channel(scan: _File, channel: str) -> bool:
    """Return whether a scan is named after a channel. BIDS calls T2 `T2w`."""
    return any(_without(scan.words, _words_of(name)) != scan.words for name in (channel, f"{channel}w"))


def _words_of(name: str) -> Words:
    """Return a name's words in lowercase. `label0001` has two, but `T1ce` is one."""
    separated = re.sub(r"(?<=[^\W\d_]{3})(?=\d)", " ", name.casefold())
    return tuple(re.findall(r"[^\W_]+", separated))


def _without(words: Words, phrase: Words) -> Words:
    for start in range(len(words)):
        if phrase and words[start : start + len(phrase)] == phrase:
            return words[:start] + words[start + len(phrase) :]
    return words


def _folder_numbers(file: _File) -> set[str]:
    return _numbers_in(word for words in file.folders for word in words)


def _path_numbers(file: _File) -> set[str]:
    return _folder_numbers(file) | _numbers_in(file.words)


def _numbers_in(words: Iterable[str]) -> set[str]:
    return {word for word in words if _has_number((word,)) and not CONTRAST.fullmatch(word)}


def _has_number(words: Words) -> bool:
    return any(re.search(r"\d", word) for word in words)

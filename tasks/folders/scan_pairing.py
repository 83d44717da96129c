"""Finds the scans and masks whose names suggest that they belong together, from which patterns are proposed."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, NamedTuple

from murmur.protocol.errors import OperatorError

from ..imaging.scan_files import NIFTI_SUFFIX, VOLUME_SUFFIX
from ..reading.problems import Problems, Unusable

Words = tuple[str, ...]

MASK_WORD = re.compile(r"(mask|msk|seg|segm|segmentation|label|gt|truth|groundtruth|annotation|manual)s?(tr|ts|va)?")
SCAN_WORD = re.compile(r"(image|img|imaging|volume|vol|scan|data|raw|org|orig|ct|mri?)s?(tr|ts|va)?|derivatives")
BIDS_DETAIL = re.compile(r"_(label|desc)-[a-z\d]+", re.IGNORECASE)  # says what a mask shows
CONTRAST = re.compile(r"t[12](w|c|ce|gd|n|f|star|starw)?|flair|dwi|adc|pdw?|mts")  # of MRI
MODALITY = re.compile(r"ct|mri?")
WORD_BREAK = re.compile(r"(?<=[^\W\d_]{3})(?=\d)")  # `label0001` has two words, but `T1ce` is one
USE_PATTERNS = 'set the options pattern and mask_pattern, as in "{person}/ct.nii.gz" and "{person}/liver.nii.gz"'
NO_CASES = (
    "the task's option folder must name a folder with imagesTr and labelsTr, or with scans and masks that have "
    "a word such as seg, mask or label in their paths. If they have another word, set the option label to it. "
    f"For another layout, {USE_PATTERNS}"
)
NO_SCAN = "no scan belongs to a mask", USE_PATTERNS
SEVERAL_MASKS = (
    "a scan has several masks",
    f"set the option label to a word that only the right paths have, or {USE_PATTERNS}",
)
UNCLEAR_CHANNELS = (
    "a mask doesn't have exactly one scan for each channel",
    f"list a word from the paths of the other scans in the option ignore, or {USE_PATTERNS}",
)


class Pair(NamedTuple):
    """The paths of a case's scans and masks, and whether the first scan's name tells it from other cases."""

    scans: tuple[str, ...]
    masks: tuple[str, ...]
    names_its_case: bool


@dataclass(frozen=True, slots=True)
class _File:
    """A scan or a mask, with its path from the site's folder, and the words of its name and of each of its folders."""

    name: str
    words: Words
    folders: tuple[Words, ...]

    def mentions(self, name: str) -> bool:
        return any(_without(words, words_of(name)) != words for words in (*self.folders, self.words))


class ScanPairing:
    """Finds each mask's scan: the one with the same name apart from words such as `seg`, or the one in its folder."""

    def __init__(
        self,
        classes: Sequence[str],
        channels: Sequence[str],
        *,
        mask_name: str = "",
        names_people: bool = True,
    ) -> None:
        """Only files with `mask_name` in their paths are masks. With `names_people`, a case's folder is its person."""
        self.mask_name = mask_name
        self.classes = classes
        self._channels = channels
        self.channel_names = [*channels, *(f"{channel}w" for channel in channels)]  # BIDS calls T2 `T2w`
        self.names_people = names_people

    def pairs(self, paths: Sequence[str], problems: Problems) -> tuple[list[Pair], set[str]]:
        """Return the clear pairs, and the files of the others, which are added to `problems`.

        Raises:
            OperatorError: There is no scan or no mask.
        """
        files = [*map(_parse, paths)]

        # Beside scans and masks in NIfTI, other formats are usually the originals of the same cases.
        scans, masks = self._scans_and_masks([file for file in files if NIFTI_SUFFIX.search(file.name)])
        if not masks or not scans:
            scans, masks = self._scans_and_masks(files)
        if not masks or not scans:
            raise OperatorError(NO_CASES).without_data()

        pairs = list[Pair]()
        unclear = set[str]()
        masks = self._without_masks_of_other_scans(masks, scans)
        for own_scans, own_masks in self._group(scans, masks):
            if own_scans and all(map(self._has_other_contrast, own_scans)):
                continue
            try:
                pairs.append(self._make_pair(own_scans, own_masks))
            except Unusable as error:
                problems.record_unusable({error.args: [own_masks[0].name]}, count=1)
                unclear.update(file.name for file in (*own_scans, *own_masks))
        return pairs, unclear.difference(*(pair.scans for pair in pairs))

    def _scans_and_masks(self, files: list[_File]) -> tuple[list[_File], list[_File]]:
        shared_depth = _count_shared_folders(files)  # a folder above all files says nothing about masks
        scans = [file for file in files if not self._is_mask(file, shared_depth)]
        masks = [file for file in files if self._is_mask(file, shared_depth) and self._is_wanted(file)]
        return scans, masks

    def _is_mask(self, file: _File, shared_depth: int) -> bool:
        words = [word for words in (*file.folders[shared_depth:], file.words) for word in words]
        has_mask_word = any(map(MASK_WORD.fullmatch, words)) or file.mentions(self.mask_name)
        return has_mask_word or file.words in map(words_of, self.classes)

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
            if not own_scans and has_number(identity):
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
        for name in (*self.channel_names, *self.classes, self.mask_name):
            words = _without(words, words_of(name))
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
        if self.mask_name:
            return mask.mentions(self.mask_name)
        wants_brain = any("brain" in words_of(name) for name in self.classes)
        return wants_brain or _without(mask.words, ("brain", "mask")) == mask.words

    def _make_pair(self, scans: tuple[_File, ...], masks: list[_File]) -> Pair:
        if not scans:
            raise Unusable(*NO_SCAN)
        channels = self._choose_channels(scans)
        names_its_case = bool(self._identity(channels[0].words))
        return Pair(tuple(scan.name for scan in channels), self._choose_masks(masks), names_its_case)

    def _choose_channels(self, scans: tuple[_File, ...]) -> list[_File]:
        if len(scans) == 1:  # it may hold all channels
            return [*scans]
        by_channel = [[scan for scan in scans if _is_channel(scan, channel)] for channel in self._channels]
        if any(len(named) != 1 for named in by_channel):
            raise Unusable(*UNCLEAR_CHANNELS)
        return [scan for (scan,) in by_channel]

    def _choose_masks(self, masks: list[_File]) -> tuple[str, ...]:
        """Return a mask for each class if they are named after them, or else the only mask."""
        by_class = [_named_after(name, masks) for name in self.classes]
        paths = tuple(named[0].name for named in by_class if len(named) == 1)
        if len(masks) > 1 and len({*paths}) == len(self.classes):
            return paths
        if len(masks) > 1:
            raise Unusable(*SEVERAL_MASKS)
        return (masks[0].name,)


def mentions(path: str, name: str) -> bool:
    """Return whether a file's name, or one of its folders, has these words."""
    return _parse(path).mentions(name)


def is_role_word(word: str) -> bool:
    """Return whether a word only says that a file is a scan or a mask, and not of what."""
    word = word.casefold()
    return bool(MASK_WORD.fullmatch(word) or SCAN_WORD.fullmatch(word)) and not MODALITY.fullmatch(word)


def _parse(path: str) -> _File:
    *folders, stem = VOLUME_SUFFIX.sub("", path).split("/")
    has_label_entity = "_label-" in stem
    words = words_of(BIDS_DETAIL.sub("", stem)) + (("label",) if has_label_entity else ())
    return _File(path, words, tuple(map(words_of, folders)))


def _count_shared_folders(files: list[_File]) -> int:
    by_depth = zip(*(file.folders for file in files), strict=False)
    return len([*takewhile(lambda folders: len({*folders}) == 1, by_depth)])


def _index(files: list[_File], key: Callable[[_File], Any]) -> dict[Any, list[_File]]:
    index = defaultdict[Any, list[_File]](list)
    for file in files:
        index[key(file)].append(file)
    return dict(index)


def _named_after(name: str, masks: list[_File]) -> list[_File]:
    return [mask for mask in masks if mask.words == words_of(name)] or [mask for mask in masks if mask.mentions(name)]


def _without_role(words: Words) -> Words:
    """Return a name's words without those for a mask or an image, but with a modality such as `ct`."""
    return tuple(word for word in words if not MASK_WORD.fullmatch(word) and word not in ("image", "img", "scan"))


def _is_channel(scan: _File, channel: str) -> bool:
    """Return whether a scan is named after a channel. BIDS calls T2 `T2w`."""
    return any(_without(scan.words, words_of(name)) != scan.words for name in (channel, f"{channel}w"))


def words_of(name: str) -> Words:
    """Return a name's words in lowercase."""
    separated = WORD_BREAK.sub(" ", name.casefold())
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
    return {word for word in words if has_number((word,)) and not CONTRAST.fullmatch(word)}


def has_number(words: Words) -> bool:
    return any(re.search(r"\d", word) for word in words)

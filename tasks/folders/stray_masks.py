"""Finds the masks that published data sets keep among the images of their classes."""

import os
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from PIL import Image

from ..imaging.pictures import FORMATS
from ..reading.examples import Case
from ..reading.file_names import IMAGE_SUFFIX
from ..reading.problems import LeftOut, Problems
from ..reading.site_labels import SiteLabels

MASK_WORD = r"(mask|seg|segmentation|gt|label|annotation|ground[-_ ]?truth)s?"
MASK_ENDING = re.compile(rf"[-_. ]{MASK_WORD}([-_]?\d+)?$", re.IGNORECASE)
MASK_FOLDER = re.compile(rf"(.*[-_. ])?{MASK_WORD}", re.IGNORECASE)
PHOTO_SUFFIXES = (".jpg", ".jpeg")
MASK_SUFFIXES = (".png", ".bmp", ".tif", ".tiff", ".gif", ".pgm", ".pbm")
SAMPLED_FILES = 3  # of a folder, which show whether its files with the names of photos are masks
MASK_VALUES = 8  # so many gray values cover a mask, apart from its edges
MASK_COVERAGE = 0.9  # of the pixels


def without_masks(cases: list[Case], labels: SiteLabels, problems: Problems) -> Iterator[Case]:
    """Yield the cases apart from masks, such as a_mask.png or a.png beside a.jpg, or masks/a.png beside images/."""
    stems = {_stem_of(case) for case in cases}
    images = {key for case in cases if not _is_in_mask_folder(case, labels) for key in _image_keys(case)}
    has_several_trees = len({case.name.split("/")[0] for case in cases}) > 1
    named_like_photos = _masks_named_like_photos(cases)

    for case in cases:
        image_stem, is_named_as_mask = MASK_ENDING.subn("", _stem_of(case))
        is_beside_image = is_named_as_mask and image_stem in stems
        folder, name = os.path.split(image_stem)
        is_apart_from_image = _is_in_mask_folder(case, labels) and (os.path.dirname(folder), name) in images
        is_in_tree_of_masks = is_named_as_mask and has_several_trees and _names_masks(case.name.split("/")[0], labels)
        with problems.catching(case.name):
            if is_beside_image or is_apart_from_image or is_in_tree_of_masks or case.name in named_like_photos:
                raise LeftOut("a file is named as the mask of an image, and is left out", "to use it, rename it")
            yield case


def _masks_named_like_photos(cases: list[Case]) -> set[str]:
    """Return the names of masks that differ from their photos only by the suffix. Other images may do so by chance."""
    photos = {_stem_of(case) for case in cases if case.name.lower().endswith(PHOTO_SUFFIXES)}
    namesakes_by_folder = defaultdict[str, list[Case]](list)
    for case in cases:
        if case.name.lower().endswith(MASK_SUFFIXES) and _stem_of(case) in photos:
            namesakes_by_folder[os.path.dirname(case.name)].append(case)

    masks = set[str]()
    for namesakes in namesakes_by_folder.values():
        if all(_looks_like_mask(case.files[0]) for case in namesakes[:SAMPLED_FILES]):
            masks.update(case.name for case in namesakes)
    return masks


def _looks_like_mask(file: Path) -> bool:
    try:
        with Image.open(file, formats=FORMATS) as image:
            counts = sorted(image.convert("L").histogram(), reverse=True)
            has_8_bits = image.mode in ("1", "L", "LA", "P", "RGB", "RGBA")  # more are clipped by the conversion
    except Exception:  # reading it as an image will say what is wrong
        return False
    return has_8_bits and sum(counts[:MASK_VALUES]) >= MASK_COVERAGE * sum(counts)


def _image_keys(case: Case) -> list[tuple[str, str]]:
    """Return an image's name with each folder that may have a folder of masks: its own, and the one above."""
    folder, name = os.path.split(_stem_of(case))
    return [(folder, name), (os.path.dirname(folder), name)]


def _is_in_mask_folder(case: Case, labels: SiteLabels) -> bool:
    return _names_masks(os.path.basename(os.path.dirname(case.name)), labels)


def _names_masks(folder: str, labels: SiteLabels) -> bool:
    """Return whether a folder is named for masks, and is no class such as `with_mask`."""
    return bool(MASK_FOLDER.fullmatch(folder)) and not labels.is_known(folder)


def _stem_of(case: Case) -> str:
    return IMAGE_SUFFIX.sub("", case.name)

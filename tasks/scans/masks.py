"""The masks of a case of `volumes`. Its cell `label` has one file with all classes, or a tuple with one for each."""

from pathlib import Path

import numpy as np

from ..reading.examples import Array, Case
from ..reading.problems import Problems
from .volume_files import Volume

BINARY_LABELS = {0: 0, 1: 1, 255: 1}  # of a mask that has one class
UNMAPPED = (
    "a mask has labels that label_map lacks, which count as background",
    'add any that belong to a class; to confirm the others, map them to "background"',
)
OVERLAP = "the masks of two classes overlap, and the later class counts", "check the order of classes"


def has_mask_for_each_class(case: Case) -> bool:
    return isinstance(case.cells["label"], tuple)


def mask_files(case: Case) -> tuple[Path, ...]:
    return case.cells["label"] if has_mask_for_each_class(case) else (case.cells["label"],)


def read_mask(
    volume: Volume, case: Case, class_by_label: dict[int, int], problems: Problems, *, is_mapped: bool
) -> Array:
    """Return the class of each voxel as (X, Y, Z) uint8. Raises Unusable as `Volume.mask` does.

    `is_mapped` says that the site has picked its labels with `label_map`, so that others are background.
    """
    if not has_mask_for_each_class(case):
        other_labels = set[int]()
        mask_XYZ = volume.mask(case.cells["label"], class_by_label, other_labels if is_mapped else None)
        if other_labels:
            problems.warnings[UNMAPPED].append(case.name)
        return mask_XYZ

    mask_XYZ = np.zeros(volume.values_CXYZ.shape[1:], np.uint8)
    has_overlap = False
    for number, file in enumerate(mask_files(case), 1):
        is_inside_XYZ = volume.mask(file, BINARY_LABELS).view(bool)
        has_overlap |= bool(mask_XYZ[is_inside_XYZ].any())
        mask_XYZ[is_inside_XYZ] = number
    if has_overlap:
        problems.warnings[OVERLAP].append(case.name)
    return mask_XYZ

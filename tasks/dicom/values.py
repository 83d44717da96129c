"""Give a converted scan the values that its DICOM files state.

dcm2niix loses some of them: tiny slopes, a slope for each frame, lookup tables, unused bits and mixed signs. So every
voxel is compared with pydicom's value.

X, Y, Z = voxels in the order of the NIfTI file, H, W = rows and columns of a slice
"""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import nibabel as nib
import numpy as np

from ..imaging.pictures import is_shown_inverted, padding_mask, real_world_values, rescaling
from ..imaging.scan_files import reading
from ..reading.examples import Array
from ..reading.problems import Unusable
from .geometry import OTHER_SERIES, voxels_of
from .headers import EXPORT_AGAIN, Plane, read_dataset

SAME_VALUE = 1e-6  # the tolerance, relative to a slice's largest value: NIfTI has its slope in float32
PHILIPS_SCALE_SLOPE = 0x2005_100E
PHILIPS_FRAME_GROUP = 0x2005_140F  # has that slope in an enhanced file


def correct_values(converted: Path, files: Sequence[Path], planes: Sequence[Plane]) -> bool:
    """Overwrite the voxels of a NIfTI file unless all of them have their pixel's real-world value.

    NIfTI can't mark padding, which would then decide the window. Padding outside the range of the other voxels
    therefore gets their lowest value.

    Args:
        converted: The NIfTI file, which must be on the grid of the planes.
        files: The DICOM files.
        planes: The place of each of their frames, in order.

    Returns:
        Whether padding was replaced.

    Raises:
        Unusable: The files don't state their values clearly, or a viewer inverts them, which NIfTI can't state.
    """
    image: Any = nib.load(converted)
    values_XYZ = np.zeros(image.shape, np.float32, order="F")  # as in NIfTI, so that a slice is contiguous
    is_padding_XYZ = np.zeros(image.shape, bool, order="F")
    with reading(EXPORT_AGAIN):
        for plane, (values_HW, is_padding_HW) in zip(planes, _read_frames(files), strict=True):
            voxels = voxels_of(plane, values_HW.shape, image.affine)
            values_XYZ[voxels] = values_HW
            is_padding_XYZ[voxels] = is_padding_HW
    if not np.isfinite(values_XYZ).all():
        raise Unusable("a slice has values that are not finite", EXPORT_AGAIN)

    has_padding = _replace_padding(values_XYZ, is_padding_XYZ)
    if not _are_equal(image.get_fdata(dtype=np.float32, caching="unchanged"), values_XYZ):
        corrected = nib.Nifti1Image(values_XYZ, None, image.header)
        corrected.set_data_dtype(np.float32)
        nib.save(corrected, converted)
    return has_padding


def _read_frames(files: Sequence[Path]) -> Iterator[tuple[Array, Array]]:
    """Yield the values of each frame, and which of its pixels are padding."""
    for file in files:
        dataset = read_dataset(file)
        for frame, stored_HW in enumerate(dataset.pixel_array.reshape(-1, dataset.Rows, dataset.Columns)):
            if is_shown_inverted(dataset, frame):
                raise Unusable("a scan is shown inverted", OTHER_SERIES)
            values_HW = real_world_values(dataset, stored_HW, frame) / _philips_divisor(dataset, frame)
            yield values_HW, padding_mask(dataset, stored_HW)


def _philips_divisor(dataset: Any, frame: int) -> float:
    """Return what turns the displayed values of Philips MRI into the precise ones, or 1 for other files."""
    if dataset.get("Modality") != "MR" or "PHILIPS" not in str(dataset.get("Manufacturer")).upper():
        return 1.0

    tags = dataset
    frame_groups = dataset.get("PerFrameFunctionalGroupsSequence")
    if frame_groups and PHILIPS_FRAME_GROUP in frame_groups[frame]:
        tags = frame_groups[frame][PHILIPS_FRAME_GROUP][0]

    scale_slope = tags[PHILIPS_SCALE_SLOPE].value if PHILIPS_SCALE_SLOPE in tags else None
    if isinstance(scale_slope, bytes):  # an anonymizer has removed what tells the tag's type
        (scale_slope,) = np.frombuffer(scale_slope, "<f4")
    if not scale_slope:
        return 1.0
    slope, _ = rescaling(dataset, frame)
    return (slope or 1.0) * float(scale_slope)


def _replace_padding(values_XYZ: Array, is_padding_XYZ: Array) -> bool:
    """Give the lowest value to padding outside the range of the other voxels, and return whether there was any."""
    if not is_padding_XYZ.any() or is_padding_XYZ.all():
        return False
    others = values_XYZ[~is_padding_XYZ]
    low, high = others.min(), others.max()

    # Within the range, a padding value may also be tissue, and does no harm.
    is_outside_XYZ = (values_XYZ < low) | (values_XYZ > high)
    values_XYZ[is_outside_XYZ] = low
    return bool(is_outside_XYZ.any())


def _are_equal(converted_XYZ: Array, expected_XYZ: Array) -> bool:
    errors_Z = np.abs(converted_XYZ - expected_XYZ).max((0, 1))
    largest_Z = np.abs(expected_XYZ).max((0, 1))
    return bool((errors_Z <= SAME_VALUE * largest_Z).all())

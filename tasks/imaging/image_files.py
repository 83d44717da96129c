"""Reads an image or a scan for the task `images`, and checks that its pictures still show something."""

from pathlib import Path

import numpy as np
from PIL import Image

from ..reading.examples import Array
from ..reading.problems import Unusable
from .pictures import Pictures, Window, decode_pictures
from .scan_files import reading

BLANK_LEVELS = 8  # a picture whose values span fewer of the 256 levels looks blank
FAINT_LEVELS = 16  # and one whose values span fewer, apart from outliers, has almost no contrast
NARROW_LEVELS = 64  # a picture that spans no more is faint if its file has many more values than it shows
OUTLIERS = 0.01  # the share of the pixels at each end that may be markers or defects
OTHER_WINDOW = "set window in the recipe's [model] to the values that matter, or remove the file"
MORE_CONTRAST = "look at the file; if it shows too little, export it with more contrast or remove it"


def read_image(file: Path, window: Window = None) -> Image.Image:
    """Read an image or a DICOM file as an upright 8-bit RGB image. The arguments are those of `read_pictures`."""
    return read_image_file(file, window).images[0].convert("RGB")


def read_image_file(file: Path, window: Window) -> Pictures:
    """Read an image or a DICOM file. Raises Unusable if it can't be read, has several frames, or becomes blank."""
    # `reading` turns a library's errors into `Unusable` with this remedy, because they may quote paths and tags.
    with reading("export it again as PNG, JPEG or DICOM, or remove it"):
        pictures = decode_pictures(file, window)
    refuse_blank(pictures)
    return pictures


def refuse_blank(pictures: Pictures) -> None:
    """Raise Unusable if a file's values vary, but its pictures are blank."""
    levels = np.flatnonzero(_histogram(pictures))
    if np.ptp(levels) < BLANK_LEVELS and len(levels) < _count_levels(pictures):
        raise Unusable("an image's values vary, but its picture is blank", contrast_remedy(pictures))


def contrast_remedy(pictures: Pictures) -> str:
    """Return what helps against too little contrast. `window` has no effect on palettes and ordinary 8-bit images."""
    color_model = "" if pictures.header is None else pictures.header.PhotometricInterpretation
    has_more_than_8_bits = pictures.original.itemsize > 1 and color_model != "PALETTE COLOR"
    return OTHER_WINDOW if has_more_than_8_bits or color_model.startswith("MONOCHROME") else MORE_CONTRAST


def is_faint(pictures: Pictures) -> bool:
    """Return whether nearly all pixels are about the same gray, or were squeezed into a small part of the range."""
    counts = _histogram(pictures)
    spread = _spread(counts)
    if spread < FAINT_LEVELS:
        return True
    if spread <= NARROW_LEVELS and _count_levels(pictures) > 2 * np.count_nonzero(counts):
        return True
    if pictures.original.dtype == np.uint8:  # it has lost no levels, and may be a drawing in black and white
        return False

    # Padding that the file doesn't declare becomes black or white, and leaves few levels for everything else.
    gray_counts = counts[1:-1]
    has_few_grays = gray_counts.sum() < 2 * OUTLIERS * counts.sum() or _spread(gray_counts) < FAINT_LEVELS
    return has_few_grays and _count_levels(pictures) > FAINT_LEVELS


def person_in(pictures: Pictures) -> str:
    """Return the patient of a DICOM file, or else its study. Other files name nobody."""
    if pictures.header is None:
        return ""
    with reading("correct its PatientID"):
        patient = str(pictures.header.get("PatientID") or "").strip()
    return patient or study_in(pictures)


def study_in(pictures: Pictures) -> str:
    """Return the study of a DICOM file. Other files name none."""
    if pictures.header is None:
        return ""
    with reading("correct its StudyInstanceUID"):
        return str(pictures.header.get("StudyInstanceUID") or "")


def _histogram(pictures: Pictures) -> Array:
    """Return the number of pixels at each of the 256 levels, in the channel whose values vary most."""
    by_channel = np.sum([image.histogram() for image in pictures.images], 0).reshape(-1, 256)
    return max(by_channel, key=np.count_nonzero)


def _spread(counts: Array) -> int:
    """Return how many levels a histogram spans, apart from outliers."""
    low, high = np.searchsorted(counts.cumsum() / counts.sum(), (OUTLIERS, 1 - OUTLIERS))
    return int(high - low)


def _count_levels(pictures: Pictures) -> int:
    """Return the number of different values that the file stores, in the channel that has most."""
    values = pictures.original
    has_channels = values.ndim == 3 and len(pictures.images) == 1
    channels = np.moveaxis(values, 2, 0) if has_channels else [values]
    return max(len(np.unique(channel)) for channel in channels)

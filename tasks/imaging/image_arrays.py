"""Images that are the rows of arrays in NumPy's .npz or .npy files, beside arrays of their labels."""

import math
import re
import tempfile
import zipfile
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.lib import format as npy
from PIL import Image

from murmur import report_progress
from murmur.protocol.errors import OperatorError

from ..reading.examples import Array, Case
from ..reading.problems import Problems
from ..reading.splits import split_in
from .pictures import Pictures

BLOCK_BYTES = 1 << 22  # that are unpacked at a time
CHANNELS = (1, 3)
ROLES = {"images": "images", "image": "images", "x": "images", "labels": "labels", "label": "labels", "y": "labels"}
NAMES = "arrays named images and labels, or x and y, perhaps with a split as in train_images"


def is_array_file(path: Path) -> bool:
    return path.suffix.lower() in (".npz", ".npy")


def has_one_array(path: Path) -> bool:
    return path.suffix.lower() == ".npy"


def array_cases(path: Path, label_file: Path | None, findings: Sequence[str], problems: Problems) -> list[Case]:
    """Return a case for each image, whose `pixels` stay on disk.

    Args:
        path: The file.
        label_file: The file of the labels, if `path` has only one array.
        findings: The names for the columns of the labels, if these are findings. Otherwise an image has one label.
        problems: Gets what was assumed.

    Raises:
        OperatorError: The file is damaged, or has no such arrays.
    """
    by_split = _read_pair(path, label_file) if has_one_array(path) else _read_archive(path, problems)

    cases = list[Case]()
    for split, arrays in by_split.items():
        images = _as_pictures(arrays["images"], path.name)
        labels = _as_cells(arrays["labels"], len(images), len(findings), (label_file or path).name)
        for index, values in enumerate(labels.tolist()):
            name = f"{split} image {index}".strip()
            cells = {"file": name, **dict(zip(findings or ["label"], values, strict=True))}
            cells |= {"split": split} if split else {}
            cases.append(Case(name=name, cells=cells, files=(path,), pixels=images[index], number=len(cases) + 1))

    if "" in by_split and len(by_split) > 1:
        note = f"{path.name}: the arrays that name no split are divided by test_share"
        problems.notes.append((note, "if they are test data, call them test_images and test_labels"))
    if len(findings) > 1:
        problems.assume("the columns of the labels are taken for the recipe's findings, in their order")
    return cases


def pictures_of(pixels: Array) -> Pictures:
    """Return the picture of a case's `pixels`, which are (H, W), (H, W, 1) or (H, W, 3)."""
    values = np.array(pixels[..., 0] if pixels.shape[2:] == (1,) else pixels)
    return Pictures([Image.fromarray(values)], values)


def _read_pair(image_file: Path, label_file: Path | None) -> dict[str, dict[str, Array]]:
    """Return the arrays of two .npy files, as those of no split."""
    if label_file is None:
        raise OperatorError(f"{image_file.name} has no labels: set the option label to their .npy file")
    return {"": {"images": _map_array(image_file), "labels": _map_array(label_file)}}


def _map_array(path: Path) -> Array:
    try:
        return np.asarray(npy.open_memmap(path, mode="r"))  # refuses Python objects, which would need pickle
    except (ValueError, EOFError) as error:
        raise OperatorError(f"{path.name} is not an array of numbers: {error}") from None


def _read_archive(path: Path, problems: Problems) -> dict[str, dict[str, Array]]:
    try:
        with zipfile.ZipFile(path) as archive:
            return _read_arrays(archive, path.name, problems)
    except (zipfile.BadZipFile, ValueError, EOFError) as error:
        raise OperatorError(f"{path.name} is not a file of arrays of numbers: {error}") from None


def _read_arrays(archive: zipfile.ZipFile, file_name: str, problems: Problems) -> dict[str, dict[str, Array]]:
    """Return the images and the labels of each split, which is "" if their names have none."""
    by_split = defaultdict[str, dict[str, Array]](dict)
    for member in archive.namelist():
        name = member.removesuffix(".npy")
        roles = [ROLES[word] for word in re.findall(r"[a-z]+", name.casefold()) if word in ROLES]
        if not roles:
            problems.notes.append((f"{file_name}: the array {name} is not used", f"the task uses {NAMES}"))
            continue
        arrays = by_split[split_in([name])]
        if roles[-1] in arrays:
            raise OperatorError(f"{file_name} has several arrays of {roles[-1]} for one split: keep one")
        arrays[roles[-1]] = _unpack(archive, member)

    if not by_split or any(len(arrays) < 2 for arrays in by_split.values()):
        raise OperatorError(f"{file_name} needs {NAMES}")
    return dict(by_split)


def _unpack(archive: zipfile.ZipFile, member: str) -> Array:
    """Return an array that is mapped from a temporary file without a name, because it may not fit into memory."""
    with archive.open(member) as packed, tempfile.TemporaryFile() as file:
        is_first_version = npy.read_magic(packed) == (1, 0)
        read_header = npy.read_array_header_1_0 if is_first_version else npy.read_array_header_2_0
        shape, is_fortran, dtype = read_header(packed)
        if dtype.hasobject or not shape or not math.prod(shape):
            raise ValueError(f"{member} is empty, or holds Python objects")

        while block := packed.read(BLOCK_BYTES):
            file.write(block)
            report_progress()
        file.flush()
        return np.asarray(np.memmap(file, dtype, "r", shape=shape, order="F" if is_fortran else "C"))


def _as_pictures(images: Array, file_name: str) -> Array:
    """Return images in 8 bits, with any colors on the last axis. Raises OperatorError if they are no 2D images."""
    if images.ndim == 4 and images.shape[3] not in CHANNELS and images.shape[1] in CHANNELS:
        images = np.moveaxis(images, 1, 3)

    is_2d = images.ndim == 3 or (images.ndim == 4 and images.shape[3] in CHANNELS)
    if not is_2d or not images.size or images.dtype.kind not in "uif":
        remedy = "save 2D images as uint8 with the shape (N, H, W) or (N, H, W, 3), and scans as NIfTI files"
        raise OperatorError(f"{file_name} has images of {images.dtype} with the shape {images.shape}: {remedy}")
    return images if images.dtype == np.uint8 else _in_8_bits(images, file_name)


def _in_8_bits(images: Array, file_name: str) -> Array:
    """Convert values from 0 to 1, or from 0 to 255. Others have no scale on which all sites would agree."""
    lowest = images.min()
    highest = images.max()
    if not 0 <= lowest <= highest <= 255:  # also for NaN
        remedy = "scale them to the range from 0 to 255, in the same way at all sites"
        raise OperatorError(f"{file_name} has images with values from {lowest:g} to {highest:g}: {remedy}")

    factor = 255.0 if highest <= 1 else 1.0
    with tempfile.TemporaryFile() as file:
        for image in images:
            file.write(np.rint(image * factor).astype(np.uint8).tobytes())
            report_progress()
        file.flush()
        return np.asarray(np.memmap(file, np.uint8, "r", shape=images.shape))


def _as_cells(labels: Array, image_count: int, finding_count: int, file_name: str) -> Array:
    """Return a row of labels for each image. A class that is one-hot encoded becomes its number."""
    if not finding_count and _is_one_hot(labels):
        labels = labels.argmax(1)

    shape = image_count, finding_count or 1
    if labels.shape[:1] != shape[:1]:
        raise OperatorError(f"{file_name} has labels with the shape {labels.shape} for {image_count:,} images")
    if labels.size != math.prod(shape):
        problem = f"{file_name} has labels with the shape {labels.shape}, not {shape}"
        raise OperatorError(f'{problem}: several columns need outcome = "findings", with a name in classes for each')
    return labels.reshape(shape)


def _is_one_hot(labels: Array) -> bool:
    has_several_columns = labels.ndim == 2 and labels.shape[1] > 1
    if not has_several_columns or not np.isin(labels, (0, 1)).all():
        return False
    return bool((labels.sum(1) == 1).all())

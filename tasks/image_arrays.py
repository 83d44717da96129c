"""Images that are the rows of arrays in one of NumPy's .npz files, beside arrays of their labels."""

from __future__ import annotations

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

from .examples import Array, Case
from .pictures import Pictures
from .problems import Problems
from .splits import split_in

BLOCK_BYTES = 1 << 22  # that are unpacked at a time
ROLES = {"images": "images", "image": "images", "x": "images", "labels": "labels", "label": "labels", "y": "labels"}
NAMES = "arrays named images and labels, or x and y, perhaps with a split as in train_images"


def is_array_file(path: Path) -> bool:
    return path.suffix.lower() == ".npz"


def array_cases(path: Path, findings: Sequence[str], problems: Problems) -> list[Case]:
    """Return a case for each image, whose `pixels` stay on disk.

    Args:
        path: The file.
        findings: The names for the columns of the labels, if these are findings. Otherwise an image has one label.
        problems: Gets what was assumed.

    Raises:
        OperatorError: The file is damaged, or has no such arrays.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            by_split = _read_arrays(archive, path.name, problems)
    except (zipfile.BadZipFile, ValueError, EOFError) as error:
        raise OperatorError(f"{path.name} is not a file of arrays of numbers: {error}") from None

    cases = list[Case]()
    for split, arrays in by_split.items():
        images = arrays["images"]
        labels = arrays["labels"]
        _check_shapes(images, labels, len(findings) or 1, path.name)
        for index, values in enumerate(labels.reshape(len(labels), -1).tolist()):
            name = f"{split} image {index}".strip()
            cells = {"file": name, **dict(zip(findings or ["label"], values, strict=True))}
            cells |= {"split": split} if split else {}
            cases.append(Case(name=name, cells=cells, files=(path,), pixels=images[index], number=len(cases) + 1))

    if len(findings) > 1:
        problems.assume("the columns of the labels are taken for the recipe's findings, in their order")
    return cases


def pictures_of(pixels: Array) -> Pictures:
    """Return the picture of a case's `pixels`, which are (H, W), (H, W, 1) or (H, W, 3)."""
    values = np.array(pixels[..., 0] if pixels.shape[2:] == (1,) else pixels)
    return Pictures([Image.fromarray(values)], values)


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


def _check_shapes(images: Array, labels: Array, label_count: int, file_name: str) -> None:
    if images.dtype != np.uint8 or images.ndim < 3 or images.shape[3:] not in ((), (1,), (3,)):
        remedy = "save 2D images as uint8 with the shape (N, H, W) or (N, H, W, 3), and scans as NIfTI files"
        raise OperatorError(f"{file_name} has images of {images.dtype} with the shape {images.shape}: {remedy}")
    if len(labels) != len(images) or labels.size != label_count * len(images):
        problem = f"{file_name} has labels with the shape {labels.shape}, not {(len(images), label_count)}"
        raise OperatorError(f'{problem}: several columns need outcome = "findings", with a name in classes for each')

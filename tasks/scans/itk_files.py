"""NRRD and MetaImage files, which SimpleITK reads, as NIfTI images in memory.

C = channels, X, Y, Z = voxels in the order of the file
"""

import re
import threading
from pathlib import Path
from typing import Any

import nibabel as nib
import numpy as np

from ..options import library
from ..reading.examples import Array
from ..reading.problems import Unusable

READERS = {".nrrd": "NrrdImageIO", ".nhdr": "NrrdImageIO", ".mha": "MetaImageIO", ".mhd": "MetaImageIO"}
HEADER_BYTES = 1 << 16  # a header's fields are in this many, even after a few thousand comments
LPS_TO_RAS = np.diag([-1.0, -1.0, 1.0, 1.0])  # from ITK's coordinates to NIfTI's
ORIENTATION = re.compile(r"^(space: *(left|right|[LR][AP]S)|(TransformMatrix|Orientation|Rotation) *=)", re.I | re.M)
UNITS = re.compile(r"^space units:(.*)", re.MULTILINE)
DATA_FILE = re.compile(r"^(?:ElementDataFile *=|data ?file:)(.*)", re.MULTILINE)

_reading = threading.Lock()  # ITK's readers of these formats keep their errors in global variables


def is_itk_file(file: Path) -> bool:
    return file.suffix.lower() in READERS


def data_files(file: Path) -> tuple[Path, ...]:
    """Return the file with the voxels, if this one is only their header."""
    if file.suffix.lower() not in (".mhd", ".nhdr") or not file.is_file():
        return ()
    try:
        return tuple(file.parent / name.strip() for name in DATA_FILE.findall(_header_of(file)))
    except OSError:  # reading the scan will report it
        return ()


def load_as_nifti(file: Path) -> Any:
    """Return a file's voxels at their places in the body. Several values in a voxel become the fourth axis.

    Raises:
        Unusable: The file is not 3D, or its geometry is unclear. ITK would assume an orientation and millimeters.
    """
    header = _header_of(file)
    itk = library("SimpleITK")
    with _reading:
        itk.ProcessObject.SetGlobalWarningDisplay(False)  # warnings quote paths
        image = itk.ReadImage(str(file), imageIO=READERS[file.suffix.lower()])

    if image.GetDimension() not in (3, 4):
        raise Unusable("a volume is not 3D", "correct it or remove it")
    if not ORIENTATION.search(header):
        raise Unusable("a header has no orientation", "check it in a viewer such as 3D Slicer, and save it from there")
    if {*re.findall(r'"([^"]+)"', "".join(UNITS.findall(header)))} - {"mm"}:
        raise Unusable("a header has other units than mm", "save it with its spacing in millimeters")

    values = itk.GetArrayFromImage(image)  # its axes are reversed, apart from the values of a voxel
    has_vectors = image.GetNumberOfComponentsPerPixel() > 1
    values_XYZC = np.moveaxis(values.T, 0, -1) if has_vectors else values.T

    nifti: Any = nib.Nifti1Image(values_XYZC, _affine_of(image), dtype=values.dtype)
    nifti.header.set_xyzt_units("mm")
    return nifti


def _affine_of(image: Any) -> Array:
    dimension = image.GetDimension()
    directions = np.reshape(image.GetDirection(), (dimension, dimension))
    affine = np.eye(4)
    affine[:3, :3] = directions[:3, :3] * image.GetSpacing()[:3]
    affine[:3, 3] = image.GetOrigin()[:3]
    return LPS_TO_RAS @ affine


def _header_of(file: Path) -> str:
    with file.open("rb") as stream:
        return stream.read(HEADER_BYTES).decode(errors="replace")

"""Write a series as files for the task `images`: a NIfTI file for a scan, or a DICOM file for each 2D image."""

import gzip
import hashlib
import io
import subprocess
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import dcm2niix
import nibabel as nib
import numpy as np
from pydicom import uid

from ..imaging.pictures import render_dicom
from ..imaging.scan_files import reading
from ..reading.problems import Unusable
from ..scans.volume_files import Volume
from .geometry import BY_HAND, is_on_grid, require_regular_grid, with_even_slices
from .headers import EXPORT_AGAIN, Header, read_dataset
from .series import Series
from .values import correct_values

SAME_MM = 1e-4  # a header has its affine in float32
TIMEOUT_S = 1800  # for one series; a large one takes about a minute
DCM2NIIX_OPTIONS = (
    *("-g", "i"),  # ignore the user's ~/.dcm2nii.ini
    *("-b", "n"),  # no JSON file with tags
    *("-c", ""),  # no ImageComments in the header, because they may name the patient
    *("-m", "y"),  # don't split a CT whose exposure varies
    *("-p", "y"),  # Philips' precise MRI values; with "n", every slice would get the first one's RescaleSlope
    *("-x", "i"),  # keep the order of the axes
    *("-z", "i", "-1"),  # compress quickly, and without another program
)
# dcm2niix gets only these. pydicom decodes the others, so that scans and 2D images have the same decoders.
PLAIN_SYNTAXES = (uid.ImplicitVRLittleEndian, uid.ExplicitVRLittleEndian, uid.ExplicitVRBigEndian)


class WrittenSeries(NamedTuple):
    """The files of a series, and whether its padding got another value."""

    files: list[Path]
    has_new_padding: bool = False


def write_series(series: Series, folder: Path) -> WrittenSeries:
    """Write a series into a folder. The names of its files are hashes, which stay the same in later imports.

    Raises:
        Unusable: The series is damaged, or can't be converted faithfully. Nothing is written then.
    """
    if any(header.is_cut_short for header in series.headers):
        raise Unusable("a file ends before its image", EXPORT_AGAIN)
    if any(header.identifiers != series.identifiers for header in series.headers):
        remedy = "export it again, with a separate UID for each series"
        raise Unusable("the files of a series differ in their patient, study or accession number", remedy)
    if not series.is_2d:
        return _convert_scan(series, folder)

    contents = [_checked_image(header) for header in series.headers]
    files = [folder / f"{_hashed_name(content)}.dcm" for content in contents]
    for file, content in zip(files, contents, strict=True):
        file.write_bytes(content)
    return WrittenSeries(files)


def _checked_image(header: Header) -> bytes:
    """Return the content of a 2D file if `images` can show it. An old file gets the signature that it lacks."""
    with _decoding():
        dataset = read_dataset(header.path)
        stored = dataset.pixel_array
    with reading(EXPORT_AGAIN):
        render_dicom(dataset, stored, window=None)
        return header.path.read_bytes() if header.has_signature else _decoded_file(header)


def _decoded_file(header: Header) -> bytes:
    """Return the content of a standard, uncompressed DICOM file with the same image."""
    with _decoding():
        dataset = read_dataset(header.path)
        if dataset.file_meta.TransferSyntaxUID.is_compressed:
            dataset.decompress(generate_instance_uid=False)
        else:
            _ = dataset.pixel_array  # fails if the file is cut short
        dataset.file_meta.TransferSyntaxUID = uid.ExplicitVRLittleEndian

        content = io.BytesIO()
        dataset.save_as(content, enforce_file_format=True)
        return content.getvalue()


@contextmanager
def _decoding() -> Generator[None]:
    try:
        with reading(EXPORT_AGAIN):
            yield
    except Unusable:
        cause = "an image is damaged, or has a compression without a decoder"
        raise Unusable(cause, f"{EXPORT_AGAIN}, without compression") from None


def _convert_scan(series: Series, folder: Path) -> WrittenSeries:
    require_regular_grid(series)

    # The scratch folder is next to the result, so that no patient data reaches another disk.
    with tempfile.TemporaryDirectory(dir=folder) as scratch_name:
        scratch = Path(scratch_name)
        slices = _gather_slices(series, scratch / "slices")
        converted = _run_dcm2niix(scratch)
        _spread_slices_evenly(converted, series)

        volume = Volume.read([converted])
        if not is_on_grid(series, volume.affine, volume.header.get_data_shape()):
            raise Unusable("the result of dcm2niix lacks slices or misplaces them", f"export it again, or {BY_HAND}")

        has_new_padding = correct_values(converted, slices, series.planes)

        name = _hashed_name(series.identifiers["SeriesInstanceUID"].encode())
        file = converted.rename(folder / f"{name}.nii.gz")
        return WrittenSeries([file], has_new_padding)


def _gather_slices(series: Series, folder: Path) -> list[Path]:
    """Copy exactly the files of the series into a new folder, and return the copies. Some disks have no links."""
    folder.mkdir()
    copies = [folder / f"{number:06}.dcm" for number in range(len(series.headers))]
    for copy, header in zip(copies, series.headers, strict=True):
        if header.has_signature and header.transfer_syntax in PLAIN_SYNTAXES:
            content = header.path.read_bytes()
        else:
            content = _decoded_file(header)
        copy.write_bytes(content)
    return copies


def _run_dcm2niix(scratch: Path) -> Path:
    """Convert the subfolder `slices`, and return the one NIfTI file."""
    command = [dcm2niix.bin, *DCM2NIIX_OPTIONS, "-f", "scan", "-o", ".", "slices"]
    try:
        result = subprocess.run(command, cwd=scratch, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT_S)
    except subprocess.TimeoutExpired:
        raise Unusable(f"dcm2niix did not finish within {TIMEOUT_S} s", BY_HAND) from None
    if result.returncode:
        remedy = "check the free disk space, and export the series again"
        raise Unusable(f"dcm2niix failed with exit code {result.returncode}", remedy)

    # For rounded positions, dcm2niix may add interpolated copies.
    files = [file for file in scratch.glob("*.nii.gz") if "_Eq" not in file.name and "_Tilt" not in file.name]
    if len(files) != 1:
        raise Unusable("dcm2niix did not make one volume of the series", BY_HAND)
    return files[0]


def _spread_slices_evenly(converted: Path, series: Series) -> None:
    """Correct the distance of the slices in a NIfTI file's header, if it is not their mean distance."""
    image: Any = nib.load(converted)
    affine = with_even_slices(series, image.affine)
    if np.allclose(affine, image.affine, rtol=0, atol=SAME_MM):
        return

    # nibabel would scale the voxels anew, so only the header's bytes are replaced.
    content = gzip.decompress(converted.read_bytes())
    header: Any = nib.Nifti1Header(content[: nib.Nifti1Header.sizeof_hdr])
    header.set_qform(affine)
    header.set_sform(affine)
    converted.write_bytes(gzip.compress(header.binaryblock + content[len(header.binaryblock) :], compresslevel=1))


def _hashed_name(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:20]

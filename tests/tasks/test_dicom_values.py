"""An imported scan has the values that its DICOM files state, or the report says why it is missing."""

from pathlib import Path
from typing import Any

import nibabel as nib
import numpy as np
import pydicom
import pytest
from pydicom import uid

from murmur.tasks.dicom import conversion
from murmur.tasks.dicom.importing import ImportResult, import_export
from murmur.tasks.imaging.pictures import read_pictures

from .dicom_files import enhanced, image, lookup_table, radiograph, save, scan

STORED = np.tile(np.arange(40, dtype=np.uint16), (32, 1))
NO_RESCALING = {"RescaleSlope": None, "RescaleIntercept": None}
PHILIPS = {"Modality": "MR", "SOPClassUID": uid.MRImageStorage, "Manufacturer": "Philips Medical Systems"}


def run(folder: Path, datasets: list[Any]) -> ImportResult:
    save(folder / "export", datasets)
    (folder / "labels.csv").write_text("PatientID,label\nP1,a")
    return import_export(folder / "export", folder / "labels.csv", folder / "out")


def imported_slices(folder: Path, datasets: list[Any]) -> np.ndarray:
    """Return the voxels as (slices, rows, columns) in DICOM's order."""
    (case,) = run(folder, datasets).cases
    nifti: Any = nib.as_closest_canonical(nib.load(folder / "out" / case.file))
    return nifti.get_fdata()[::-1, ::-1].T


def slice_with(number: int, stored: np.ndarray = STORED, bits: int = 16, **tags: Any) -> Any:
    dataset = image(number, **tags)
    dataset.set_pixel_data(stored, "MONOCHROME2", bits, generate_instance_uid=False)
    return dataset


def test_tiny_slopes_stay_with_their_slices(tmp_path: Path):
    slopes = [1e-8, 3e-8, 2e-8]
    slices = [slice_with(n, Modality="PT", RescaleSlope=slope, RescaleIntercept=0) for n, slope in enumerate(slopes)]
    np.testing.assert_allclose(imported_slices(tmp_path, slices), [STORED * slope for slope in slopes], rtol=1e-6)


@pytest.mark.parametrize("maker", ["SIEMENS", "GE MEDICAL SYSTEMS"])
def test_each_frame_has_its_own_slope_also_in_reverse_order(tmp_path: Path, maker: str):
    file = enhanced([slice_with(n, RescaleSlope=n, RescaleIntercept=-n) for n in (3, 2, 1)])
    file.Manufacturer = maker
    assert np.array_equal(imported_slices(tmp_path, [file]), [n * (STORED - 1.0) for n in (1, 2, 3)])


def test_unused_bits_are_not_values(tmp_path: Path):
    slices = [slice_with(n, bits=14, **NO_RESCALING) for n in range(2)]
    slices[0].PixelData = (STORED | 0x8000).tobytes()
    assert np.array_equal(imported_slices(tmp_path, slices), [STORED, STORED])


def test_a_lookup_table_is_applied(tmp_path: Path):
    squares = lookup_table(np.arange(40) ** 2)
    slices = [slice_with(n, ModalityLUTSequence=squares, **NO_RESCALING) for n in range(2)]
    assert np.array_equal(imported_slices(tmp_path, slices), [STORED**2, STORED**2])


def test_signed_and_unsigned_slices_keep_their_values(tmp_path: Path):
    stored = [STORED + 40_000, -STORED.astype(np.int16)]
    slices = [slice_with(n, pixels, **NO_RESCALING) for n, pixels in enumerate(stored)]
    assert np.array_equal(imported_slices(tmp_path, slices), stored)


@pytest.mark.parametrize(("slopes", "is_checked"), [((2, 2), False), ((2, 2), True), ((2, 5), True)])
def test_philips_mri_has_the_precise_values_that_dcm2niix_gives_for_one_slope(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slopes: tuple[int, int], is_checked: bool
):
    if not is_checked:
        monkeypatch.setattr(conversion, "correct_values", lambda *_: False)
    slices = [slice_with(n, RescaleSlope=slope, RescaleIntercept=10, **PHILIPS) for n, slope in enumerate(slopes)]
    for dataset in slices:
        dataset.private_block(0x2005, "Philips MR Imaging DD 001", create=True).add_new(0x0E, "FL", 0.25)
    expected = [(STORED * slope + 10) / (slope * 0.25) for slope in slopes]
    np.testing.assert_allclose(imported_slices(tmp_path, slices), expected, rtol=1e-6)


def test_a_frame_of_philips_mri_has_its_own_scale(tmp_path: Path):
    file = enhanced([slice_with(n, RescaleIntercept=0) for n in (1, 2)])
    file.update(PHILIPS | {"SOPClassUID": uid.EnhancedMRImageStorage})
    for groups, scale in zip(file.PerFrameFunctionalGroupsSequence, (0.5, 0.25), strict=True):
        tags = pydicom.Dataset()
        tags.private_block(0x2005, "Philips MR Imaging DD 001", create=True).add_new(0x0E, "FL", scale)
        groups.add_new(0x2005_140F, "SQ", [tags])
    assert np.array_equal(imported_slices(tmp_path, [file]), [2 * STORED, 4 * STORED])


@pytest.mark.parametrize(("padding", "expected"), [(-32768, 0), (32767, 0), (20, 20)])
def test_padding_outside_the_other_values_becomes_the_lowest_one_with_a_note(
    tmp_path: Path, padding: int, expected: int
):
    stored = STORED.astype(np.int16)
    stored[0] = padding
    slices = [slice_with(n, stored, **NO_RESCALING) for n in range(2)]
    for dataset in slices:
        dataset.add_new("PixelPaddingValue", "SS", padding)

    values = imported_slices(tmp_path, slices)
    assert (values[:, 0] == expected).all() and (values[:, 1:] == STORED[1:]).all()
    assert ("scans with padding: 1" in (tmp_path / "out" / "report.csv").read_text()) == (expected != padding)


@pytest.mark.parametrize(
    ("tags", "cause"),
    [
        ({"RescaleSlope": 0}, "RescaleSlope is 0"),
        ({"BitsStored": 12, "HighBit": 15}, "HighBit doesn't fit"),
    ],
)
def test_a_scan_with_unclear_values_is_listed_until_its_tags_are_corrected(
    tmp_path: Path, tags: dict[str, int], cause: str
):
    result = run(tmp_path / "wrong", scan(**tags))
    assert not result.cases and cause in result.report.entries[0].cause
    assert run(tmp_path / "right", scan()).cases


RISING = lookup_table(np.arange(40) * 100, bits=12)
FALLING = lookup_table(np.arange(40)[::-1] * 100, bits=12)


@pytest.mark.parametrize(
    ("tags", "is_refused"),
    [
        ({}, False),
        ({"RescaleSlope": -1}, False),
        ({"ModalityLUTSequence": FALLING}, False),
        ({"VOILUTSequence": RISING}, False),
        ({"VOILUTSequence": FALLING}, True),
        ({"PresentationLUTShape": "INVERSE"}, True),
        ({"PresentationLUTShape": "INVERSE", "VOILUTSequence": FALLING}, False),
    ],
)
def test_a_scan_looks_like_its_slices_in_2d_or_is_refused(tmp_path: Path, tags: dict[str, Any], is_refused: bool):
    result = run(tmp_path, [slice_with(n, **NO_RESCALING | tags) for n in range(2)])
    if is_refused:
        assert not result.cases and "inverted" in result.report.entries[0].cause
        return
    in_3d = read_pictures(tmp_path / "out" / result.cases[0].file).images[0]
    in_2d = read_pictures(tmp_path / "export" / "I0").images[0]
    assert np.corrcoef(np.ravel(in_3d), np.ravel(in_2d))[0, 1] > 0.999


@pytest.mark.parametrize("sequence", ["ModalityLUTSequence", "VOILUTSequence"])
def test_a_2d_image_that_cannot_be_shown_is_listed_until_it_is_exported_again(tmp_path: Path, sequence: str):
    table = lookup_table(np.arange(40))
    table[0].LUTDescriptor = [80, 0, 16]
    result = run(tmp_path / "wrong", [radiograph(**{sequence: table})])
    assert not result.cases and "shorter than it declares" in result.report.entries[0].cause
    assert run(tmp_path / "right", [radiograph(**{sequence: RISING})]).cases

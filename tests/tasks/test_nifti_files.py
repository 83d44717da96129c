"""NIfTI files that would give wrong pictures or a wrong geometry are refused, and their remedies work."""

import subprocess
from pathlib import Path
from typing import Any

import dcm2niix
import nibabel as nib
import numpy as np
import pytest

from murmur.tasks.images import Images
from murmur.tasks.imaging.pictures import UnusableFile, read_pictures
from murmur.tasks.reading.problems import Unusable
from murmur.tasks.scans.volume_files import Volume

from . import dicom_files
from .scans import save

VALUES = np.random.default_rng(0).uniform(0, 1000, (20, 20, 20)).astype("f4")


def first_line(file: Path, **options: Any) -> Any:
    return next(Images(folder=str(file.parents[1]), classes=["a", "b"], size=20, **options).findings(False))


@pytest.mark.parametrize("qform_code", [0, 1])
def test_two_spacings_are_refused_until_they_agree(tmp_path: Path, qform_code: int):
    image = nib.Nifti1Image(VALUES, None)
    image.set_qform(np.diag([1.5, 1.5, 10, 1]), qform_code)
    image.set_sform(np.eye(4), 2)
    nib.save(image, tmp_path / "a.nii")
    with pytest.raises(Unusable, match="two spacings"):
        Volume.read([tmp_path / "a.nii"])

    image.set_sform(np.diag([1.5, 1.5, 10, 1]), 2)
    nib.save(image, tmp_path / "a.nii")
    assert Volume.read([tmp_path / "a.nii"]).spacing.tolist() == [1.5, 1.5, 10]


@pytest.mark.parametrize("dtype", ["c8", "c16", [("R", "u1"), ("G", "u1"), ("B", "u1")]], ids=["c8", "c16", "RGB"])
def test_voxels_that_are_not_real_are_refused_also_by_an_export(tmp_path: Path, dtype: Any):
    file = save(np.ones(VALUES.shape, dtype), tmp_path / "a" / "a.nii", stored="LPS")
    assert first_line(file).said == "a scan has complex numbers or colors: a/a.nii"
    with pytest.raises(UnusableFile, match="magnitude"):
        read_pictures(file)
    assert first_line(save(np.abs(VALUES * 1j), file)).level == "green"


@pytest.mark.parametrize("depth", [1, 3])
@pytest.mark.parametrize(("axis", "plane"), [(0, "sagittal"), (1, "coronal")])
def test_a_flat_scan_is_read_only_in_its_own_plane(tmp_path: Path, axis: int, plane: str, depth: int):
    file = save(VALUES.take(range(depth), axis), tmp_path / "a" / "a.nii", np.eye(4))
    assert first_line(file).said == "a scan's axial slices are less than 8 voxels wide: a/a.nii"
    with pytest.raises(UnusableFile, match=f'set plane = "{plane}"'):
        read_pictures(file)
    assert first_line(file, plane=plane).level == "green"
    assert [image.size for image in read_pictures(file, plane=plane).images] == [(20, 20)] * depth


@pytest.mark.parametrize("padding", [-32768, 32767])
def test_padding_that_takes_the_contrast_is_reported_until_the_recipe_has_a_window(tmp_path: Path, padding: int):
    values = VALUES.copy()
    values[:5, :5] = padding
    file = save(values, tmp_path / "a" / "a.nii")
    assert first_line(file).said == "an image has almost no contrast: a/a.nii"
    assert first_line(file, window=(0, 1000)).level == "green"


def test_gantry_tilt_is_reported_until_the_corrected_file_is_used(tmp_path: Path):
    tilt = {"ImageOrientationPatient": [1, 0, 0, 0, 0.96, -0.28], "GantryDetectorTilt": 16.26}
    dicom_files.save(tmp_path / "slices", dicom_files.scan(**tilt))
    (folder := tmp_path / "site" / "a").mkdir(parents=True)
    command = [dcm2niix.bin, "-g", "i", "-b", "n", "-f", "scan", "-o", folder, tmp_path / "slices"]
    subprocess.run(command, capture_output=True, check=True)
    (corrected,) = folder.glob("*_Tilt*")
    assert first_line(corrected).said.endswith("the model sees it distorted: a/scan.nii")

    (folder / "scan.nii").unlink()
    assert first_line(corrected).level == "green"


def test_a_rotated_scan_is_not_sheared(tmp_path: Path):
    rotation = nib.affines.from_matvec(nib.eulerangles.euler2mat(0.3, 0.2, 0.1))
    assert not Volume.read([save(VALUES, tmp_path / "a.nii", rotation @ np.diag([1, 2, 5, 1]))]).is_sheared

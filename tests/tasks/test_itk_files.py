"""NRRD and MetaImage files give the same voxels, at the same places, as the NIfTI file of the same scan."""

from pathlib import Path

import numpy as np
import pytest
import SimpleITK as itk
import torch

from murmur.tasks.reading.problems import Unusable
from murmur.tasks.scans.volume_files import Volume
from murmur.tasks.volumes import Volumes

from .scans import AFFINE, PLAN, save, scan, volumes

TILT = np.array([[0.96, -0.28, 0, 0], [0.28, 0.96, 0, 0], [0, 0, 1, 0], [0, 0, 0, 1]])
RAS_HEADER = "space: right-anterior-superior\nspace directions: (1,0,0) (0,1,0) (0,0,2)\nspace origin: (-4,7,30)\n"


def convert(file: Path, suffix: str) -> Path:
    converted = file.with_name(file.name.replace(".nii.gz", suffix))
    itk.WriteImage(itk.ReadImage(file), converted)
    return converted


def write_nrrd(file: Path, geometry: str) -> Path:
    header = f"NRRD0004\ntype: float\ndimension: 3\nsizes: 8 16 8\nendian: little\nencoding: raw\n{geometry}\n"
    file.write_bytes(header.encode() + scan()[0].tobytes("F"))
    return file


@pytest.mark.parametrize("suffix", [".nrrd", ".nhdr", ".mha", ".mhd"])
@pytest.mark.parametrize("stored", ["RAS", "LPS", "SLA"])
def test_a_scan_equals_its_nifti_file(tmp_path: Path, suffix: str, stored: str):
    image, mask = scan()
    nifti = save(image, tmp_path / "a.nii.gz", TILT @ AFFINE, stored)
    volume = Volume.read([convert(nifti, suffix)])
    assert np.array_equal(volume.values_CXYZ[0], image)
    assert np.allclose(volume.affine, Volume.read([nifti]).affine, atol=1e-4)

    mask_file = save(mask, tmp_path / "b.nii.gz", TILT @ AFFINE)
    for file in (mask_file, convert(mask_file, suffix)):
        assert np.array_equal(volume.mask(file, {0: 0, 1: 1, 2: 2}), mask)

    volume.write_mask(torch.from_numpy(np.eye(3, dtype="f4")[mask]).permute(3, 0, 1, 2), tmp_path / "c.nii.gz")
    assert np.array_equal(Volume.read([nifti]).mask(tmp_path / "c.nii.gz", {0: 0, 1: 1, 2: 2}), mask)


def test_an_nrrd_file_may_have_its_own_coordinates(tmp_path: Path):
    volume = Volume.read([write_nrrd(tmp_path / "a.nrrd", RAS_HEADER)])
    assert np.array_equal(volume.values_CXYZ[0], scan()[0]) and np.allclose(volume.affine, AFFINE)


@pytest.mark.parametrize("join", [itk.Compose, itk.JoinSeries])
def test_vectors_and_a_fourth_axis_are_channels(tmp_path: Path, join):
    channels = [scan(seed)[0] for seed in range(2)]
    images = [itk.ReadImage(save(values, tmp_path / "a.nii.gz")) for values in channels]
    itk.WriteImage(join(images), tmp_path / "a.mha")
    assert np.array_equal(Volume.read([tmp_path / "a.mha"]).values_CXYZ, channels)


@pytest.mark.parametrize(
    ("geometry", "problem"),
    [("spacings: 1 1 2\n", "no orientation"), (RAS_HEADER + 'space units: "um" "um" "um"\n', "other units")],
)
def test_an_unclear_geometry_is_refused(tmp_path: Path, geometry: str, problem: str):
    with pytest.raises(Unusable, match=problem):
        Volume.read([write_nrrd(tmp_path / "a.nrrd", geometry)])


@pytest.mark.parametrize("suffix", [".nrrd", ".mha"])
@pytest.mark.parametrize("is_compressed", [False, True])
def test_a_truncated_file_is_refused(tmp_path: Path, suffix: str, is_compressed: bool):
    file = tmp_path / f"a{suffix}"
    itk.WriteImage(itk.ReadImage(save(scan()[0], tmp_path / "a.nii.gz")), file, is_compressed)
    file.write_bytes(file.read_bytes()[:-500])
    with pytest.raises(Unusable, match="can't be read"):
        Volume.read([file])


@pytest.mark.parametrize("suffix", [".nrrd", ".mhd"])
def test_a_folder_of_nnunet_gives_the_same_examples(tmp_path: Path, suffix: str):
    folder = str(volumes(tmp_path, cases=2, tested=0))
    expected = Volumes(folder=folder, test_share=0, **PLAN).examples_of("train")
    for file in [*tmp_path.rglob("*.nii.gz")]:
        convert(file, suffix)
        file.unlink()

    task = Volumes(folder=folder, test_share=0, **PLAN)
    for example, original in zip(task.examples_of("train"), expected, strict=True):
        assert all(map(np.array_equal, example.arrays, original.arrays, strict=True))
    has_raw_file = tmp_path / "labelsTr" / "miller0.raw" in task.input_files(task.examples_of("train")[0].case)
    assert has_raw_file == (suffix == ".mhd")


def test_files_are_paired_by_name_and_nifti_copies_come_first(tmp_path: Path):
    files = [save(values, tmp_path / name) for values, name in zip(scan(), ("p1.nii.gz", "p1_seg.nii.gz"), strict=True)]
    for file in files:
        convert(file, ".mha")
    (example,) = Volumes(folder=str(tmp_path), **PLAN).site.examples
    assert example.case.name == "p1.nii.gz"

    for file in files:
        file.unlink()
    (example,) = Volumes(folder=str(tmp_path), **PLAN).site.examples
    assert (example.case.name, example.case.cells["label"].name) == ("p1.mha", "p1_seg.mha")

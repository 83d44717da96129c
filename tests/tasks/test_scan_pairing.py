"""Scans and masks in the folders in which they are published, without a table."""

import tomllib
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from murmur.protocol.errors import OperatorError
from murmur.tasks.reading.problems import Problems
from murmur.tasks.volumes import Volumes

from .scans import PLAN, save, scan, volumes

# The channels, and the files of the case N: its scans, its mask, and others. Then the person of the case 1.
LAYOUTS = [
    ("T2", "sub-0N/anat/sub-0N_T2w derivatives/labels/sub-0N/anat/sub-0N_T2w_seg-manual "
           "sub-0N/anat/sub-0N_T1w derivatives/labels/sub-0N/anat/sub-0N_T1w_seg-manual", "sub-01"),
    ("T1w", "sub-N/anat/sub-N_T1w sub-N/anat/sub-N_label-L_desc-T1lesion_mask", "sub-1"),
    ("dwi", "raw/sub-N/dwi/sub-N_dwi derivatives/sub-N/sub-N_msk raw/sub-N/dwi/sub-N_adc", "sub-1"),
    ("flair t1", "HGG/B_00N/B_00N_flair HGG/B_00N/B_00N_t1 HGG/B_00N/B_00N_seg HGG/B_00N/B_00N_t1ce", "B_001"),
    ("CT", "case_0N/imaging case_0N/segmentation", "case_01"),
    ("MRI", "patient0N/patient0N_frame01 patient0N/patient0N_frame01_gt patient0N/patient0N_4d", "patient01"),
    ("FLAIR", "pN/FLAIR pN/consensus_gt pN/T1W pN/brain_mask", "p1"),
    ("CT", "volume_pt1/volume-N segmentations/segmentation-N", None),
    ("CT", "img/img000N label/label000N", None),
    ("CT", "ct_scans/study_org_00N infection_mask/study_00N", None),
]  # fmt: skip


def pair(folder: Path, names: list[str], channels: list[str], **options: Any) -> tuple[list[Any], Problems]:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / f"{name}.nii.gz").touch()
    problems = Problems()
    task = Volumes(**{"folder": str(folder), "classes": ["lesion"], "channels": channels} | options)
    return task.folder_cases(str(folder), problems), problems


def proposed(problems: Problems) -> dict[str, Any]:
    (options,) = (line.partition("options: ")[2] for line in problems.remarks if "options: " in line)
    return tomllib.loads(f"options = {{{options}}}")["options"]


@pytest.mark.parametrize(("channels", "files", "person"), LAYOUTS)
def test_each_mask_finds_its_scans(tmp_path: Path, channels: str, files: str, person: str | None):
    by_case = [files.replace("N", number).split() for number in "12"]
    cases, problems = pair(tmp_path, [*by_case[0], *by_case[1]], channels.split())

    used_count = len(channels.split()) + 1
    expected = [[tmp_path / f"{name}.nii.gz" for name in names[:used_count]] for names in by_case]
    assert [[*case.files, case.cells["label"]] for case in cases] == expected
    assert cases[0].cells.get("person") == person and not problems.errors and len(problems.assumptions) == 1

    stored, problems = pair(tmp_path, [], channels.split(), **proposed(problems))
    assert stored == cases and not problems.errors and not problems.notes and not problems.assumptions


@pytest.mark.parametrize(
    ("usual", "lacking"),
    [("PET mask_lesion mask_liver", "PET mask_liver"), ("PET CT mask", "CT mask")],
)
def test_no_file_stands_in_for_one_that_most_cases_lack(tmp_path: Path, usual: str, lacking: str):
    names = [f"p{number}/{name}" for number in range(5) for name in (usual if number < 2 else lacking).split()]
    _, problems = pair(tmp_path, names, ["PET"])
    assert [len(names) for names in problems.errors.values()] == [3]

    cases, problems = pair(tmp_path, [], ["PET"], **proposed(problems))
    assert [case.name for case in cases] == ["p0/PET.nii.gz", "p1/PET.nii.gz"]
    assert not problems.errors and problems.left_out == 3


def test_two_layouts_with_the_same_words_are_both_read(tmp_path: Path):
    stems = ["sub-1/sub-1_T2w", "sub-2/sub-2_T2w", "sub-3/ses-1/sub-3_ses-1_T2w"]
    cases, problems = pair(tmp_path, [stem + end for stem in stems for end in ("", "_seg")], ["T2"])
    assert [case.cells["person"] for case in cases] == ["sub-1", "sub-2", "sub-3"] and not problems.errors


def test_scans_may_be_named_after_their_patients(tmp_path: Path):
    names = [f"p{n}/{name}" for n, person in enumerate(["Ash", "Elm", "Oak"]) for name in (f"{person}_ct", "seg")]
    cases, problems = pair(tmp_path, names, ["CT"])
    assert len(cases) == 3 and not problems.errors


def test_folders_above_those_of_the_cases_may_be_people_without_numbers(tmp_path: Path):
    names = [f"{visit}/{name}" for visit in ("Ash/2020", "Ash/2021", "Elm/2022") for name in ("ct", "seg")]
    assert "who the person is" in pair(tmp_path, names, ["CT"])[1].notes[0][0]


def test_predictions_do_not_stand_in_for_reviewed_masks(tmp_path: Path):
    names = ["a1", "a2", "a3", "labels/final/a1", "labels/final/a2", "labels/original/a3"]
    cases, problems = pair(tmp_path, names, ["CT"])
    assert len(cases) == 2 and [*problems.errors.values()] == [["a3.nii.gz"]]


def test_names_that_differ_from_the_recipe_need_a_confirmation(tmp_path: Path):
    _, problems = pair(tmp_path, ["p1/CT", "p1/mask_liver", "p2/CT", "p2/mask_liver"], ["PET"])
    assert [note.split()[1] for note, _ in problems.notes] == ["scans", "masks"]


def test_cases_may_differ_in_their_depth_and_in_words_for_the_same_thing(tmp_path: Path):
    names = ["north/7/image", "north/7/seg", "south/ge/8/img", "south/ge/8/mask"]
    cases, problems = pair(tmp_path, names, ["CT"])
    assert [case.cells["person"] for case in cases] == ["north/7", "south/ge/8"] and not problems.errors


@pytest.mark.parametrize(("outer", "inner", "people"), [(4, 2, 4), (2, 4, 8)])
def test_two_levels_of_folders_are_asked_about(tmp_path: Path, outer: int, inner: int, people: int):
    names = [f"a{a}/b{b}/{name}" for a in range(outer) for b in range(inner) for name in ("ct", "seg")]
    cases, problems = pair(tmp_path, names, ["CT"])
    assert len({case.cells["person"] for case in cases}) == people and "who the person is" in problems.notes[0][0]

    patterns = {"pattern": "*/{person}/ct.nii.gz", "mask_pattern": "*/{person}/seg.nii.gz"}
    cases, problems = pair(tmp_path, [], ["CT"], **patterns)
    assert len(cases) == 8 and len({case.cells["person"] for case in cases}) == inner and not problems.notes
    assert all(case.files[0].parent == case.cells["label"].parent for case in cases)


def test_a_pattern_that_fits_two_files_of_a_case_chooses_neither(tmp_path: Path):
    patterns = {"pattern": "{person}/ct*.nii.gz", "mask_pattern": "{person}/seg.nii.gz"}
    cases, problems = pair(tmp_path, ["p/ct1", "p/ct2", "p/seg", "q/other"], ["CT"], **patterns)
    assert not cases and [*problems.errors.values()] == [["p/ct1.nii.gz"]]
    assert [*problems.warnings.values()] == [["q/other.nii.gz"]]


def test_the_masks_of_two_raters_are_refused_until_one_is_named(tmp_path: Path):
    names = ["case1/image", "case1/mask_anna", "case1/mask_ben"]
    _, problems = pair(tmp_path, names, ["CT"])
    with pytest.raises(OperatorError, match=r"several masks .* option label"):
        problems.raise_if_any()
    for options in ({"label": "anna"}, {"ignore": ["ben"]}):
        (case,), _ = pair(tmp_path, names, ["CT"], **options)
        assert case.cells["label"].name == "mask_anna.nii.gz"


def test_masks_with_an_unusual_name_are_refused_until_it_is_stated(tmp_path: Path):
    names = ["case1/T1", "case1/OT"]
    with pytest.raises(OperatorError, match="set the option label to it"):
        pair(tmp_path, names, ["T1"])
    (case,), _ = pair(tmp_path, names, ["T1"], label="OT")
    assert case.cells["label"].name == "OT.nii.gz"


@pytest.mark.parametrize(
    "names", ["set/volume-1 set/segmentation-2 set/segmentation-3", "p10/frame01 p20/frame01_gt p30/frame01_gt"]
)
def test_a_mask_does_not_take_the_scan_of_another_case(tmp_path: Path, names: str):
    cases, problems = pair(tmp_path, names.split(), ["CT"])
    assert not cases and [len(names) for names in problems.errors.values()] == [2]


def site(folder: Path, **options: Any) -> Volumes:
    return Volumes(**PLAN | {"folder": str(folder), "test_share": 0} | options)


def test_each_class_can_have_a_mask_and_a_case_needs_all(tmp_path: Path):
    image, mask = scan()
    save(image, tmp_path / "s1" / "mri.nii")
    for number, name in enumerate(("left", "right", "spleen"), 1):
        save((mask == number).astype("u1"), tmp_path / "s1" / "segmentations" / f"{name}.nii")
    task = site(tmp_path)
    assert np.array_equal(task.examples_of("train")[0].arrays[1], mask) and not task.site.problems.notes

    save(scan(1)[0], tmp_path / "s2" / "mri.nii")
    save((mask == 2).astype("u1"), tmp_path / "s2" / "segmentations" / "right.nii")
    with pytest.raises(OperatorError, match="lacks a file that the others have"):
        site(tmp_path).examples_of("train")


def test_labels_with_a_gap_are_refused_until_they_are_mapped(tmp_path: Path):
    image, mask = scan()
    save(image, tmp_path / "a1" / "a1_mri.nii")
    save(mask**2, tmp_path / "a1" / "a1_seg.nii")
    with pytest.raises(OperatorError, match="option label_map"):
        site(tmp_path).examples_of("train")
    task = site(tmp_path, label_map={"1": "left", "4": "right"})
    assert np.array_equal(task.examples_of("train")[0].arrays[1], mask) and not task.site.problems.notes


def test_it_is_said_that_the_only_class_has_the_label_one(tmp_path: Path):
    image, mask = scan()
    save(image, tmp_path / "images" / "a.nii")
    save(mask.clip(0, 1), tmp_path / "labels" / "a.nii")
    (assumption,) = site(tmp_path, classes=["left"]).site.problems.assumptions
    assert "the label 1 of the masks is taken for left" in assumption


def test_the_dataset_file_of_an_unpacked_archive_is_used(tmp_path: Path):
    volumes(tmp_path / "Task01", cases=1, tested=0, labels=("right", "left"))
    assert np.array_equal(site(tmp_path).examples_of("train")[0].arrays[1], scan()[1])


def test_a_folder_of_other_formats_names_the_formats_that_are_read(tmp_path: Path):
    (tmp_path / "patient001.h5").touch()
    with pytest.raises(OperatorError, match="has no NIfTI, NRRD or MetaImage file"):
        site(tmp_path).examples_of("train")


@pytest.mark.parametrize("channel", ["PET", "CT", "T1"])
def test_each_modality_may_have_its_own_mask(tmp_path: Path, channel: str):
    for modality in ("CT", "MR_T1", "PET"):
        for role in ("image", "mask"):
            (tmp_path / "STS_003").mkdir(exist_ok=True)
            (tmp_path / "STS_003" / f"{modality}_{role}.nii.gz").touch()
    problems = Problems()
    (case,) = Volumes(classes=["tumor"], channels=[channel]).folder_cases(str(tmp_path), problems)
    assert case.name.endswith(f"{channel}_image.nii.gz") and case.cells["label"].name.endswith(f"{channel}_mask.nii.gz")
    assert not problems.errors


def test_labels_that_the_map_lacks_are_background_with_a_warning_until_it_has_them(tmp_path: Path):
    image, mask = scan()
    save(image, tmp_path / "a1" / "a1_mri.nii")
    save(mask, tmp_path / "a1" / "a1_seg.nii")
    for label_map, warnings in (({"2": "right"}, 1), ({"1": "background", "2": "right"}, 0)):
        task = site(tmp_path, classes=["right"], label_map=label_map)
        assert np.array_equal(task.examples_of("train")[0].arrays[1], mask == 2)
        assert sum("label_map lacks" in rule for rule, _ in task.site.problems.warnings) == warnings

"""The geometry and the checks of `volumes`, without a network."""

import json

import nibabel as nib
import numpy as np
import pytest
import torch
from torch import nn

from murmur.clients.agent.failure_report import describe
from murmur.protocol.errors import OperatorError
from murmur.tasks.reading.problems import Unusable
from murmur.tasks.scans.volume_files import Volume, draw_slices
from murmur.tasks.volumes import Patches, Volumes

from .scans import AFFINE, PLAN, save, scan, volumes

pytestmark = pytest.mark.slow

IMAGE, MASK = scan()


def task(folder, **changes):
    return Volumes(folder=str(folder), **PLAN | changes)


def lines(task, level):
    return [line.said for line in task.findings(False) if line.level == level]


@pytest.mark.parametrize("stored", ["LPS", "SRP", "AIL"])
def test_the_model_gets_the_same_however_a_site_stores_axes_and_numbers_labels(tmp_path, stored):
    image, mask = task(volumes(tmp_path, cases=1, stored=stored, labels=("right", "left"))).data("train")[0]
    np.testing.assert_allclose(image[0], (IMAGE - IMAGE.mean()) / IMAGE.std(), atol=1e-4)
    assert np.array_equal(mask, MASK)


def test_upper_case_names_and_masks_with_rounding_errors_are_read(tmp_path):
    (volumes(tmp_path, cases=1) / "imagesTr" / "miller0_0000.nii.gz").rename(tmp_path / "imagesTr" / "miller0.NII.GZ")
    save(MASK * np.float32(0.9999999), tmp_path / "labelsTr" / "miller0.nii.gz")
    assert np.array_equal(task(tmp_path).data("train")[0][1], MASK)


def test_resampling_keeps_places_and_invents_no_label(tmp_path):
    image, mask = task(volumes(tmp_path, cases=1, stored="SRP"), spacing=[0.5, 1, 1], patch=[16] * 3).data("test")[0]
    assert np.array_equal(mask, MASK.repeat(2, 0).repeat(2, 2)) and image[0][mask == 2].min() > image[0].median()


def test_ct_keeps_its_units(tmp_path):
    (volumes(tmp_path, cases=1) / "dataset.json").write_text(
        json.dumps({"modality": {"0": "CT"}, "labels": {"0": "background", "1": "Left", "2": "Right"}})
    )
    image, _ = task(tmp_path, channels=["CT"], intensity=[110, 135]).data("train")[0]
    np.testing.assert_allclose(image[0], np.interp(IMAGE, [110, 135], [-1, 1]), atol=1e-5)


class Thresholds(nn.Module):
    def forward(self, image):
        return torch.cat([-(image - level).abs() for level in (-0.25, 3.2, 4.3)], 1)


@pytest.mark.parametrize("stored", ["RAS", "SRP", "AIL"])
def test_a_predicted_mask_has_the_geometry_of_its_file_and_nothing_else_of_it(tmp_path, stored):
    original = nib.load(save(IMAGE, tmp_path / "first.nii", stored=stored))
    original.header["descrip"] = b"Miller"
    (tmp_path / "new").mkdir()
    nib.save(original, tmp_path / "new" / "a_0000.nii")
    task("", spacing=[1 / 3, 1, 2]).predict(Thresholds(), tmp_path / "new", tmp_path / "out")
    written, true = nib.load(tmp_path / "out" / "a.nii.gz"), nib.load(save(MASK, tmp_path / "m.nii", stored=stored))
    assert np.array_equal(written.affine, original.affine) and written.header["descrip"] == b""
    assert written.header.get_zooms() == original.header.get_zooms() and np.array_equal(written.dataobj, true.dataobj)


def without_orientation(file):
    nib.save(nib.Nifti1Image(IMAGE, None), file)


def with_two_orientations(file):
    image = nib.Nifti1Image(IMAGE, AFFINE)
    image.set_qform(np.diag([-1, 1, 1, 1]) @ AFFINE, 1, update_affine=False)
    nib.save(image, file)


LABEL, PICTURE = "labelsTr/miller0.nii.gz", "imagesTr/miller0_0000.nii.gz"


@pytest.mark.matrix(at_most=6)
@pytest.mark.parametrize(
    ("file", "spoil", "rule"),
    [
        (LABEL, lambda file: save(MASK, file, np.diag([-1, 1, 1, 1]) @ AFFINE), "a mask differs"),
        (LABEL, lambda file: save(MASK, file, AFFINE @ np.diag([1, 1, 1.05, 1])), "a mask differs"),
        (LABEL, lambda file: save(MASK[1:], file), "a mask differs"),
        (LABEL, lambda file: save(MASK * 3, file), "a label that dataset.json does not name"),
        (LABEL, lambda file: save(MASK / 2, file), "values between its labels"),
        (LABEL, lambda file: file.unlink(), "has no mask"),
        (PICTURE, lambda file: save(scan(2)[0], file, stored="LPS"), "most of the training data is also in the test"),
        (PICTURE, lambda file: save(IMAGE * np.nan, file), "NaN"),
        (PICTURE, lambda file: save(IMAGE * 0, file), "all voxels"),
        (PICTURE, lambda file: file.write_bytes(file.read_bytes()[:900]), "can't be read"),
        (PICTURE, without_orientation, "no orientation"),
        (PICTURE, with_two_orientations, "two that disagree"),
        ("imagesTr/miller0_0001.nii.gz", lambda file: save(IMAGE, file), "other channels"),
        ("imagesTr/miller0.dcm", lambda file: file.touch(), "not NIfTI"),
    ],
)
def test_a_bad_case_is_refused_and_only_the_check_names_it(tmp_path, file, spoil, rule):
    spoil(volumes(tmp_path, cases=1) / file)
    site = task(tmp_path)
    (line,) = lines(site, "red")
    assert rule in line and "miller0" in line
    with pytest.raises(OperatorError, match=rule) as error:
        site.data("train")
    assert all("miller" not in describe(error.value, share=share)[1] for share in (True, "place"))


def test_a_person_is_in_one_split(tmp_path):
    assert "the same person" in lines(task(volumes(tmp_path), person="[a-z]+"), "red")[0]
    for part in ("imagesTs", "labelsTs"):
        (tmp_path / part).rename(tmp_path / f"unused-{part}")
    site = task(tmp_path, person="[a-z]+")
    assert sorted(len(site.groups(split)) for split in ("train", "test")) == [0, 4]


def test_a_class_that_a_site_never_drew_is_not_background(tmp_path):
    with pytest.raises(OperatorError, match="must include the recipe's: background, left, right, tumor"):
        task(volumes(tmp_path), classes=["left", "right", "tumor"]).data("train")


TILTED = nib.affines.from_matvec(nib.eulerangles.euler2mat(x=0.5)) @ AFFINE
SHEARED = nib.affines.from_matvec(np.array([[1, 0, 0], [0, 1, 0], [0, 0.1, 1]])) @ AFFINE


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize(
    ("image", "mask", "affine", "warning"),
    [
        (IMAGE.swapaxes(0, 1), MASK.swapaxes(0, 1), AFFINE, "swapped axes"),
        (IMAGE, MASK, AFFINE @ np.diag([1, 1, 2.5, 1]), "the spacing is over twice"),
        (IMAGE, MASK, TILTED, "tilted"),
        (IMAGE, MASK, SHEARED, "not at right angles"),
        (-IMAGE, MASK, AFFINE, "intensity"),
    ],
)
def test_a_case_far_from_the_plan_gets_a_warning(tmp_path, image, mask, affine, warning):
    assert not lines(task(volumes(tmp_path, cases=1)), "yellow")
    save(image, tmp_path / PICTURE, affine), save(mask, tmp_path / LABEL, affine)
    assert any(warning in line and "miller0" in line for line in lines(task(tmp_path), "yellow"))


@pytest.mark.parametrize(("factor", "is_reported"), [(4, False), (10, True), (1000, True)])
def test_a_plan_without_a_size_may_be_coarse_but_wrong_units_are_reported(tmp_path, factor, is_reported):
    volumes(tmp_path, cases=1)
    affine = AFFINE @ np.diag([1 / factor] * 3 + [1])
    save(IMAGE, tmp_path / PICTURE, affine), save(MASK, tmp_path / LABEL, affine)
    warnings = lines(task(tmp_path, size=None), "yellow")
    assert any("the spacing is over twice" in line for line in warnings) == is_reported


@pytest.mark.parametrize(("scaled_cases", "is_reported"), [(3, True), (1, False), (0, False)])
def test_a_site_whose_cts_have_another_scale_is_reported(tmp_path, scaled_cases, is_reported):
    volumes(tmp_path, cases=3, tested=0)
    describe_labels(tmp_path, {"background": 0, "left": 1, "right": 2}, channel_names={"0": "CT"})
    for number in range(3):
        values = np.where(MASK > 0, np.random.default_rng(number).uniform(500, 3800, MASK.shape), 0)
        if number < scaled_cases:
            values = (values + 1000) / 3  # 500 to 1,600 under the mask
        save(values, tmp_path / "imagesTr" / f"miller{number}_0000.nii.gz")
    warnings = lines(task(tmp_path, channels=["CT"], intensity=[500, 3800]), "yellow")
    assert any("one half of the plan's intensity" in line for line in warnings) == is_reported


def describe_labels(folder, labels, **keys):
    (folder / "dataset.json").write_text(json.dumps({"channel_names": {"0": "MRI"}, "labels": labels, **keys}))


def test_voxels_with_the_label_ignore_count_in_no_loss_and_no_score(tmp_path):
    describe_labels(volumes(tmp_path, cases=1), {"background": 0, "left": 1, "right": 2, "ignore": 3})
    partly_drawn = MASK.copy()
    partly_drawn[:, 4:12] = 3
    save(partly_drawn, tmp_path / LABEL)
    site = task(tmp_path)
    mask = site.data("train")[0][1][None]
    assert np.array_equal(mask[0] == 255, partly_drawn == 3)

    logits = torch.randn(1, 3, *MASK.shape)
    drawn = [*range(4), *range(12, 16)]
    for measure in (site.loss, lambda *batch: site.metrics(*batch)["dice"][0]):
        torch.testing.assert_close(measure(logits, mask), measure(logits[..., drawn, :], mask[..., drawn, :]))
    assert site.loss(logits, torch.full_like(mask, 255)) == 0
    with pytest.raises(OperatorError, match="remove it from the recipe's classes"):
        task(tmp_path, classes=["left", "right", "ignore"]).data("train")


def test_what_a_folder_has_besides_its_cases_is_reported(tmp_path):
    describe_labels(volumes(tmp_path), {"background": 0, "left": 1, "right": 2}, licence="CC", folds=[])
    (tmp_path / "labelsTs").rename(tmp_path / "elsewhere")
    (tmp_path / "imagesTs").rename(tmp_path / "imagesVa")
    assert lines(task(tmp_path), "yellow") == [
        "imagesVa is not used, because there is no labelsVa",
        "dataset.json: these keys are not used: folds",
    ]
    (tmp_path / "elsewhere").rename(tmp_path / "labelsVa")
    site = task(tmp_path, ignore=["folds"])
    assert not lines(site, "yellow") and len(site.data("validation")) == 2


def test_a_ct_in_other_units_is_refused_in_training_and_predictions(tmp_path):
    describe_labels(volumes(tmp_path, cases=1), {"background": 0, "left": 1, "right": 2}, channel_names={"0": "CT"})
    site = task(tmp_path, channels=["CT"], intensity=[-200, 50])
    for action in (
        lambda: site.data("train"),
        lambda: site.predict(Thresholds(), tmp_path / "imagesTs", tmp_path / "out"),
    ):
        with pytest.raises(OperatorError, match="a CT is blank"):
            action()


def test_numbered_files_are_cases_for_a_model_with_one_channel(tmp_path):
    for number in range(2):
        save(scan(number)[0], tmp_path / "new" / f"case_{number:04}.nii")
    summary = task("").predict(Thresholds(), tmp_path / "new", tmp_path / "out")
    assert "has 2 masks" in summary and "numbered files count as cases" in summary


def test_a_patch_and_its_mask_are_flipped_alike_but_not_against_their_names():
    patches = Patches([(MASK[None].astype("f4"), MASK, np.argwhere(MASK))], MASK.shape, flipped_axes=[2])
    drawn = [patches[0] for _ in range(40)]
    assert all(torch.equal(image[0], mask.float()) for image, mask in drawn)
    assert {mask.byte().numpy().tobytes() for _, mask in drawn} == {MASK.tobytes(), MASK[..., ::-1].tobytes()}
    with pytest.raises(OperatorError, match="would reverse the meaning of 'left'"):
        task("", flips=["left-right"])


def test_class_weights_apply_to_the_cross_entropy():
    logits, mask = torch.randn(1, 3, *MASK.shape), torch.tensor(MASK).long()[None]
    weighted, plain = (nn.functional.cross_entropy(logits, mask, torch.tensor([1.0, 1, n])) for n in (5, 1))
    difference = task("", class_weights=[1, 5]).loss(logits, mask) - task("").loss(logits, mask)
    torch.testing.assert_close(difference, weighted - plain)


def test_meters_become_millimeters(tmp_path):
    image = nib.Nifti1Image(IMAGE, np.diag([0.001, 0.001, 0.002, 1]))
    image.header.set_xyzt_units("meter")
    nib.save(image, tmp_path / "a.nii")
    assert Volume.read([tmp_path / "a.nii"]).spacing == pytest.approx([1, 1, 2])


def test_the_patients_right_front_is_at_the_top_left_of_the_axial_slice():
    rows, columns = np.nonzero(np.ptp(np.asarray(draw_slices(IMAGE, MASK * (MASK == 2), (1, 1, 2))[2]), axis=2))
    assert rows.max() < 96 and columns.max() < 48  # of 192 × 96 pixels


@pytest.mark.parametrize("patch", [(4, 4, 4), (12, 8, 9)])
def test_a_patch_and_its_mask_are_cut_and_padded_alike(patch):
    patches = Patches([(MASK[None].astype("f4"), MASK, np.argwhere(MASK))], patch)
    drawn = [patches[0] for _ in range(60)]
    assert all(mask.shape == patch and torch.equal(image[0], mask.float()) for image, mask in drawn)
    assert len({mask.numpy().tobytes() for _, mask in drawn}) > 5


def test_dice_is_a_mean_over_cases_and_over_the_classes_that_occur():
    true = torch.tensor([[1, 1, 0, 0], [0, 0, 0, 0], [2, 0, 0, 0]]).view(3, 4, 1, 1)
    chosen = torch.tensor([[1, 0, 0, 0], [0, 0, 0, 0], [2, 1, 0, 0]]).view(3, 4, 1, 1)
    total, cases = Volumes().metrics(nn.functional.one_hot(chosen, 3).movedim(-1, 1), true)["dice"]
    assert (float(total), int(cases)) == (pytest.approx(2 / 3 + 1 / 2), 2)


def test_a_channel_that_is_a_copy_of_another_is_reported(tmp_path):
    folder = volumes(tmp_path, cases=2, tested=0)
    dataset = json.loads((folder / "dataset.json").read_text())
    (folder / "dataset.json").write_text(json.dumps(dataset | {"channel_names": {"0": "T1", "1": "T2"}}))
    for number in range(2):
        save(IMAGE, folder / "imagesTr" / f"miller{number}_0001.nii.gz")

    site = task(folder, channels=["T1", "T2"], intensity=[1, 8, 1, 8])
    assert lines(site, "yellow") == ["two channels of a scan are equal: imagesTr/miller0"]


def test_a_mask_may_be_off_by_a_small_part_of_a_voxel(tmp_path):
    def read_mask(shift_in_voxels: float):
        affine = AFFINE.astype(float)
        affine[0, 3] += shift_in_voxels * volume.spacing.min()
        save(MASK, tmp_path / "mask.nii.gz", affine)
        return volume.mask(tmp_path / "mask.nii.gz", {0: 0, 1: 1, 2: 2})

    save(IMAGE, tmp_path / "scan.nii.gz")
    volume = Volume.read([tmp_path / "scan.nii.gz"])
    assert np.array_equal(read_mask(0.2), MASK)
    with pytest.raises(Unusable, match="a mask differs"):
        read_mask(0.5)

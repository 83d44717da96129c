"""`images` and `volumes` with their networks: training, checks, predictions and exports."""

import csv
import json
from dataclasses import replace

import nibabel as nib
import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file

from murmur import load_model
from murmur.commands.model.onnx import write_onnx
from murmur.engine.compute.ranks import Ranks
from murmur.engine.processes.task_runner import TaskRunner
from murmur.engine.training.loop import run_job
from murmur.protocol.errors import MurmurError
from murmur.simulation import simulate
from murmur.studies.scans import Scans
from murmur.tasks.images import Images
from murmur.tasks.volumes import Volumes

from .cards import card_predict
from .scans import PLAN, errors_of_processes, images, job_for, save, scan, tiny_base, volumes

pytestmark = pytest.mark.slow
ADAM = {"optimizer": "AdamW", "lr": 0.02, "batch_size": 4}


@pytest.mark.release
@pytest.mark.monai
def test_a_masked_unet_learns_predicts_and_opens_in_monai_and_onnx(tmp_path):
    from monai.networks.nets import UNet

    folders = [volumes(tmp_path / axes, stored=axes, seed=10 * n) for n, axes in enumerate(("RAS", "LPS", "SRP"))]
    sites = [Volumes(folder=str(folder), **PLAN) for folder in folders]
    history = simulate(sites, rounds=4, secure=True, train=ADAM | {"epochs": 12}, backend="sequential")
    history.save(version := tmp_path / "version.safetensors")
    assert history.final["dice"] > 0.9
    model = load_model(task := Volumes(**PLAN), version)
    task.predict(model, folders[2] / "imagesTs", tmp_path / "masks")
    masks = (
        nib.load(folder / "miller4.nii.gz").get_fdata() for folder in (tmp_path / "masks", folders[2] / "labelsTs")
    )
    assert np.equal(*masks).mean() > 0.98
    task.save_pretrained(model, tmp_path)
    network = UNet(**json.loads((tmp_path / "config.json").read_text())["network"])
    network.load_state_dict(load_file(tmp_path / "model.safetensors"))
    assert torch.equal(network(patch := sites[0].data("test")[0][0][None]), model(patch))
    assert write_onnx(task, version, tmp_path / "model.onnx").difference < 1e-4
    with pytest.raises(MurmurError):  # the same shapes, and swapped meanings
        load_model(Volumes(**PLAN | {"classes": ["right", "left"]}), version)


@pytest.mark.monai
def test_the_card_of_a_unet_gives_the_masks_of_predict_from_the_raw_files(tmp_path):
    task = Volumes(**PLAN | {"channels": ["MRI", "CT"], "intensity": [1, 8, 95, 140], "spacing": [0.7, 1, 1.3]})
    files = [save(scan(n)[0], tmp_path / "new" / f"a_000{n}.nii.gz", stored="SLP") for n in range(2)]
    task.predict(model := task.model(), tmp_path / "new", tmp_path / "masks")
    expected = nib.load(tmp_path / "masks" / "a.nii.gz")
    mask = card_predict(task, model, tmp_path / "export")(*files)
    assert len(np.unique(expected.dataobj)) > 1 and np.array_equal(mask.dataobj, expected.dataobj)
    np.testing.assert_allclose(mask.affine, expected.affine)


@pytest.mark.monai
def test_windows_cover_a_larger_volume_and_the_loss_is_monais():
    from monai.losses import DiceCELoss

    model = (task := Volumes(**PLAN)).model()
    model.network = torch.nn.Conv3d(1, 3, 1)
    image, mask = torch.randn(2, 1, 5, 37, 19), torch.randint(3, (2, 5, 37, 19))
    torch.testing.assert_close(logits := model(image), model.network(image))
    monai = DiceCELoss(include_background=False, to_onehot_y=True, softmax=True, smooth_nr=1, smooth_dr=1)
    torch.testing.assert_close(task.loss(logits, mask), 2 * monai(logits, mask[:, None]))


@pytest.mark.release
@pytest.mark.monai
def test_a_site_may_create_the_first_unet(tmp_path):
    job = replace(job_for("volumes", PLAN, tmp_path), kind="create", random_only=True)
    runner = TaskRunner(Ranks.alone("cpu"), "volumes", PLAN, {})
    assert runner.run(job, report=None, stop=None).update.exists()


@pytest.mark.release
def test_describing_needs_no_plan(tmp_path):
    names = {"classes": PLAN["classes"], "channels": ["MRI"], "describe": True}
    sites = [
        Volumes(folder=str(volumes(tmp_path / axes, cases=10, stored=axes)), **names) for axes in ("RAS", "SRP", "AIL")
    ]
    medians = simulate(sites, algorithm=Scans(), rounds=1).state_dict()["quartiles"][:, 1]
    image, mask = scan()
    under_mask = np.percentile((image - image.mean())[mask > 0] / image.std(), (0.5, 99.5))
    np.testing.assert_allclose(medians, [1, 1, 2, 8, 16, 16, *under_mask], rtol=0.05)


@pytest.mark.release
@pytest.mark.parametrize("tune", ["head", "lora", "all"])
def test_an_image_model_learns_and_its_export_gives_the_same_predictions(tmp_path, tune):
    from transformers import AutoImageProcessor, AutoModelForImageClassification

    options = tiny_base(tmp_path / "bases") | {"tune": tune}
    has = (("dark", "gray"), ("gray", "light"), ("dark", "light"))
    sites = [Images(folder=str(images(tmp_path / str(n), classes)), **options) for n, classes in enumerate(has)]
    history = simulate(sites, rounds=12, train=ADAM | {"lr": 0.01, "batch_size": 8}, backend="sequential")
    history.save(version := tmp_path / "version.safetensors")
    assert history.final["accuracy"] == 1 and sites[0].data("train") is sites[0].data("train")
    model = load_model(task := Images(**options), version)
    assert tune != "lora" or all(p.any() for name, p in model.named_parameters() if "lora_B" in name)
    if tune == "lora":
        assert write_onnx(task, version, tmp_path / "model.onnx").difference < 1e-4
    task.predict(model, source := tmp_path / "1" / "test", tmp_path / "out.csv")
    _, *rows = csv.reader((tmp_path / "out.csv").read_text().splitlines())
    assert [row[1] for row in rows] == ["gray", "gray", "light", "light"]
    task.save_pretrained(model, folder := tmp_path / "export", merged=True)
    pictures = [Image.open(source / row[0]).copy() for row in rows]
    inputs = AutoImageProcessor.from_pretrained(folder)(pictures, return_tensors="pt")
    probabilities = AutoModelForImageClassification.from_pretrained(folder)(**inputs).logits.softmax(1)
    np.testing.assert_allclose(probabilities.detach(), np.array([row[2:] for row in rows], float), atol=1e-5)


def test_a_site_reports_progress_while_it_reads_files_and_computes_features(tmp_path, monkeypatch):
    monkeypatch.setattr("murmur.engine.training.progress_watch.PROBES_EVERY_S", 0.0)
    options, reports = tiny_base(tmp_path) | {"folder": str(images(tmp_path / "site"))}, []
    run_job(Images(**options), replace(job_for("images", options, tmp_path), kind="inspect"), report=reports.append)
    assert [one.step for one in reports] == [*range(1, 3 * 18 + 12 + 1)]  # three steps for each file, and 12 features


@pytest.mark.release
@pytest.mark.parametrize("tune", ["head", "lora", pytest.param("unet", marks=pytest.mark.monai)])
def test_two_processes_and_bf16_give_the_update_of_one(tmp_path, tune):
    if tune == "unet":
        reference, options = "volumes", PLAN | {"folder": str(volumes(tmp_path / "site"))}
    else:
        reference, options = "images", tiny_base(tmp_path) | {"folder": str(images(tmp_path / "site")), "tune": tune}
    fp32, bf16 = errors_of_processes(reference, options, tmp_path, 2)
    assert fp32 < 1e-4 < bf16 < 0.1

"""`volumes` measures on fixed patches during a run, and on whole scans at its end."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from murmur.engine.compute.ranks import Ranks
from murmur.engine.session import Session
from murmur.engine.task.task import load_task
from murmur.engine.training.loop import run_job
from murmur.engine.training.predictions import predict
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.task_references import SHARE_OPTION
from murmur.tasks.scans.segmentation import IGNORED, Patches, Windows
from murmur.tasks.scans.whole_scans import logits_by_plane
from murmur.tasks.volumes import Volumes

from .scans import PLAN, job_for, volumes

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("shape", [(21, 13, 9), (3, 20, 5), (8, 8, 4), (16, 5, 3)])
@torch.no_grad()
@pytest.mark.monai
def test_planes_have_the_logits_and_the_scores_of_monais_sliding_window(shape):
    model = Windows(torch.nn.Conv3d(2, 3, 3, padding=1), (8, 8, 4))
    image = torch.randn(1, 2, *shape)
    logits = model(image)
    torch.testing.assert_close(torch.stack([*logits_by_plane(model.network, image[0], model.patch)], 1), logits[0])

    mask = torch.tensor([0, 1, 2, IGNORED], dtype=torch.uint8)[torch.randint(4, (1, *shape))]
    sums = model({"image": image, "mask": mask})
    task = Volumes(**PLAN, class_weights=[2, 3])
    assert task.loss(sums, mask) == pytest.approx(task.loss(logits, mask).item(), rel=1e-5)

    expected = Predictions.of("segmentation", logits.numpy(), mask.numpy())
    actual = Predictions.of(*task.predictions(sums, mask))
    assert actual.kind == expected.kind
    np.testing.assert_array_equal([actual.predicted, actual.actual], [expected.predicted, expected.actual])


@torch.no_grad()
def mean_loss(task, job, dataset):
    model = task.model()
    model.load_state_dict(load_file(job.model), strict=False)
    return np.mean([task.loss(model.eval()(image[None]), mask[None]) for image, mask in dataset])


@pytest.mark.release
@pytest.mark.monai
def test_rounds_use_fixed_patches_and_the_end_uses_whole_scans(tmp_path):
    options = PLAN | {"folder": str(volumes(tmp_path / "site")), "patch": [8, 8, 8]}
    task = load_task("volumes", options)
    job = job_for("volumes", options, tmp_path)
    session = Session(Ranks.alone("cpu"))
    patches = [*task.data("test")]
    scans = [*Patches([example.arrays for example in task.examples_of("test")], patch=None)]
    assert all(mask.shape == (8, 8, 8) and mask.any() for _, mask in patches)

    for kind, dataset in (("train", patches), ("evaluate", scans)):
        total, count = run_job(task, replace(job, kind=kind), session=session).metrics["loss"]
        assert count == 2 and total / count == pytest.approx(mean_loss(task, job, dataset), rel=1e-5)

    true_voxels = sum(int((mask > 0).sum()) for _, mask in scans)
    assert predict(session, job).actual.sum() >= true_voxels

    shared = load_task("volumes", options | {SHARE_OPTION: "1/2"})
    assert run_job(shared, replace(job, kind="evaluate")).metrics["loss"][1] == 1

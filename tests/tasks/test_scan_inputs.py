"""A plan that is written by hand needs no intensity, and a check measures what to write."""

import json
from pathlib import Path

import numpy as np
import pytest

from murmur.tasks.volumes import Volumes

from .scans import PLAN, save, scan, volumes

SHORT_PLAN = {key: value for key, value in PLAN.items() if key != "intensity"}


def ct_site(folder: Path, inside: int, **plan) -> Volumes:
    _, mask = scan()
    save(np.where(mask, inside, -2000).astype("f4"), folder / "p1.nii.gz")
    save(mask, folder / "p1_seg.nii.gz")
    return Volumes(folder=str(folder), **plan | {"channels": ["CT"]})


def test_mri_is_the_same_without_an_intensity(tmp_path: Path):
    folder = str(volumes(tmp_path, cases=1, tested=0))
    task = Volumes(folder=folder, **SHORT_PLAN)
    (expected,) = Volumes(folder=folder, **PLAN).site.examples
    assert np.array_equal(task.site.examples[0].arrays[0], expected.arrays[0])
    assert not task.site.problems.warnings and not task.site.problems.assumptions


@pytest.mark.slow
@pytest.mark.monai
def test_ct_gets_a_default_window_which_is_stated_and_exported(tmp_path: Path):
    task = ct_site(tmp_path, 500, **SHORT_PLAN)
    assert np.unique(task.site.examples[0].arrays[0]).tolist() == [-1, 0.5]
    assert "clipped to [-1000.0, 1000.0]" in str(task.site.problems.assumptions) and not task.site.problems.warnings

    task.save_pretrained(task.model(), tmp_path)
    assert json.loads((tmp_path / "config.json").read_text())["intensity"] == [-1000, 1000]


def test_ct_outside_of_the_default_window_is_reported(tmp_path: Path):
    ((rule, _),) = ct_site(tmp_path, 1074, **SHORT_PLAN).site.problems.warnings
    assert rule == "the intensity under the mask is far from the plan's"


def test_a_check_without_a_plan_measures_the_scans(tmp_path: Path):
    lines = [line.said for line in ct_site(tmp_path, 50, classes=PLAN["classes"]).findings(False)]
    assert "this site's medians: spacing = [1, 1, 2], size = [8, 16, 16], intensity = [50, 50]" in lines

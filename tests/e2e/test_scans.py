"""The tutorial for three folders of scans, with a real coordinator and three agents."""

import tomllib

import nibabel as nib
import pytest

from ..command import murmur
from ..tasks.scans import volumes
from .sites import begun

RECIPE = """
name = "sides"
task = "volumes"
rounds = 1
metrics = ["loss", "dice"]
[model]
classes = ["left", "right"] # this comment stays
channels = ["MRI"]
"""


@pytest.mark.slow
def test_three_folders_give_a_plan_a_masked_model_and_masks(tmp_path):
    with begun(tmp_path, RECIPE) as sites:
        for n, axes in enumerate(("RAS", "LPS", "SRP")):
            folder = volumes(tmp_path / axes, cases=10, seed=20 * n, stored=axes)
            sites.enroll(f"site-{n}", "--task", "volumes=volumes", "--option", f"volumes.folder={folder}")
            sites.join(f"site-{n}")
        sites.until(lambda: all(site["online"] for site in sites.told("coordinator", "clients")), "the agents")
        for command in (
            ("images", "describe", sites.recipe, "--write"),
            ("run", "start", sites.recipe, "--watch"),
            ("predict", "sides", tmp_path / "SRP" / "imagesTs", "--out", tmp_path / "masks"),
        ):
            done = murmur(*command, "--data", sites.data)
            assert done.code == 0, done.out + done.err
    plan = tomllib.loads(text := sites.recipe.read_text())["model"]
    assert (plan["spacing"], plan["patch"]) == ([1, 1, 2], [8, 16, 8]) and "this comment stays" in text
    assert nib.aff2axcodes(nib.load(tmp_path / "masks" / "miller10.nii.gz").affine) == tuple("SRP")

"""What a built-in task computes changes only together with its revision."""

import math

import pytest
import torch
from torch.utils.data import default_collate

from murmur.engine.task import revisions
from murmur.engine.task.task_code import task_code
from murmur.protocol.task_references import BUILT_IN

from .rounds import make_site

# The norm of the output for the first test example, by task and revision. Add an entry when you raise a revision.
OUTPUTS = {
    ("chat", 1): 4.83170,
    ("images", 1): 3.06624,
    ("texts", 1): 2.87548,
    ("volumes", 1): 339.714,
}


def test_a_built_in_task_is_known_by_its_revision(monkeypatch):
    assert {*revisions.REVISIONS} == {*BUILT_IN}
    earlier_code = "639a3da2aaff9b247b44921f4b771e3c4f2239aa12bab3848b0118b3392540d6:Images"
    assert task_code("images") == earlier_code

    monkeypatch.setitem(revisions.REVISIONS, "images", 2)
    assert task_code("images") != earlier_code


@pytest.mark.matrix(at_most=2)
@pytest.mark.slow
@pytest.mark.parametrize("name", ["chat", "images-all", "texts-all", pytest.param("volumes", marks=pytest.mark.monai)])
@torch.no_grad()
def test_fixed_weights_give_the_output_of_the_revision(name, tmp_path):
    site = make_site(name, tmp_path)
    task = site.load()
    model = task.model().eval()
    for parameter in model.parameters():
        parameter.copy_(torch.arange(parameter.numel()).sin().view_as(parameter) / 2)

    collate = getattr(task, "collate", default_collate)
    inputs, _ = collate([task.data("test")[0]])
    norm = model(inputs).norm().item()
    assert math.isclose(norm, OUTPUTS[site.task, revisions.REVISIONS[site.task]], rel_tol=1e-4), f"{name}: {norm}"

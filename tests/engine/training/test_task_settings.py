"""A site combines a round's settings with its task's optimizer, in a run that was started without the task."""

import pytest
import torch
from safetensors.torch import load_file

from murmur.engine.model.files import initial_model
from murmur.engine.training.loop import run_job


class Slope:
    """The loss is the model's only weight, so a step changes it by the learning rate."""

    def model(self):
        return torch.nn.Linear(1, 1, bias=False)

    def data(self, split):
        return torch.utils.data.TensorDataset(torch.ones(4, 1), torch.ones(4, 1)) if split == "train" else None

    def loss(self, output, target):
        return output.sum()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.1)


@pytest.mark.parametrize(("run_lr", "lr", "step"), [(0.0, 0.01, 0.1), (0.01, 0.005, 0.05), (0.02, 0.01, 0.01)])
def test_a_decay_applies_to_the_recipes_rate_or_else_to_the_tasks(make_job, run_lr: float, lr: float, step: float):
    job = make_job(lr=lr, run_lr=run_lr, metrics=())
    initial_model(Slope(), 0, job.model)
    run_job(Slope(), job)
    assert load_file(job.update)["weight"].item() == pytest.approx(-step, rel=1e-4)

"""The engine on a GPU trains the weights that it trains on a CPU, and does not wait for the device between steps."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

from murmur.engine.compute.ranks import Ranks
from murmur.engine.model.files import build_model
from murmur.engine.session import Session
from tests.gpu.training import GPU, assert_alike, counting_waits, memory_limit, train

pytestmark = pytest.mark.gpu


class Images:
    criterion = nn.CrossEntropyLoss()

    def __init__(self, side=8):
        self.side = side

    def model(self):
        convolution = nn.Sequential(nn.Conv2d(1, 16, 3), nn.GroupNorm(2, 16), nn.Tanh())
        return nn.Sequential(convolution, nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(64, 3))

    def data(self, split):
        images = torch.randn(32, 1, self.side, self.side, generator=torch.Generator().manual_seed(0))
        return TensorDataset(images, torch.arange(32) % 3)


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"mu": 0.5},
        {"micro_batch": 3},
        {"clip_norm": 0.1},
        {"balanced": True},
        pytest.param({"compile": True}, marks=pytest.mark.real_gpu),
    ],
    ids=str,
)
def test_a_gpu_trains_to_the_weights_of_a_cpu(settings):
    assert_alike(train(Images(), **settings), train(Images(), "cpu", **settings))


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(("precision", "tolerance"), [("fp16", 0.005), ("bf16", 0.03)])
def test_half_precision_differs_only_by_its_rounding(precision, tolerance):
    assert 1e-5 < train(Images(), precision=precision).distance(train(Images(), "cpu")) < tolerance


@pytest.mark.release
def test_micro_batches_get_smaller_until_the_memory_is_enough(caplog):
    task = Images(side=128)  # each activation of the 32 images takes 33 MB
    with memory_limit(80e6):
        fitted = train(task, batch_size=32, micro_batch="auto")

    sizes = [record.micro_batch for record in caplog.records if "out of memory" in record.message]
    assert sizes
    assert_alike(fitted, train(task, batch_size=32, micro_batch=sizes[-1]))


class ClassWeights(Images):
    criterion = nn.CrossEntropyLoss(weight=torch.tensor([1.0, 2.0, 3.0]))


class Counted(Images):
    def criterion(self, output, target):
        return (F.cross_entropy(output, target, reduction="none") * (target > 0)).sum() / (target > 0).sum()

    def count(self, target):
        return int((target > 0).sum())


class WholeBatch(Counted):
    def criterion(self, output, target):
        return F.cross_entropy(output, target) + output.std(0).sum()


class OnTheGpu(Images):
    def data(self, split):
        return TensorDataset(*(tensor.to(GPU) for tensor in super().data(split).tensors))


def waits_per_step(task, **settings):
    """Return how often a step waits for the GPU: the difference between a long and a short job, after the checks."""
    session = Session(Ranks.alone(GPU))
    train(task, session, steps=1, **settings)
    with counting_waits() as short_job:
        train(task, session, steps=2, **settings)
    with counting_waits() as long_job:
        train(task, session, steps=12, **settings)

    assert short_job, "the update is copied to the CPU"
    return (len(long_job) - len(short_job)) / 10


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("micro_batch", [0, 4])
@pytest.mark.parametrize("task", [Images, ClassWeights, Counted, WholeBatch, OnTheGpu])
def test_a_step_does_not_wait_for_the_gpu(task, micro_batch):
    assert waits_per_step(task(), micro_batch=micro_batch) == 0


def test_bf16_with_adamw_clipping_and_fedprox_does_not_wait_either():
    assert waits_per_step(Images(), precision="bf16", optimizer="AdamW", clip_norm=1.0, mu=0.1) == 0


def test_fp16_waits_once_to_look_for_an_overflow_as_a_plain_loop_does():
    assert waits_per_step(Images(), precision="fp16") == 1


def test_building_a_model_that_sets_a_seed_leaves_the_generator_of_a_ranks_own_gpu_alone():
    class Seeding(Images):
        def model(self):
            torch.manual_seed(5)
            return super().model()

    last_gpu = torch.cuda.device_count() - 1
    with torch.cuda.device(last_gpu):
        torch.cuda.manual_seed(1)
        build_model(Seeding())
        assert torch.cuda.initial_seed() == 1

"""A data set's own generators draw new numbers in each loader process and round."""

import random

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset

from murmur.engine.loaded_task import LoadedTask

pytestmark = pytest.mark.slow

EXAMPLES = 4
IN_THIS_FILE = np.random.default_rng(0)
GENERATORS = {
    "numpy": lambda: np.random.default_rng(0),
    "legacy numpy": lambda: np.random.RandomState(0),
    "torch": lambda: torch.Generator().manual_seed(0),
    "python": lambda: random.Random(0),
}


def draw(generator):
    if isinstance(generator, torch.Generator):
        return float(torch.rand((), generator=generator, dtype=torch.float64))
    return generator.random()


class Noise(Dataset):
    """Two random numbers, from a generator for the input and one for the target."""

    def __init__(self, first, second):
        self.first, self.second = first, second

    def __len__(self):
        return EXAMPLES

    def __getitem__(self, index):
        return draw(self.first), draw(self.second)


class SharedNoise(Noise):
    first = np.random.RandomState(0)

    def __init__(self):
        pass

    def __getitem__(self, index):
        return draw(self.first), draw(IN_THIS_FILE)


class Task:
    workers = 2

    def __init__(self, dataset):
        self.dataset = dataset

    def data(self, split):
        return self.dataset


def read(dataset, seed, split="train"):
    """Return the inputs and the targets of an epoch, whose two batches come from different processes."""
    loaded = LoadedTask(Task(dataset), torch.device("cpu"))
    batches = loaded.batches(loaded.data(split), iter(torch.arange(EXAMPLES).split(2)), seed)
    inputs, targets = zip(*batches, strict=True)
    return torch.cat(inputs).flatten().tolist(), torch.cat(targets).flatten().tolist()


@pytest.mark.release
@pytest.mark.parametrize("make", GENERATORS.values(), ids=GENERATORS)
def test_no_number_repeats_and_equal_generators_stay_equal(make):
    dataset = Noise(make(), make())
    inputs, targets = read(dataset, seed=1)
    next_inputs, _ = read(dataset, seed=2)
    assert len({*inputs, *next_inputs}) == 2 * EXAMPLES
    assert targets == inputs


@pytest.mark.release
def test_the_numbers_follow_from_the_seed_and_the_generator():
    dataset = Noise(np.random.default_rng(0), np.random.default_rng())
    inputs, secret_targets = read(dataset, seed=1)
    same_inputs, other_targets = read(Noise(np.random.default_rng(0), np.random.default_rng()), seed=1)
    assert same_inputs == inputs
    assert other_targets != secret_targets


@pytest.mark.release
def test_generators_of_a_class_and_of_its_file_are_renewed():
    inputs, targets = read(SharedNoise(), seed=1)
    assert len({*inputs, *targets}) == 2 * EXAMPLES


def test_the_noise_of_test_data_stays_the_same():
    dataset = Noise(np.random.default_rng(0), np.random.default_rng(1))
    assert read(dataset, seed=1, split="test") == read(dataset, seed=2, split="test")


@pytest.mark.release
@pytest.mark.monai
@pytest.mark.filterwarnings("ignore")  # MONAI's own
def test_monai_crops_at_new_positions():
    from monai.data import Dataset as MonaiDataset
    from monai.transforms import Compose, RandSpatialCropd

    crop = Compose([Compose([RandSpatialCropd("image", (1,), random_size=False)])])
    scans = [{"image": torch.arange(100_000.0)[None], "label": 0} for _ in range(EXAMPLES)]
    dataset = Subset(ConcatDataset([MonaiDataset(scans, crop)]), range(EXAMPLES))
    crop.set_random_state(0)
    positions = {position for seed in (1, 2) for position in read(dataset, seed)[0]}
    assert len(positions) == 2 * EXAMPLES

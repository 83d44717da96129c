"""Tests collate(items, split), and the warning about random test batches."""

import random
from functools import partial

import numpy as np
import pytest
import torch
from torch.utils.data import Dataset, default_collate

from murmur import simulate
from murmur.engine.checks import random_batches
from murmur.engine.checks.random_batches import find_random_batches
from murmur.engine.compute.devices import CPU
from murmur.engine.data.collating import collate_for
from murmur.engine.data.sources import Stream
from murmur.engine.inspect import inspection
from murmur.engine.loaded_task import LoadedTask
from murmur.engine.training.predictions import predict
from murmur.simulation.central_test import CentralTest
from murmur.simulation.measuring import measure_version

from ..batch_making_tasks import Counting, Numbered, Site, example, table

SPLITS = ("train", "test", "validation")


def mixup(items, chance=1.0):
    inputs, target = default_collate(items)
    share = np.random.rand() if random.random() < chance else 1.0
    return share * inputs + (1 - share) * inputs.roll(1, 0), share * target + (1 - share) * target.roll(1, 0)


def mixup_for_training(items, split):
    return mixup(items) if split == "train" else default_collate(items)


def name_as_target(items, split):
    return default_collate(items)[0], split


class Noisy(Dataset):
    def __init__(self, chance=1.0, draw=random.random):
        self.chance = chance
        self.draw = draw
        self.reads = 0

    def __len__(self):
        return 50

    def __getitem__(self, row):
        self.reads += 1
        inputs, target = example(row)
        return inputs + (self.draw() if self.draw() < self.chance else 0), target


class NoisyStream(Counting):
    def __iter__(self):
        return ((inputs + torch.rand(()), target) for inputs, target in super().__iter__())


class ShufflingStream(Counting):
    def __iter__(self):
        return map(example, torch.randperm(self.length).tolist())


def warning_for(dataset, collate=None):
    return str(find_random_batches(Numbered(collate=collate), "test", dataset) or "")


def first_target(loaded, split):
    return next(loaded.batches(loaded.data(split), iter([torch.arange(2)])))[1]


@pytest.mark.parametrize("workers", [0, 1])
def test_collate_gets_the_split_of_its_examples(workers):
    task = Numbered(table(3), table(4), collate=name_as_target, workers=workers)
    task.splits["validation"] = table(5)
    loaded = LoadedTask(task, CPU)
    assert tuple(first_target(loaded, split) for split in SPLITS) == SPLITS


def test_collate_gets_the_split_if_two_splits_are_one_object():
    data = table(3)
    loaded = LoadedTask(Numbered(data, data, collate=name_as_target), CPU)
    assert [first_target(loaded, split) for split in ("test", "train", "test")] == ["test", "train", "test"]


@pytest.mark.parametrize(
    ("collate", "value"),
    [
        (lambda items, split="train": split, "test"),
        (lambda items, *, split=None: split, "test"),
        (lambda items, split=0.5: split, 0.5),
        (lambda items, split=" ": split, " "),
        (lambda items, padding=7: padding, 7),
    ],
)
def test_only_a_parameter_that_means_the_split_gets_it(collate, value):
    assert collate_for(Numbered(collate=collate), "test")([]) == value


@pytest.mark.parametrize("chance", [1.0, 0.1])
def test_the_warning_names_the_random_part(chance):
    assert "define collate(items, split)" in warning_for(table(50), partial(mixup, chance=chance))
    assert 'random transforms only in data("train")' in warning_for(Noisy(chance))
    assert 'random transforms only in data("train")' in warning_for(Noisy(chance), default_collate)


def test_a_collate_that_ignores_its_split_is_told_to_use_it():
    assert 'data: augment only if split == "train"' in warning_for(table(50), lambda items, split: mixup(items))


def test_a_transform_with_its_own_generator_is_noticed():
    assert "random transforms" in warning_for(Noisy(draw=np.random.default_rng(0).random))


def test_a_stream_may_shuffle_but_not_augment():
    assert not warning_for(Stream(ShufflingStream(100), 100), default_collate)
    assert "random transforms" in warning_for(Stream(NoisyStream(100), 100))
    assert "define collate(items, split)" in warning_for(Stream(ShufflingStream(100), 100), mixup)


def test_fixed_batches_give_no_warning_and_stay_as_they_are():
    def centering_in_place(items):
        return default_collate([(inputs.sub_(1), target) for inputs, target in items])

    data = table(50)
    assert not warning_for(data, centering_in_place)
    assert data.tensors[0].equal(table(50).tensors[0])
    assert not warning_for(Noisy(chance=0))
    assert not warning_for([(torch.full((row + 1,), torch.nan), 0) for row in range(3)])


def test_the_check_ignores_errors_and_restores_the_generators():
    def draws():
        return random.getstate(), np.random.get_state()[1].tolist(), torch.get_rng_state().tolist()

    before = draws()
    assert not warning_for(Noisy(), lambda items: 1 / 0)
    assert warning_for(Stream(NoisyStream(9), 9), mixup)
    assert draws() == before


def test_slow_data_is_read_for_only_one_comparison(monkeypatch):
    monkeypatch.setattr(random_batches, "TIME_LIMIT_S", -1)
    data = Noisy(chance=0)
    assert not warning_for(data)
    assert data.reads == 8
    assert warning_for(Noisy())


@pytest.mark.parametrize(
    ("task", "warnings"),
    [
        (Numbered(table(8), table(8), collate=mixup), 1),
        (Numbered(table(8), table(8), collate=mixup_for_training), 0),
        (Numbered(Noisy(), Noisy()), 1),
        (Numbered(Noisy(), Noisy(chance=0)), 0),
    ],
)
def test_a_site_and_its_check_warn_once_until_the_remedy_is_applied(task, warnings, tmp_path, caplog, monkeypatch):
    site = Site(tmp_path, task)
    site.train(1, kind="evaluate")
    site.train(2, kind="evaluate")
    assert len(caplog.records) == warnings

    monkeypatch.setattr(inspection, "load_task", lambda *_: task)
    request = {"reference": "images", "options": {}, "recipe": {"name": "a", "task": "b", "metrics": ["loss"]}}
    check = inspection.Inspection(request | {"model": tmp_path / "checked", "limit": 9, "show": False, "world": 1})
    check.run()
    levels = [finding.level for finding in check.findings if finding.subject == "data test"]
    assert levels == ["green"] + ["yellow"] * warnings


def test_predictions_warn_of_random_batches(tmp_path, caplog):
    site = Site(tmp_path, Numbered(table(8), table(8), collate=mixup))
    site.session.load(site.task, site.first_job)
    predict(site.session, site.first_job)
    assert "random test batches" in caplog.text


@pytest.mark.slow
def test_a_simulation_measures_the_real_test_data(caplog):
    task = Numbered(table(8), table(8), collate=mixup_for_training)
    history = simulate([task], rounds=1, test=CentralTest(task=task))
    model = task.model().eval()
    model.load_state_dict(history.state_dict())
    inputs, target = table(8).tensors
    true_loss = pytest.approx(task.criterion(model(inputs), target).item())

    assert history.final["loss"] == true_loss
    assert measure_version(task, history.model, metrics=("loss",))["loss"] == true_loss
    assert "random" not in caplog.text

    measure_version(Numbered(test=table(8), collate=mixup), history.model, metrics=("loss",))
    assert "random test batches" in caplog.text

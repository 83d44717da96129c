import itertools
import os
import time

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset, SubsetRandomSampler, TensorDataset, get_worker_info

from murmur.engine.compute.snapshot import mutable_parts
from murmur.engine.data.row_hashes import Workers, hash_dataset
from murmur.engine.script.inside.script_rows import hash_rows
from murmur.protocol.row_sketch import RowSketch

KEY = "ab" * 32


def sketch_dataset(dataset, examples: int) -> RowSketch:
    return RowSketch.of_hashes(hash_dataset(dataset, examples, KEY))


def sketch_of(data, examples: int) -> RowSketch:
    return RowSketch.of_hashes(hash_rows(data, examples, KEY))


class Augmented(Dataset):
    def __init__(self, x, y):
        self.x, self.y = x, y
        self.generator = np.random.default_rng(0)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, row):
        return self.x[row] + torch.rand(()) + self.generator.random(), int(self.y[row])


def tables() -> tuple[tuple[torch.Tensor, ...], tuple[torch.Tensor, ...]]:
    """Return 300 rows, and the same in another order with one corrected label."""
    x, y = torch.randn(300, 3), torch.zeros(300, dtype=torch.int64)
    order = torch.randperm(300)
    corrected = y.clone()
    corrected[7] = 1
    return (x, y), (x[order], corrected[order])


@pytest.mark.parametrize("make", [TensorDataset, Augmented, lambda *parts: Subset(TensorDataset(*parts), range(300))])
def test_one_corrected_label_is_one_changed_row(make):
    before, after = (sketch_dataset(make(*table), 300) for table in tables())
    assert after.changed_rows(before) == 1


@pytest.mark.parametrize("mode", ["r", "r+"])
def test_a_file_of_tokens_is_counted_and_never_written(mode, tmp_path):
    tokens = np.arange(300, dtype=np.uint16)
    tokens.tofile(tmp_path / "train.bin")
    mapped = np.memmap(tmp_path / "train.bin", np.uint16, mode)
    assert mutable_parts([mapped]) == []
    assert sketch_of(mapped, 300) == RowSketch(rows=300)


@pytest.mark.parametrize(
    "make",
    [
        lambda *parts: parts,
        lambda *parts: DataLoader(Augmented(*parts)),
        lambda *parts: DataLoader(TensorDataset(*parts), sampler=SubsetRandomSampler(range(300))),
    ],
)
def test_the_same_holds_for_the_data_of_a_script(make):
    before, after = (sketch_of(make(*table), 300) for table in tables())
    assert after.changed_rows(before) == 1


def test_reading_leaves_no_trace():
    dataset = Augmented(*tables()[0])
    state = torch.get_rng_state()
    sketch_dataset(dataset, 300)
    assert torch.get_rng_state().equal(state) and dataset.generator.random() == np.random.default_rng(0).random()


def test_what_cannot_be_compared_is_counted():
    assert sketch_dataset([object(), object()], 2) == sketch_of(2, 2) == RowSketch(rows=2)


def test_another_key_gives_other_hashes():
    dataset = TensorDataset(*tables()[0])
    assert not {*hash_dataset(dataset, 300, KEY).hashes} & {*hash_dataset(dataset, 300, "cd" * 32).hashes}


class Reading(Dataset):
    def __init__(self, read, rows: int = 100):
        self.read, self.rows = read, rows

    def __len__(self):
        return self.rows

    def __getitem__(self, row):
        return self.read(row)


def test_a_pause_changes_nothing():
    slow = Reading(lambda row: row if row else time.sleep(0.4) or 0)
    assert hash_dataset(slow, 100, KEY) == hash_dataset([*range(100)], 100, KEY)


@pytest.mark.parametrize("read", [lambda row: os.urandom(8), lambda row: (object(), row % 2)], ids=["noise", "objects"])
def test_hashes_that_do_not_identify_a_row_are_not_used(read):
    assert not hash_dataset(Reading(read), 100, KEY).content


@pytest.mark.filterwarnings("ignore:.*(fork|worker processes)")
def test_a_loaders_workers_give_the_same_hashes():
    def open_file(_worker: int) -> None:
        get_worker_info().dataset.read = int

    in_workers = hash_dataset(Reading(None), 100, KEY, workers=Workers(2, open_file))
    assert in_workers == hash_dataset(Reading(int), 100, KEY) and in_workers.content


def test_expected_rows_are_only_sampled_and_others_are_read():
    counter = itertools.count()
    dataset = Reading(lambda row: next(counter) * 0 + row, 1000)
    expected = hash_dataset([*range(1000)], 1000, KEY)
    assert hash_dataset(dataset, 1000, KEY, expected=expected) == expected and next(counter) == 16
    assert hash_dataset(dataset, 1000, KEY, expected=hash_dataset([*range(1, 1001)], 1000, KEY)) == expected

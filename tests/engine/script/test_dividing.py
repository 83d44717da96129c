"""`up --sites` and `simulate` divide a script's training data, before the script makes its schedule."""

from contextlib import closing
from pathlib import Path

import numpy
import pytest

from murmur import Script, simulate
from murmur.protocol.errors import OperatorError
from tests.scripts import write

pytestmark = pytest.mark.slow

# Each weight counts how often its row was read. The sites' mean is 1/3 everywhere if they have divided the 24 rows.
COUNTING = """
import numpy, torch
from torch.utils.data import *
import murmur

class Rows(Dataset):
    def __len__(self):
        return 24

    def __getitem__(self, row):
        return [range(24)[row]]

class Batches(list):
    pass

class Own:
    __len__ = lambda self: len(self.batches)
    __iter__ = lambda self: iter(self.batches)

    def __init__(self, batches):
        self.batches = batches

class Arrow:  # behaves like Hugging Face's Dataset
    __module__ = "datasets.arrow_dataset"
    __len__ = lambda self: len(self.rows)
    __getitem__ = lambda self, row: [self.rows[row]]
    select = lambda self, rows, **_: Arrow([self.rows[row] for row in rows])

    def __init__(self, rows):
        self.rows = rows

    def __del__(self):
        del self.rows

rows = torch.arange(24)
{}
planned_steps = len(loader)
test = DataLoader(TensorDataset(rows.clone()), 4)
model = torch.nn.Embedding.from_pretrained(torch.zeros(24, 1))
for epoch in murmur.epochs(range(1), model, data):
    assert len(list(loader)) == planned_steps and len(list(test)) == 6
    for batch in loader:
        for row in batch[0]:
            model.weight[row] += 1
"""
UNIFORM = {"weighting": "uniform"}


def counts(set_up: str, folder: Path, source: str = COUNTING) -> list[float]:
    history = simulate(write(folder, source.format(set_up)), clients=3, strategy=UNIFORM)
    return [round(3 * count, 3) for count in history.state_dict()["weight"].flatten().tolist()]


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    "set_up",
    [
        "data = loader = DataLoader(TensorDataset(rows), 4, shuffle=True)",
        "data = Rows(); loader = DataLoader(data, 4); assert len(data) == 8 or len(loader) == 6",
        "data = loader = DataLoader(random_split(Rows(), [24, 0])[0], 4)",
        "data = loader = DataLoader([[row] for row in rows], 4)",
        "data = Rows(); loader = DataLoader(data, 4, sampler=DistributedSampler(data, 1, 0))",
        "data = loader = DataLoader(Rows(), 4, sampler=SubsetRandomSampler(range(24)))",
        "data = loader = DataLoader(Rows(), 4, sampler=WeightedRandomSampler(rows + 1, 24, replacement=False))",
        "data = loader = DataLoader(Rows(), batch_sampler=Batches(rows.view(6, 4).tolist()))",
        "loader = DataLoader(Rows(), 4); data = {'train': loader, 'val': None}",
        "data = loader = Own(DataLoader(Rows(), 4, shuffle=True))",
        "data = loader = DataLoader(Rows(), 4); DataLoader(Rows(), shuffle=True).dataset[23]",
        "data = (rows, rows.clone()); loader = [[rows]]",
        "data = rows; loader = [[rows]]",
        "data = rows.view(2, 12)\nloader = [[column] for column in data.T]",
        "data = loader = DataLoader(TensorDataset(rows, torch.from_numpy(numpy.zeros((24, 3))[:, [-1]])))",
        "data = loader = DataLoader(Arrow(range(24)), 4)",
        "other = -rows\ndata = (rows, other); loader = [[batch] for batch in rows.split(4)]",
        "loader = [[rows[start : start + 1]] for start in range(len(rows))]; data = rows",
    ],
)
def test_each_row_is_at_one_site_and_the_test_data_stays_whole(set_up: str, tmp_path: Path, caplog):
    source = COUNTING.replace("rows.clone()), 4)", "torch.arange(24)), 4)")
    assert counts(set_up, tmp_path, source) == [1] * 24
    assert not caplog.text


def test_a_tuple_is_divided_by_the_documented_rule_and_a_text_into_consecutive_parts(tmp_path: Path):
    def first_share(data: str) -> list[int]:
        script = Script(write(tmp_path, COUNTING.format(f"data = {data}; loader = []")))
        script.take_share(0, 3)
        with closing(script):
            return [int(script.data("train")[row]) for row in range(8)]

    assert first_share("(rows,)") == numpy.flatnonzero(numpy.random.default_rng(0).permutation(24) % 3 == 0).tolist()
    assert first_share("rows") == [*range(8)]


def test_an_own_loader_is_divided_by_batches_and_counted_by_rows(tmp_path: Path):
    source = COUNTING.replace("for batch in loader", "for batch in data")
    assert counts("data = Own([[batch] for batch in rows.split(5)]); loader = []", tmp_path, source) == [1] * 24
    with closing(Script(tmp_path / "train.py")) as script:
        assert len(script.data("train")) == 24


def test_a_sampler_of_test_rows_in_the_same_data_set_stays_whole(tmp_path: Path):
    source = COUNTING.replace("TensorDataset(rows.clone()), 4", "loader.dataset, sampler=range(18, 24)")
    set_up = "data = loader = DataLoader(Rows(), 4, sampler=SubsetRandomSampler(range(18)))"
    assert counts(set_up, tmp_path, source) == [1] * 18 + [0] * 6


def test_arrays_are_divided_together_with_their_earlier_copies(tmp_path: Path):
    set_up = "x = numpy.arange(1, 25); copy = torch.tensor(x)\ny = x % 2\ndata = x, y; loader = [[copy[: len(y)] - 1]]"
    assert counts(set_up, tmp_path, COUNTING.replace("rows.clone()", "torch.arange(24)")) == [1] * 24


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("first", ["numpy.arange(1, 25)", "rows + 1"])
def test_a_tensor_may_be_copied_after_it_has_its_values(first: str, tmp_path: Path):
    set_up = f"x = {first}\nx = torch.as_tensor(x).clone()\ndata = (x,); loader = [[x - 1]]"
    assert counts(set_up, tmp_path, COUNTING.replace("rows.clone()", "torch.arange(24)")) == [1] * 24


def test_a_loader_that_is_made_in_the_loop_gets_the_share(tmp_path: Path):
    source = COUNTING.replace("for batch in loader", "for batch in DataLoader(data, 4)")
    assert counts("data = Rows(); loader = []", tmp_path, source) == [1] * 24


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("data", ["numpy.arange(24)", "rows[:, None]"])  # `rows` may be the second one's labels
def test_data_that_cannot_be_divided_stays_whole_with_a_warning(data: str, tmp_path: Path, caplog):
    assert counts(f"data = {data}; loader = [[data]]", tmp_path) == [3] * 24
    assert caplog.text.count("every site trains on all of it") == 1


@pytest.mark.release
def test_data_that_cannot_be_divided_is_refused_with_a_partition(tmp_path: Path):
    script = write(tmp_path, COUNTING.format("data = numpy.arange(24); loader = [[data]]"))
    with pytest.raises(OperatorError, match="a partition needs a DataLoader"):
        simulate(script, clients=3, partition="quantity")


def test_a_split_that_differs_in_each_start_is_refused(tmp_path: Path):
    set_up = "data = loader = DataLoader(Subset(Rows(), numpy.random.default_rng().permutation(24)), 4)"
    with pytest.raises(OperatorError, match="another order"):
        counts(set_up, tmp_path)

"""The code in a model's card gives what the script's own model gives for a raw row."""

from contextlib import closing
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from murmur import Script
from murmur.engine.inspect.profile import profile_of
from murmur.engine.model.files import initial_model
from murmur.protocol.recipes.choices import Choices
from murmur.web.run.model_use import use_section
from tests.cards import predict_function
from tests.scripts import write

pytestmark = pytest.mark.slow

START = """
import argparse
from collections import Counter
import numpy as np, pandas as pd, torch, murmur
import torch.nn.functional as F
from safetensors.torch import save_file
from sklearn.compose import ColumnTransformer
from sklearn.impute import SimpleImputer
from sklearn.preprocessing import LabelEncoder, OneHotEncoder, StandardScaler
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

args = argparse.Namespace(hidden=5)
device = torch.device("cpu")
random = np.random.default_rng(0)
table = pd.DataFrame({"age": random.normal(60, 9, 40), "bmi": random.normal(25, 4, 40), "sex": ["f", "m"] * 20})
table["outcome"] = ["ill", "well", "well", "gone"] * 10
"""
LOOP = """
def train(model, x, y):
    save_file({"output": model.eval()(x[:1]).detach().softmax(1)}, __file__ + ".expected")
    loader = DataLoader(TensorDataset(x[5:], y[5:]), 8, shuffle=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for epoch in murmur.epochs(range(2), model, loader):
        for inputs, targets in loader:
            F.cross_entropy(model(inputs), targets).backward()
            optimizer.step()

train(net, torch.as_tensor(x), torch.as_tensor(y))
"""
ARRAY = """
WIDTH = 2
class Net(nn.Module):
    def __init__(self, hidden, classes):
        super().__init__()
        self.first = nn.Linear(WIDTH, hidden)
        self.last = nn.Linear(hidden, classes)

    def forward(self, x):
        return self.last(F.relu(self.first(x.to(device))))

imputer = murmur.shared(SimpleImputer())
scaler = murmur.shared(StandardScaler())
x = scaler.fit_transform(imputer.fit_transform(table[["bmi", "age"]].values)).astype("float32")
encoder = murmur.shared(LabelEncoder())
y = encoder.fit_transform(table["outcome"])
net = Net(args.hidden, len(encoder.classes_)).to(device)
"""
FRAME = """
parts = [("numbers", StandardScaler(), ["age"]), ("sex", OneHotEncoder(), ["sex"])]
columns = murmur.shared(ColumnTransformer(parts))
x = columns.fit_transform(table).astype("float32")
classes = murmur.shared(sorted(set(table["outcome"])))
y = [classes.index(name) for name in table["outcome"]]
net = nn.Sequential(nn.Linear(x.shape[1], 4), nn.Tanh(), nn.Linear(4, 1))
net[2] = nn.Linear(4, len(classes))
"""
MEAN = """
raw = table[["age", "bmi"]].to_numpy("float32")
mean = murmur.shared(raw.mean(0))
sd = murmur.shared(raw.std(0))
x = (raw - mean) / sd
labels = murmur.shared(sorted(set(table["outcome"])))
y = [labels.index(name) for name in table["outcome"]]
net = nn.Linear(2, 3)
"""
TOKENS = """
class Bag(nn.Module):
    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(30, 3)

    def forward(self, tokens):
        return self.words(tokens).mean(1)

x = np.arange(280).reshape(40, 7) % 30
y = np.arange(40) % 3
net = Bag()
"""
FIRST_ROW = {"age": 61.13157198984054, "bmi": 19.963737871583518, "sex": "f"}


def card_of(source: str, folder: Path) -> str:
    with closing(Script(write(folder, START + source + LOOP))) as script:
        layout = initial_model(script, 0, folder / "model.safetensors")
        return "\n".join(use_section("model.safetensors", profile_of(script, Choices(chosen={})), layout))


def expected_in(folder: Path) -> list[float]:
    return load_file(folder / "train.py.expected")["output"][0].tolist()


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    ("source", "columns"),
    [
        (ARRAY, "`bmi`, `age`"),
        (FRAME, "`age`, `sex`"),
        (MEAN, "`age`, `bmi`"),
    ],
    ids=["array", "frame", "mean"],
)
def test_the_card_predicts_a_raw_row(source: str, columns: str, tmp_path: Path):
    card = card_of(source, tmp_path)
    assert f"Columns, in this order: {columns}." in card
    (probabilities,) = predict_function(card, tmp_path)([FIRST_ROW])  # without its outcome
    assert [*probabilities] == ["gone", "ill", "well"]
    assert [*probabilities.values()] == pytest.approx(expected_in(tmp_path), abs=1e-5)


@pytest.mark.release
def test_a_step_that_murmur_has_not_seen_is_not_left_out(tmp_path: Path):
    card = card_of(MEAN.replace("x = (raw - mean) / sd", "x = np.tanh((raw - mean) / sd)"), tmp_path)
    assert "predict(rows)" not in card and "as the script's data set prepares them, with the shared values" in card


@pytest.mark.release
def test_a_model_of_tokens_takes_any_length(tmp_path: Path):
    card = card_of(TOKENS, tmp_path)
    assert "- Input: int64 of shape [batch, any]." in card
    (probabilities,) = predict_function(card, tmp_path)(torch.arange(7)[None])
    assert probabilities == pytest.approx(expected_in(tmp_path))


@pytest.mark.release
@pytest.mark.parametrize(
    "building",
    [
        "net = Bag()\nfor row in x:\n    net.words = nn.Embedding(30 + row.ndim * row.sum() % 1, 3)",
        "net = Bag()\nnet.words.register_forward_hook(lambda layer, inputs, output: 2 * output)",
    ],
    ids=["needs data", "changed by a call"],
)
def test_a_model_that_its_assignments_do_not_give_is_left_to_the_reader(building: str, tmp_path: Path):
    assert "model = ...  # build it as the script does" in card_of(TOKENS.replace("net = Bag()", building), tmp_path)

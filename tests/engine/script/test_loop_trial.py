"""`test=` gives metrics only if the script's loop shows how to measure its model."""

import json
from contextlib import closing
from pathlib import Path

import pytest
import torch

from murmur import Script, simulate
from murmur.engine.model.files import layout_of
from murmur.engine.script.inside.output_meaning import CLASSES, LOG_ODDS, VALUES, Reading, meanings_of
from murmur.protocol.errors import OperatorError
from murmur.protocol.library import library_of, unpack
from tests.scripts import write

SCRIPT = """
import random, numpy, torch, murmur
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
inputs = torch.randn(80, 2)
targets = (inputs.sum(1) > 0).long()
model = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear(2, 2))
data = DataLoader(TensorDataset(inputs, targets), 8, shuffle=True)
batches = data
{set_up}
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for epoch in murmur.epochs(range(2), model, data, {measure}):
    for x, y in batches:
        {before}
        optimizer.zero_grad()
        ({loss}).backward()
        optimizer.step()
"""
SCALED = "F.cross_entropy(model((x - 120) / 15), y)"
BINARY = "model = torch.nn.Linear(2, 1)"
TABLES = "data = inputs, targets; batches = [(inputs[rows], targets[rows]) for rows in torch.randperm(80).split(8)]"
IMAGES = """
inputs = torch.rand(80, 1, 4, 4); targets = {}
model = torch.nn.Conv2d(1, 1, 1); data = batches = DataLoader(TensorDataset(inputs, targets), 8)
"""
MIXUP = "share = numpy.random.beta(1, 1); other = torch.randperm(8); out = model(share * x + (1 - share) * x[other])"


def script_in(folder: Path, **parts: str) -> Script:
    usual = {"set_up": "", "before": "", "loss": "F.cross_entropy(model(x), y)", "measure": "test=(inputs, targets)"}
    return Script(write(folder, SCRIPT.format(**usual | parts)))


@pytest.mark.parametrize(
    ("loss", "reads", "expected"),
    [
        (lambda output, y: (output - y).square().mean(), (), {VALUES}),
        (lambda output, y: (3 * output - y).square().mean(), (), set()),
        (lambda output, y: (output.sigmoid() - y).abs().mean(), [LOG_ODDS], {LOG_ODDS}),
        (lambda output, y: (output.sigmoid() - (1 - y)).abs().mean(), [LOG_ODDS], set()),
    ],
)
def test_the_gradient_shows_what_a_hand_written_loss_compares(loss, reads: list[str], expected: set[str]):
    output = torch.tensor([1.0, -2.0, 0.5], requires_grad=True)
    target = torch.tensor([0.0, 1.0, 1.0])
    loss(output, target).backward()
    readings = [Reading(meaning, output, None) for meaning in reads]
    assert meanings_of(output.detach(), target, readings, output.grad) == expected


def test_a_loss_of_changed_outputs_shows_no_meaning():
    output = torch.tensor([[1.0, -2.0]])
    target = torch.tensor([1])
    assert meanings_of(output, target, [Reading(CLASSES, output, target)], None) == {CLASSES}
    assert not meanings_of(output, target, [Reading(CLASSES, output / 2, target)], torch.tensor([[1.0, -1.0]]))


@pytest.mark.release
@pytest.mark.parametrize(
    ("parts", "metric"),
    [
        ({"before": "x = x + 0.1 * torch.randn_like(x)"}, "accuracy"),
        ({"before": "x = x.flip(1) if random.random() < 0.5 else x"}, "accuracy"),
        ({"before": "x = torch.where(torch.rand(8, 1) < 0.5, x.flip(1), x)"}, "accuracy"),
        (
            {"before": MIXUP, "loss": "share * F.cross_entropy(out, y) + (1 - share) * F.cross_entropy(out, y[other])"},
            "accuracy",
        ),
        ({"loss": "-model(x).log_softmax(1).gather(1, y[:, None]).mean()"}, "accuracy"),
        ({"set_up": BINARY, "loss": "F.binary_cross_entropy(model(x).sigmoid()[:, 0], y.float())"}, "accuracy"),
        ({"set_up": BINARY, "loss": "(model(x)[:, 0] - y).square().mean()"}, "mae"),
        ({"set_up": TABLES}, "accuracy"),
        ({"set_up": "model = torch.compile(model, backend='eager')"}, "accuracy"),
        ({"set_up": "model = torch.nn.parallel.DistributedDataParallel(model)"}, "accuracy"),
        (
            {
                "set_up": IMAGES.format("(inputs > 0.5).float()"),
                "before": "p = model(x).sigmoid()",
                "loss": "-(p * y).sum() / (p + y).sum()",
            },
            "dice",
        ),
        ({"before": "x /= 255"}, None),
        ({"before": "x = x / 255 + 0.1 * torch.randn_like(x)"}, None),
        ({"before": "y = 1 - y"}, None),
        ({"before": "out = model(x); out.softmax(1)", "loss": "F.cross_entropy(out / 2, y)"}, None),
        ({"set_up": BINARY, "loss": "F.mse_loss(model(x)[:, 0], y / 10)"}, None),
        ({"set_up": TABLES, "loss": SCALED}, None),
        ({"set_up": IMAGES.format("inputs / 2"), "loss": "(model(x) - y).square().mean()"}, None),
    ],
)
def test_only_what_the_loop_shows_is_measured(parts: dict[str, str], metric: str | None, tmp_path: Path):
    with closing(script_in(tmp_path, **parts)) as script:
        assert {*script.metric_names()} - {"loss"} == {metric} - {None}


@pytest.mark.slow
def test_a_loop_that_scales_its_batches_trains_without_metrics(tmp_path: Path, caplog):
    history = simulate([script_in(tmp_path, loss=SCALED)])
    assert history.rounds
    assert not history.final
    assert "`evaluate`" in caplog.text
    with closing(script_in(tmp_path, loss=SCALED)) as script, pytest.raises(OperatorError, match="can't measure"):
        script.predict(script.model())


@pytest.mark.release
def test_evaluate_measures_such_a_loop(tmp_path: Path):
    measure = "evaluate=lambda: {'accuracy': (model((inputs - 120) / 15).argmax(1) == targets).float().mean()}"
    assert "accuracy" in simulate([script_in(tmp_path, loss=SCALED, measure=measure)]).final


@pytest.mark.release
def test_the_trial_does_not_change_the_model(tmp_path: Path):
    noisy = {"before": "x = x + torch.randn_like(x)"}
    with_trial, without = (
        simulate([script_in(tmp_path, **noisy, measure=measure)], seed=0).state_dict()
        for measure in ("test=(inputs, targets)", "")
    )
    torch.testing.assert_close(with_trial, without, rtol=0, atol=0)


@pytest.mark.release
@pytest.mark.parametrize(
    ("outputs", "labels", "expected"),
    [(1, "torch.rand(8)", "regression"), (3, "torch.ones(8, 3)", "multi_label_classification")],
)
def test_a_librarys_folder_has_its_problem_type(outputs: int, labels: str, expected: str, tmp_path: Path):
    source = f"""
import torch, murmur, transformers as hf
sizes = dict(vocab_size=5, hidden_size=8, num_hidden_layers=1, num_attention_heads=1, intermediate_size=8)
model = hf.BertForSequenceClassification(hf.BertConfig(num_labels={outputs}, **sizes))
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.ones(8, 2).long(), {labels}), 4)
for epoch in murmur.epochs(range(2), model, loader, test=loader):
    for tokens, labels in loader:
        model(input_ids=tokens, labels=labels).loss.backward()
"""
    with closing(Script(write(tmp_path, source))) as script:
        folder = library_of(layout_of(script.model())).folder
        assert "loss" in script.metric_names()
    assert json.loads(unpack(folder.files["config.json"]))["problem_type"] == expected

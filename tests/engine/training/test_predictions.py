"""Tasks of the usual kinds have predictions without code of their own."""

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

from murmur.engine.model.files import write_model
from murmur.engine.session import Session
from murmur.engine.task.error_text import public_text
from murmur.engine.task.job import Job
from murmur.engine.training.predictions import predict
from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.recipes.training import Train

pytestmark = pytest.mark.also_on_gpu

LOGITS = torch.randn(10, 3, 2, 2, generator=torch.Generator().manual_seed(0))
ROWS, CLASSES = LOGITS[:, :, 0, 0], torch.arange(10) % 3
ONE, LABELS, MASKS = ROWS[:, 0], CLASSES.clamp(max=1).float(), LOGITS.flip(0).argmax(1)


def predicted(folder: Path, outputs: torch.Tensor, targets: torch.Tensor, **members: object) -> Predictions:
    def model() -> nn.Module:
        module = nn.Dropout()  # returns its inputs, but only in evaluation mode
        module.weight = nn.Parameter(torch.zeros(1))
        return module

    task = SimpleNamespace(model=model, data=lambda split: TensorDataset(outputs, targets), **members)
    write_model(model(), file := folder / "model")
    same = {"mu": 0, "metrics": (), "seed": 0, "round": 1, "client": "a", "id": "1", "update": folder / "update"}
    job, session = Job(kind="evaluate", model=file, train=Train(batch_size=3), **same), Session()
    session.load(task, job)
    return predict(session, job)


@pytest.mark.parametrize(
    ("criterion", "outputs", "targets", "expected"),
    [
        (nn.BCEWithLogitsLoss(), ONE, LABELS, ("binary", ONE, LABELS)),
        (nn.BCELoss(), ONE.sigmoid(), LABELS, ("binary", ONE, LABELS)),
        (lambda o, t: F.binary_cross_entropy(o.sigmoid(), t), ONE, LABELS, ("binary", ONE, LABELS)),
        (nn.BCEWithLogitsLoss(), ROWS, (ROWS.flip(0) > 0).float(), ("binary", ROWS, ROWS.flip(0) > 0)),
        (nn.CrossEntropyLoss(), ROWS[:, :2], LABELS.long(), ("binary", ROWS[:, 1] - ONE, LABELS)),
        (nn.NLLLoss(), ROWS.log_softmax(1), CLASSES, ("classes", ROWS, CLASSES)),
        (lambda o, t: -o[range(len(t)), t].mean(), ROWS.softmax(1), CLASSES, ("classes", ROWS, CLASSES)),
        (lambda o, t: -o.gather(1, t).mean(), ROWS, CLASSES[:, None], ("classes", ROWS, CLASSES)),
        (nn.MSELoss(), ONE, LABELS, ("regression", ONE, LABELS)),
        (nn.CrossEntropyLoss(), LOGITS, MASKS, ("segmentation", LOGITS, MASKS)),
        (
            lambda o, t: (o * t).mean(),
            LOGITS.sigmoid(),
            LOGITS.flip(0) > 0,
            ("segmentation", LOGITS, LOGITS.flip(0) > 0),
        ),
    ],
    ids=range(11),
)
def test_the_kind_follows_from_the_loss_and_the_shapes(tmp_path: Path, criterion, outputs, targets, expected):
    got, wanted = predicted(tmp_path, outputs, targets, criterion=criterion), Predictions.of(*expected)
    assert got.kind == wanted.kind
    np.testing.assert_allclose([got.predicted, got.actual], [wanted.predicted, wanted.actual], atol=1e-5)


def test_tokens_have_the_sum_of_their_losses_without_the_ignored_ones(tmp_path: Path):
    logits, targets = torch.tensor([0.5, 0.25, 0.25]).log().expand(2, 3, 3), torch.tensor([[0, 1, -100], [-100, -1, 2]])
    own = {
        "loss": lambda output, target: output.sum(),
        "predictions": lambda output, target: ("tokens", output, target),
    }
    got = predicted(tmp_path, logits, targets, **own)
    np.testing.assert_allclose([got.predicted[:, 0], got.actual[:, 0]], [np.log([8, 4]), [2, 1]], rtol=1e-6)
    with pytest.raises(OperatorError, match=r"logits \(N, T, V\)"):
        predicted(tmp_path, logits, targets[:, 1:], **own)


def test_another_task_names_its_kind_and_its_people(tmp_path: Path):
    own = {"criterion": lambda output, target: (output - target).exp().mean()}
    with pytest.raises(OperatorError, match=r"give the task a method predictions\(output, target\)"):
        predicted(tmp_path, ONE, LABELS, **own)
    own |= {"predictions": lambda output, target: ("binary", -output, target), "groups": lambda _: [*"aabbbcdeea"]}
    got = predicted(tmp_path, ONE, LABELS, **own)
    assert (got.predicted[:, 0].tolist(), got.people.tolist()) == ((-ONE).tolist(), [0, 0, 1, 1, 1, 2, 3, 4, 4, 0])
    assert got.people_known == "all"
    assert predicted(tmp_path, ONE, LABELS, **own | {"groups": lambda _: None}).people_known == "none"


@pytest.mark.parametrize(
    ("kind", "outputs", "targets"),
    [
        ("binary", ONE.sigmoid(), LABELS),
        ("findings", ONE.sigmoid(), LABELS / LABELS),
        ("classes", ROWS.softmax(1), CLASSES),
    ],
)
def test_probabilities_instead_of_logits_are_refused_with_the_cause(tmp_path: Path, kind, outputs, targets):
    own = {"criterion": nn.BCELoss(), "predictions": lambda output, target: (kind, output, target)}
    with pytest.raises(OperatorError, match="look like probabilities"):
        predicted(tmp_path, outputs, targets, **own)
    with pytest.raises(OperatorError) as error:
        predicted(tmp_path, outputs * torch.nan, targets, **own)
    assert public_text(error.value).endswith("contain NaN")

"""Every form of batch and data set that a script could move to a GPU trains as it does on a CPU."""

import pytest
import torch
from torch import nn
from torch.nn.utils import rnn
from torch.utils.data import Subset, TensorDataset

from murmur.clients.trainer.trainer import Trainer
from murmur.engine.compute.devices import CPU, move
from murmur.engine.data.batches import load
from murmur.protocol.errors import OperatorError
from tests.gpu import batch_tasks
from tests.gpu.batch_tasks import (
    CLASSES,
    FEATURES,
    FORMS,
    TRANSPARENT_FORMS,
    AllWrapped,
    Plain,
    SparseEmbedding,
    WrappedInputs,
)
from tests.gpu.training import GPU, assert_alike, make_job, read_update, train
from tests.gpu.usage import skip_on_one_gpu

pytestmark = pytest.mark.gpu


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("form", FORMS)
def test_inputs_of_any_form_train_like_tensors(form):
    assert_alike(train(WrappedInputs(form), micro_batch=3), train(Plain(), "cpu"))


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("form", TRANSPARENT_FORMS)
def test_outputs_and_targets_in_containers_are_joined_and_scored_like_tensors(form):
    assert_alike(train(AllWrapped(form), micro_batch=3), train(Plain(), "cpu"))


def test_an_object_that_cannot_be_joined_is_named():
    with pytest.raises(OperatorError, match="a Graph in the output or target can't be joined"):
        train(AllWrapped("object with to"), micro_batch=3)


@pytest.mark.release
def test_two_ranks_exchange_dataclasses(tmp_path):
    skip_on_one_gpu()
    task = AllWrapped("dataclass")
    job = make_job(task, tmp_path)
    with Trainer(f"{batch_tasks.__file__}:AllWrapped", {"form": "dataclass"}, processes=2, workdir=tmp_path) as trainer:
        score_sum, examples = trainer.run(job).metrics["score"]

    expected = train(Plain(), "cpu")
    torch.testing.assert_close(read_update(job), expected.update, rtol=1e-4, atol=1e-6)
    assert score_sum / examples == pytest.approx(expected.metrics["score"], rel=1e-4)


@pytest.mark.release
def test_two_ranks_train_a_sparse_embedding(tmp_path):
    skip_on_one_gpu()
    job = make_job(SparseEmbedding(), tmp_path)
    with Trainer(f"{batch_tasks.__file__}:SparseEmbedding", {}, processes=2, workdir=tmp_path) as trainer:
        trainer.run(job)
    torch.testing.assert_close(read_update(job), train(SparseEmbedding(), "cpu").update, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("form", FORMS)
def test_moving_keeps_the_class_and_leaves_the_original_where_it_is(form):
    wrap, read = FORMS[form]
    batch = wrap(FEATURES)
    moved = move(batch, torch.device(GPU))

    assert type(moved) is type(batch)
    assert read(moved).is_cuda
    assert read(batch).is_cpu
    assert read(move(moved, CPU)).equal(FEATURES)  # without waiting for the copy


class Stored(Plain):
    """A script for small data puts the model and all data on the GPU once."""

    def __init__(self, form):
        self.form = form

    def model(self):
        return super().model().to(GPU)

    def data(self, split):
        dataset = TensorDataset(FEATURES.to(GPU), CLASSES.to(GPU))
        if self.form == "subset":
            return Subset(dataset, torch.arange(20, device=GPU))
        return [*dataset] if self.form == "list" else dataset

    def labels(self, split):
        return CLASSES.to(GPU)


@pytest.mark.release
@pytest.mark.parametrize("balanced", [False, True])
@pytest.mark.parametrize("form", ["tensors", "subset", "list"])
def test_data_and_a_model_that_are_already_on_the_gpu_train_alike(form, balanced):
    assert_alike(train(Stored(form), balanced=balanced), train(Plain(), "cpu", balanced=balanced))


@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.parametrize("workers", [0, 1])
def test_batches_are_pinned_whatever_their_form(workers):
    pieces = torch.arange(20).split(10)
    collate = WrappedInputs("dataclass").collate
    for inputs, target in load(Plain().data("train"), pieces, collate=collate, workers=workers, pin=True):
        assert inputs.values.is_pinned() and target.is_pinned()
    for inputs, target in load(Plain().data("train"), pieces, pin=True):
        assert inputs.is_pinned() and target.is_pinned()


class Recurrent(nn.GRU):
    def forward(self, values, lengths):
        packed = rnn.pack_padded_sequence(values, lengths, batch_first=True, enforce_sorted=False)
        return super().forward(packed)[1][0]


class Sequences(Plain):
    def model(self):
        return Recurrent(1, 2)

    def data(self, split):
        return [((FEATURES[row, :, None], 1 + row % 4), CLASSES[row]) for row in range(20)]


def test_the_lengths_of_packed_sequences_may_be_part_of_the_batch():
    assert_alike(train(Sequences()), train(Sequences(), "cpu"))

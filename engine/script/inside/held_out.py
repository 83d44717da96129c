"""Runs a script's model on its test data, for metrics, evaluations and ONNX."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, Dataset, DistributedSampler, RandomSampler, SubsetRandomSampler, TensorDataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.metrics import Totals
from murmur.protocol.script_warnings import WHY_UNMEASURABLE, Warn

from ...compute.devices import CPU, move
from ...compute.trees import change_tensors
from ...data.sources import is_map_style
from ...loss.criterion import KnownLoss
from ...model.onnx import EXAMPLE_ROWS
from ...task.check_result import warning
from ...training.predictions import infer_predictions, to_numpy
from .execution import Execution
from .model_calls import OneArgument, split_batch
from .output_meaning import CLASSES, main_output
from .training_data import as_dataset, count_examples, parts_of

BATCH_SIZE = 64  # for data without a loader


class Unmeasurable(OperatorError):
    """Murmur would have to guess what a script's model predicts."""


class HeldOutData:
    """The argument `test` of `epochs`, or a trainer's validation data. `Execution.use` says how to measure it."""

    def __init__(self, script: Execution) -> None:
        self._script = script
        self._data = script.loop.test
        self._model = OneArgument(_network_of(script.model))

    @property
    def has_whole_model(self) -> bool:
        """Whether `call` runs the script's model itself, and not a network in it."""
        return self._model.model is self._script.model

    def count(self) -> int:
        """Return the number of examples, or 0 if only a pass over the data would show it."""
        has_length = isinstance(self._data, tuple) or is_map_style(getattr(self._data, "dataset", self._data))
        return count_examples(self._data) if has_length else 0

    def predict(self) -> Predictions:
        if self._data is None:
            remedy = "add test=test_loader to murmur.epochs"
            if self._script.loop.frame is None:
                remedy = "give the trainer one validation set with an index"
            raise OperatorError(f"the script names no test data: {remedy}").without_data()

        use = self._script.use
        if not use.meaning:
            raise _unmeasurable(WHY_UNMEASURABLE)
        network = self._script.model.get_submodule(use.network)
        loss = KnownLoss(getattr(F, use.meaning), (), (), {"reduction": "mean"})

        parts: list[Predictions] = []
        for inputs, target in self.batches(self._data, network):
            output = main_output(self.call(inputs, network))
            if use.meaning == CLASSES and output is not None and target.shape != output.shape:
                target = target.long()
            try:
                kind, *values = infer_predictions(output, target, loss)
            except OperatorError:
                raise _unmeasurable(WHY_UNMEASURABLE) from None
            try:
                parts.append(Predictions.of(kind, *map(to_numpy, values)))
            except OperatorError as error:
                raise _unmeasurable(error.detail) from None
        return Predictions.joined(parts)

    def metrics(self) -> Totals:
        """Return the main metrics, with a loss that has no class weights. Of several processes, the first counts."""
        try:
            predictions = self.predict()
        except Unmeasurable:
            self._script.findings.add(warning(Warn.NOT_MEASURED, self._script.loop_place))
            return {}
        share = float(self._script.ranks.rank == 0)
        return {name: (share * values.sum(), share * values.size) for name, values in _scores(predictions).items()}

    def first_batch(self) -> object:
        return None if self._data is None else next(iter(_as_loader(self._data)), None)

    def for_onnx(self) -> tuple[nn.Module, Any]:
        """Return the model with one argument, and a few inputs from the test data, or else from the training data."""
        data = self._script.loop.data if self._data is None else self._data
        inputs, _ = next(self.batches(data))
        inputs = change_tensors(inputs, lambda tensor: tensor[[0, 0]] if len(tensor) == 1 else tensor[:EXAMPLE_ROWS])
        self._model.eval()
        self.call(inputs)
        return self._model, inputs

    def call(self, inputs: Any, network: nn.Module | None = None) -> Any:
        try:
            return (self._model if network is None else OneArgument(network))(inputs)
        except (RuntimeError, TypeError, ValueError) as error:
            error.add_note(
                "Murmur passes all values of a batch but the last to the model: prepare them in the data set or in the "
                "model's forward, or give murmur.epochs a function `evaluate` instead of `test`"
            )
            raise

    def batches(self, data: Any, network: nn.Module | None = None) -> Iterator[tuple[Any, Any]]:
        """Yield inputs with the device and the precision of the model, and targets."""
        weights = (weight for weight in self._script.model.parameters() if weight.is_floating_point())
        weight = next(weights, torch.zeros(0, device=CPU))
        network = self._model.model if network is None else network
        for batch in _as_loader(data):
            inputs, target = move(split_batch(batch, network, self._script.use.keywords), weight.device)
            yield change_tensors(inputs, lambda value: value.to(weight) if value.is_floating_point() else value), target


def _unmeasurable(cause: str) -> OperatorError:
    return Unmeasurable(
        f"Murmur can't measure the script's test data: {cause}. Move such steps into the data set or the model, or "
        "train with a function `evaluate` for your own metrics"
    ).without_data()


def _network_of(model: nn.Module) -> nn.Module:
    """Return the model, or its one network if it has no `forward`, like many a LightningModule."""
    networks = [child for child in model.children() if next(child.parameters(), None) is not None]
    lacks_forward = type(model).forward.__qualname__ in ("_forward_unimplemented", "LightningModule.forward")
    return networks[0] if lacks_forward and len(networks) == 1 else model


def _as_loader(data: Any) -> Iterable[Any]:
    """Return batches of all of the site's examples, also where each process has a loader for a part of them."""
    parts = parts_of(data)
    if all(isinstance(part, Tensor | np.ndarray) for part in parts):
        return DataLoader(TensorDataset(*map(torch.as_tensor, parts)), BATCH_SIZE)
    first = parts[0] if isinstance(data, tuple | list | Mapping) else data  # a wrapper may prepare the batches
    if isinstance(first, DataLoader) and isinstance(first.sampler, DistributedSampler):
        return DataLoader(first.dataset, first.batch_size, collate_fn=first.collate_fn)
    drops_rows = isinstance(first, DataLoader) and first.drop_last and as_dataset(first) is not None
    if drops_rows or _is_shuffled(first):  # predictions are of all rows, in their order
        return DataLoader(as_dataset(first), first.batch_size, collate_fn=first.collate_fn)
    if isinstance(first, int):
        raise OperatorError("the script names no data: add test=test_loader to murmur.epochs")
    return DataLoader(first, BATCH_SIZE) if isinstance(first, Dataset) else first


def _is_shuffled(loader: Any) -> bool:
    """Return whether a loader has each of its rows once, but in a random order."""
    is_plain = isinstance(loader, DataLoader) and loader.batch_size is not None
    return is_plain and isinstance(loader.sampler, RandomSampler | SubsetRandomSampler)


def _scores(predictions: Predictions) -> dict[str, Any]:
    """Return the values whose means are the metrics."""
    predicted = predictions.predicted
    actual = predictions.actual
    if predictions.kind == "regression":
        return {"loss": (predicted - actual) ** 2, "mae": np.abs(predicted - actual)}
    if predictions.kind == "segmentation":
        return {"dice": predicted[actual > 0] / actual[actual > 0]}
    if predictions.kind == "classes":
        return {"loss": np.logaddexp(0, -predicted[actual == 1]), "accuracy": predictions.chosen[actual == 1]}
    return {"loss": np.logaddexp(0, predicted * (1 - 2 * actual)), "accuracy": predictions.chosen == actual}

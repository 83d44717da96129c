"""Runs a script's model on its test data, for metrics, evaluations and ONNX."""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.data import DataLoader, Dataset, DistributedSampler, RandomSampler, SubsetRandomSampler, TensorDataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.metrics import Totals
from murmur.protocol.system.callables import signature_of

from ...compute.devices import CPU, move
from ...compute.trees import change_tensors, tensors_of
from ...data.examples import TARGETS
from ...data.sources import is_map_style
from ...loss.criterion import KnownLoss
from ...model.onnx import EXAMPLE_ROWS
from ...task.check_result import yellow
from ...training.predictions import infer_predictions, to_numpy
from .execution import Execution
from .patches import Patch
from .training_data import as_dataset, count_examples, parts_of

BATCH_SIZE = 64  # for data without a loader
# The loss that a script names says what its model's outputs mean.
LOSS_WORDS: dict[Any, set[str]] = {
    F.binary_cross_entropy_with_logits: {"BCEWithLogitsLoss", "binary_cross_entropy_with_logits"},
    F.binary_cross_entropy: {"BCELoss", "binary_cross_entropy"},
    F.cross_entropy: {"CrossEntropyLoss", "cross_entropy", "NLLLoss", "nll_loss"},
    F.mse_loss: {
        "MSELoss",
        "mse_loss",
        "L1Loss",
        "l1_loss",
        "SmoothL1Loss",
        "smooth_l1_loss",
        "HuberLoss",
        "huber_loss",
    },
}
ACTIVATIONS: dict[Any, str] = {F.cross_entropy: "softmax", F.binary_cross_entropy_with_logits: "sigmoid"}
CHANGED_INPUTS = yellow(
    "metrics",
    "the script changes a batch before its model gets it, but Murmur passes test batches and ONNX inputs as they are",
    "move that step into the data set or the model, unless it is only for training",
)


class HeldOutData:
    """The argument `test` of `epochs`, or a trainer's validation data."""

    def __init__(self, script: Execution, words: frozenset[str]) -> None:
        self._script = script
        self._data = script.loop.test
        self._model = OneArgument(_network_of(script.model))
        losses = [function for function, names in LOSS_WORDS.items() if names & words]
        self._loss = KnownLoss(losses[0], (), (), {"reduction": "mean"}) if len(losses) == 1 else None
        # What turns the outputs into probabilities. Softmax also undoes the logarithm that NLLLoss needs.
        self.activation = ACTIVATIONS.get(losses[0], "") if len(losses) == 1 else ""
        self._must_compare = self._data is not None and "compile" not in words  # a hook would make it compile again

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
        parts: list[Predictions] = []
        for inputs, target in self.batches(self._data):
            output = self.call(inputs)
            try:
                kind, *values = infer_predictions(output, target, self._loss)
            except OperatorError:
                raise OperatorError(
                    "the script's loss and shapes don't show what its model predicts: give murmur.epochs a function "
                    "`evaluate` instead of `test`"
                ).without_data() from None
            parts.append(Predictions.of(kind, *map(to_numpy, values)))
        return Predictions.joined(parts)

    def metrics(self) -> Totals:
        """Return the main metrics, with a loss that has no class weights. Of several processes, the first counts."""
        predictions = self.predict()
        share = float(self._script.ranks.rank == 0)
        return {name: (share * values.sum(), share * values.size) for name, values in _scores(predictions).items()}

    def for_onnx(self) -> tuple[nn.Module, Any]:
        """Return the model with one argument, and a few inputs from the test data, or else from the training data."""
        data = self._script.loop.data if self._data is None else self._data
        inputs, _ = next(self.batches(data))
        inputs = change_tensors(inputs, lambda tensor: tensor[[0, 0]] if len(tensor) == 1 else tensor[:EXAMPLE_ROWS])
        self._model.eval()
        self.call(inputs)
        return self._model, inputs

    @contextmanager
    def comparing_inputs(self) -> Generator[None]:
        """Warn if the first call of the model in training doesn't get a tensor of its loader's batches."""
        if not self._must_compare:
            yield
            return
        self._must_compare = False
        batches: list[object] = []
        hooks = ExitStack()

        def note(load: Callable[[object], object], loader: object) -> object:
            batch = load(loader)
            batches.append(change_tensors(batch, torch.clone))
            if len(batches) > 2:  # loaders read one ahead, so the model is called in another way
                hooks.close()
            return batch

        def compare(layer: nn.Module, inputs: Any) -> None:
            if next(layer.parameters(), None) is None:  # a transform of the data set
                return
            hooks.close()
            given = next(iter(tensors_of(inputs)), None)
            if layer is self._model.model and batches and given is not None and not _is_among(given, batches):
                self._script.findings.add(CHANGED_INPUTS)

        with hooks:
            with suppress(OperatorError):  # another release of torch only costs the warning
                hooks.enter_context(Patch.NEXT_BATCH.replaced_by(note))
            hooks.enter_context(register_module_forward_pre_hook(compare))
            yield

    def call(self, inputs: Any) -> Any:
        try:
            return self._model(inputs)
        except (RuntimeError, TypeError, ValueError) as error:
            error.add_note(
                "Murmur passes all values of a batch but the last to the model: prepare them in the data set or in the "
                "model's forward, or give murmur.epochs a function `evaluate` instead of `test`"
            )
            raise

    def batches(self, data: Any) -> Iterator[tuple[Any, Any]]:
        """Yield inputs with the device and the precision of the model, and targets."""
        weights = (weight for weight in self._script.model.parameters() if weight.is_floating_point())
        weight = next(weights, torch.zeros(0, device=CPU))
        for batch in _as_loader(data):
            inputs, target = move(self._split(batch), weight.device)
            yield change_tensors(inputs, lambda value: value.to(weight) if value.is_floating_point() else value), target

    def _split(self, batch: Any) -> tuple[Any, Any]:
        if isinstance(batch, Mapping) and (target := next((key for key in TARGETS if key in batch), None)):
            tensors = {key: value for key, value in batch.items() if key != target and isinstance(value, Tensor)}
            parameters = signature_of(self._model.model.forward).parameters
            named = {key: value for key, value in tensors.items() if key in parameters}
            return named or tuple(tensors.values()), batch[target]
        if isinstance(batch, list | tuple) and len(batch) > 1:
            return batch[0] if len(batch) == 2 else tuple(batch[:-1]), batch[-1]
        raise OperatorError("a batch of the script has no inputs and target: give murmur.epochs such data as `test`")


class OneArgument(nn.Module):
    """A model whose arguments are one tensor, tuple or dict."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, inputs: Any) -> Any:
        if isinstance(inputs, Mapping):
            return self.model(**inputs)
        return self.model(*inputs) if isinstance(inputs, tuple) else self.model(inputs)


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
    if _is_shuffled(first):  # predictions are in the order of the rows
        return DataLoader(as_dataset(first), first.batch_size, collate_fn=first.collate_fn)
    if isinstance(first, int):
        raise OperatorError("the script names no data: add test=test_loader to murmur.epochs")
    return DataLoader(first, BATCH_SIZE) if isinstance(first, Dataset) else first


def _is_shuffled(loader: Any) -> bool:
    """Return whether a loader has each of its rows once, but in a random order."""
    is_plain = isinstance(loader, DataLoader) and loader.batch_size is not None
    return is_plain and isinstance(loader.sampler, RandomSampler | SubsetRandomSampler)


def _is_among(given: Tensor, batches: list[Any]) -> bool:
    return any(tensor.to(given).equal(given) for tensor in tensors_of(batches))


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

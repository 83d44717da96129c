"""Describes how a script calls its model, from a few of its training examples. It contains none of their values."""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

from torch import Tensor, nn
from torch.utils.data import DataLoader

from murmur.protocol.recipes.model_use import MAX_NAMES, ModelInput, ModelUse

from ...compute.devices import CPU, move
from ...compute.trees import change_tensors, tensors_of
from ...data.names import name_lists
from ...data.sources import is_map_style
from ...shared.pipelines import read_columns
from ...shared.values import Fitted
from .execution import Execution
from .held_out import HeldOutData
from .model_calls import OneArgument
from .model_code import code_of_model
from .output_meaning import CLASSES, LOG_ODDS, PROBABILITIES, VALUES, is_after_softmax
from .raw_rows import Way, names_of_columns, way_to_inputs
from .training_data import first_dataset, parts_of

BATCH_SIZE = 4
BATCHES = 4  # enough to see that a size varies
TOLERANCE = 0.01  # of the largest output, for a GPU's rounding
# What turns the outputs into probabilities. Softmax also undoes the logarithm that NLLLoss needs.
ACTIVATIONS = {CLASSES: "softmax", LOG_ODDS: "sigmoid"}
# A script without `test` has no trial. Then the loss that it names says what its outputs mean.
LOSS_WORDS = {
    LOG_ODDS: {"BCEWithLogitsLoss", "binary_cross_entropy_with_logits"},
    PROBABILITIES: {"BCELoss", "binary_cross_entropy"},
    CLASSES: {"CrossEntropyLoss", "cross_entropy", "NLLLoss", "nll_loss"},
    VALUES: {"MSELoss", "mse_loss", "L1Loss", "l1_loss", "SmoothL1Loss", "smooth_l1_loss", "HuberLoss", "huber_loss"},
}
_NAME_OF_CLASSES = re.compile(r"class|label|target|^(le|enc|encoder)$", re.IGNORECASE)


def describe_use(script: Execution, test: HeldOutData) -> tuple[ModelUse, str] | None:
    """Return the model's use, and its code or "". It must be in evaluation mode. None if the data has no batches."""
    batches = [inputs for inputs, _ in islice(test.batches(_ordered(script.loop.data)), BATCHES)]
    if not batches:
        return None
    inputs = batches[0]
    output = next(iter(tensors_of(test.call(inputs))))
    has_any_length = _takes_shorter(test, inputs)

    dataset = first_dataset(script.loop.data)
    outputs = output.shape[1] if output.ndim == 2 else 0
    output_shape: list[int | None] = [*output.shape[1:]]
    if has_any_length and output.ndim > 2:
        output_shape[0] = None
    activation = ACTIVATIONS.get(script.use.meaning or _named_meaning(script.source.words), "")
    classes = 2 if activation == "sigmoid" and outputs < 2 else outputs

    column_names = max(name_lists(dataset, "columns"), key=len, default=())
    class_names = next((names for names in name_lists(dataset, "classes") if len(names) == outputs), ())
    fields: dict[str, Any] = {
        "inputs": [*_inputs_of(batches, has_any_length=has_any_length)],
        "outputs": output_shape,
        "activation": activation if output.ndim <= 2 and not is_after_softmax(output) else "",
        "columns": _names_for_card(column_names),
        "classes": _names_for_card(class_names),
        "shared_classes": _shared_classes(script.values.fitted, classes),
    }
    is_table = isinstance(inputs, Tensor) and inputs.ndim == 2
    if is_table and (way := way_to_inputs(script.values.fitted, inputs.double().numpy(force=True))):
        fields |= _describe_way(way, script.values.fitted)
    tensors = script.tensors.all()
    version = {
        name: tensors[name] if name in script.tensors.complex else sent
        for name, sent in script.tensors.current().items()
    }
    return ModelUse(**fields), code_of_model(script.model, partial(_gives, output, inputs, version))


def _named_meaning(words: frozenset[str]) -> str:
    meanings = [meaning for meaning, names in LOSS_WORDS.items() if names & words]
    return meanings[0] if len(meanings) == 1 else ""


def _gives(expected: Tensor, inputs: Any, version: Mapping[str, Tensor], built: nn.Module) -> bool:
    """Return whether a model that was built on the CPU has this output, once it has the weights of a version."""
    if built.load_state_dict(version, strict=False).unexpected_keys:
        return False
    output = next(iter(tensors_of(OneArgument(built.eval())(move(inputs, CPU)))))
    difference = (output - expected.cpu()).abs().max()
    return bool(difference <= TOLERANCE * expected.abs().max().cpu())


def _ordered(data: Any) -> Any:
    """Return the training data without its loader, whose order and state must stay as they are."""
    first = parts_of(data)[0]
    if not isinstance(first, DataLoader):
        return data if isinstance(first, Tensor) or is_map_style(first) else []
    has_batches = is_map_style(first.dataset) and first.batch_sampler is not None
    return DataLoader(first.dataset, BATCH_SIZE, collate_fn=first.collate_fn) if has_batches else []


def _takes_shorter(test: HeldOutData, inputs: Any) -> bool:
    """Return whether the inputs are sequences of tokens, of which the model also takes shorter ones."""
    if all(tensor.is_floating_point() or tensor.ndim < 2 for tensor in tensors_of(inputs)):
        return False
    with suppress(RuntimeError, ValueError, IndexError):
        test.call(change_tensors(inputs, lambda tensor: tensor[:, :-1] if tensor.ndim > 1 else tensor))
        return True
    return False


def _inputs_of(batches: Sequence[Any], *, has_any_length: bool) -> Iterator[ModelInput]:
    names = [*batches[0]] if isinstance(batches[0], Mapping) else []
    for place, tensors in enumerate(zip(*map(tensors_of, batches), strict=True)):
        sizes_by_dimension = zip(*(tensor.shape for tensor in tensors), strict=True)
        shape = [sizes[0] if len({*sizes}) == 1 else None for sizes in sizes_by_dimension]
        free_dimensions = len(shape[: 2 if has_any_length else 1])
        shape[:free_dimensions] = [None] * free_dimensions
        dtype = str(tensors[0].dtype).removeprefix("torch.")
        yield ModelInput(name=names[place] if names else "", shape=(*shape,), dtype=dtype)


def _shared_classes(fitted: Mapping[str, Fitted], classes: int) -> str:
    """Return the only shared value that the script calls its classes or labels, and that has so many names."""
    candidates = [
        name
        for name, entry in fitted.items()
        if _NAME_OF_CLASSES.search(name)
        and len(entry.value if entry.function == "names" else getattr(entry.value, "classes_", ())) == classes > 1
    ]
    return candidates[0] if len(candidates) == 1 else ""


def _describe_way(way: Way, fitted: Mapping[str, Fitted]) -> dict[str, Any]:
    if hasattr(way.raw, "columns"):
        raw_form, columns = "frame", _needed_columns(fitted[way.estimators[0]].value, way.raw)
    elif isinstance(next(iter(way.raw)), str):
        raw_form, columns = "texts", []
    else:
        raw_form, columns = "array", names_of_columns(way.raw)
    steps = {"estimators": way.estimators, "mean_and_sd": way.mean_and_sd}
    return steps | {"raw_form": raw_form, "columns": _names_for_card(columns)}


def _needed_columns(estimator: Any, table: Any) -> list[Any]:
    with suppress(ValueError, IndexError, KeyError):  # it selects by position, and needs them all
        columns = read_columns(estimator, [*table.columns])
        estimator.transform(table[columns][:1])
        return columns
    return [*table.columns]


def _names_for_card(names: Sequence[Any]) -> list[str]:
    """Return the names if all are texts and a card has room for them; otherwise none."""
    return [*names] if len(names) <= MAX_NAMES and all(isinstance(name, str) for name in names) else []

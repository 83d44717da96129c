"""The export of a module to ONNX, checked against the original."""

import importlib.util
import logging
import tempfile
import warnings
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from murmur.protocol.errors import OperatorError

from ..compute.devices import CPU, move

REQUIRED_PACKAGES = ("onnx", "onnxscript", "onnxruntime")
EXAMPLE_ROWS = 4  # rows of data for tracing the model; other batch sizes are compared, too
TOLERANCE = 1e-4  # relative to the largest output: float32 results of two libraries differ slightly
PROTOBUF_BYTES = 1 << 30  # above, weights are stored in separate files, because protobuf's limit is 2 GiB

Size = tuple[int, int]  # a dimension and its length, which several inputs may have in common


@dataclass(frozen=True, kw_only=True, slots=True)
class OnnxFile:
    """An exported ONNX file. `--json` prints its fields.

    Attributes:
        file: Its path.
        bytes: Its size, including separate weight files.
        difference: The largest difference between its outputs and the model's, relative to the largest output.
        rows: The number of rows on which they were compared.
        inputs: The shape of each input by name, with None for a size that may vary.
    """

    file: Path
    bytes: int
    difference: float
    rows: int
    inputs: dict[str, list[int | None]]


def require_packages() -> None:
    missing = [name for name in REQUIRED_PACKAGES if importlib.util.find_spec(name) is None]
    if missing:
        raise OperatorError(f"{', '.join(missing)} is not installed: pip install {' '.join(missing)}")


def export_module(model: nn.Module, inputs: Any, to: Path, facts: dict[str, str]) -> OnnxFile:
    """Write a module as ONNX with `facts` as metadata. Raises OperatorError unless both agree on these inputs."""
    with _silence_exporter():
        # The file is compared with the model on the CPU, where onnxruntime runs it.
        model.cpu()
        inputs = move(inputs, CPU)
        if free_sizes := _free_sizes(model.eval(), inputs):
            with suppress(OperatorError):  # some operators need fixed sizes
                return _export(model, inputs, to, facts, free_sizes)
        return _export(model, inputs, to, facts, free_sizes=set())


def _free_sizes(model: nn.Module, inputs: Any) -> set[Size]:
    """Return the sizes, other than that of the batch, of which the model also takes less."""
    shapes = (tensor.shape for tensor in pytree.tree_leaves(inputs))
    sizes = {(dimension, length) for shape in shapes for dimension, length in enumerate(shape[1:], 1) if length > 1}
    free_sizes = set[Size]()
    for size in sizes:
        with suppress(Exception), torch.no_grad():  # the model's own, whose class is unknown
            model(_halved(inputs, size))
            free_sizes.add(size)
    return free_sizes


def _halved(inputs: Any, size: Size) -> Any:
    dimension, length = size

    def halve(tensor: Tensor) -> Tensor:
        has_size = size in enumerate(tensor.shape)
        return tensor.narrow(dimension, 0, (length + 1) // 2).contiguous() if has_size else tensor

    return pytree.tree_map(halve, inputs)


def _export(model: nn.Module, inputs: Any, to: Path, facts: dict[str, str], free_sizes: set[Size]) -> OnnxFile:
    input_tensors = pytree.tree_leaves(inputs)
    program = _export_program(model, inputs, len(input_tensors), free_sizes)
    for name, value in facts.items():
        program.model.metadata_props[name] = value
    is_large = sum(tensor.nbytes for tensor in model.state_dict().values()) > PROTOBUF_BYTES
    shapes = {
        str(value.name): [size if isinstance(size, int) else None for size in value.shape or ()]
        for value in program.model.graph.inputs
    }

    # Write into a temporary folder next to the target, and move the files only if the comparison passes.
    with tempfile.TemporaryDirectory(dir=to.parent, prefix=f".{to.name}.") as folder:
        file = Path(folder) / to.name
        program.save(file, external_data=is_large)
        first_row = pytree.tree_map(lambda tensor: tensor[:1] if tensor.ndim else tensor, inputs)
        shorter = [_halved(inputs, size) for size in free_sizes]
        difference = _compare_outputs(model, [inputs, first_row, *shorter], file)

        parts = sorted(Path(folder).iterdir(), reverse=True)  # separate weight files first
        total_bytes = sum(part.stat().st_size for part in parts)
        for part in parts:
            part.replace(to.with_name(part.name))
    return OnnxFile(file=to, bytes=total_bytes, difference=difference, rows=len(input_tensors[0]), inputs=shapes)


def _export_program(model: nn.Module, inputs: Any, tensor_count: int, free_sizes: set[Size]) -> torch.onnx.ONNXProgram:
    """Trace the model in evaluation mode on example inputs.

    Args:
        model: The module to export.
        inputs: Its one argument: a tensor, or a container of tensors.
        tensor_count: The number of tensors in `inputs`. If each key of a dict has one, the keys name the file's inputs.
        free_sizes: Those that may vary besides the batch size.

    Raises:
        OperatorError: torch can't export the model.
    """
    is_flat_dict = isinstance(inputs, dict) and len(inputs) == tensor_count
    input_names = [*inputs] if is_flat_dict else None
    arguments = (inputs, {}) if isinstance(inputs, dict) else (inputs,)  # a last dict would be taken for keywords

    def dynamic_shape(tensor: Tensor) -> dict[int, Any] | None:
        free = [place for place, length in enumerate(tensor.shape) if not place or (place, length) in free_sizes]
        return dict.fromkeys(free, torch.export.Dim.AUTO) or None

    try:
        program = torch.onnx.export(
            model.eval(),
            arguments,
            dynamo=True,
            dynamic_shapes=(pytree.tree_map(dynamic_shape, inputs),),
            input_names=input_names,
            verbose=False,
        )
    except Exception as error:  # torch's message explains what can't be exported
        first_line = str(error).strip().partition("\n")[0]
        raise OperatorError(f"the model cannot be exported as ONNX: {type(error).__name__}: {first_line}") from error
    assert program is not None  # None only for the old exporter
    return program


def _compare_outputs(model: nn.Module, batches: Sequence[Any], file: Path) -> float:
    """Run the model and its ONNX file on some batches.

    Returns:
        The largest difference between their outputs, relative to the largest output.

    Raises:
        OperatorError: A batch fails, or the difference is above `TOLERANCE`.
    """
    import onnxruntime

    session = onnxruntime.InferenceSession(str(file), providers=["CPUExecutionProvider"])
    input_names = [node.name for node in session.get_inputs()]

    largest = 0.0
    for batch in batches:
        size = len(pytree.tree_leaves(batch)[0])
        feeds = {name: tensor.numpy() for name, tensor in zip(input_names, pytree.tree_leaves(batch), strict=True)}
        try:
            with torch.no_grad():
                model_outputs = [leaf for leaf in pytree.tree_leaves(model(batch)) if isinstance(leaf, Tensor)]
            onnx_outputs = [torch.from_numpy(array) for array in session.run(None, feeds)]
        except Exception as error:  # errors of the model or of onnxruntime, which have no common class
            raise OperatorError(f"a batch of {size} fails: the model must accept any batch size") from error

        pairs = zip(model_outputs, onnx_outputs, strict=True)
        differences = [_relative_difference(expected, actual) for expected, actual in pairs]
        largest = max(largest, *differences)

    if not largest <= TOLERANCE:
        raise OperatorError(f"the exported file differs from the model by {largest:.2g} of its outputs: not written")
    return largest


def _relative_difference(expected: Tensor, actual: Tensor) -> float:
    """Return the largest difference between the model's output and the file's, divided by the model's largest value."""
    if expected.shape != actual.shape:
        raise OperatorError(
            f"the exported file gives {tuple(actual.shape)} where the model gives {tuple(expected.shape)}"
        )
    largest_output = expected.abs().amax().clamp(min=1e-12)
    largest_difference = (actual.double() - expected.double()).abs().amax()
    return (largest_difference / largest_output).item()


@contextmanager
def _silence_exporter() -> Generator[None]:
    """Suppress all warnings, and the exporter's log messages below errors, within the block."""
    loggers = [logging.getLogger(name) for name in ("torch.onnx", "onnxscript", "onnx_ir")]
    levels = [logger.level for logger in loggers]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for logger in loggers:
            logger.setLevel(logging.ERROR)
        try:
            yield
        finally:
            for logger, level in zip(loggers, levels, strict=True):
                logger.setLevel(level)

"""Watches the first steps of a script's loop, in a start that ends afterwards.

Murmur can measure test data only if the loop gives its batches to the model as they are, and the outputs to the loss.
A random augmentation is only for training, so the trial takes it out where it can: noise is 0, and mixup mixes a row
with itself. One that happens only sometimes, such as a flip, leaves some steps unchanged.
"""

import random
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils.data import DataLoader, TensorDataset

from murmur.protocol.errors import OperatorError

from ...compute.devices import CPU
from ...compute.trees import change_tensors, tensors_of
from ..link import LoopUse
from .execution import Execution
from .loader_classes import SizedBatches
from .model_calls import Arguments, is_same_call, split_batch
from .output_meaning import MEANING_BY_FUNCTION, Reading, main_output, meanings_of
from .own_loaders import has_batches
from .patches import Patch
from .training_data import as_dataset

STEPS = 8  # backward passes; a flip of every second batch spares one of them
UNIFORM_DRAWS = (0.5, 0.999, 0.0)  # in turn: the middle of a range, and either side of any probability
_OTHER_DRAWS = {"bernoulli", "bernoulli_", "multinomial", "normal_", "randint", "random_", "uniform_"}


@dataclass(kw_only=True, slots=True)
class _Call:
    """A call of the model with gradients. It `follows_draw` if the loop has drawn a random number for its batch."""

    network: str
    arguments: Arguments
    follows_draw: bool
    output: Tensor
    gradient: Tensor | None = None


@dataclass(slots=True)
class _Step:
    calls: list[_Call] = field(default_factory=list[_Call])
    readings: list[Reading] = field(default_factory=list[Reading])


class LoopTrial(TorchFunctionMode):
    """Its hooks stay in the process."""

    def __init__(self, script: Execution, test_batch: object) -> None:
        """A training batch may have more values than `test_batch`, such as a weight."""
        super().__init__()
        self._script = script
        self._width = len(test_batch) if isinstance(test_batch, list | tuple) else None
        self._hooks = ExitStack()
        self._batches: list[object] = []
        self._steps = [_Step()]
        self._steps_before_batch = 0  # a trainer may have loaded their batches before its loop
        self._is_in_loop_code = True  # and not in a loader or the model
        self._forget_draws()

    def begin(self) -> None:
        """Pause the script after its first steps."""
        script = self._script
        hooks = self._hooks
        if "torch._dynamo" in sys.modules:
            torch.compiler.set_stance("force_eager")

        trained = {weight for weight in script.model.parameters() if weight.requires_grad}
        for name, network in script.model.named_modules():
            if trained <= {*network.parameters()} and not hasattr(network, "_orig_mod"):
                hooks.enter_context(Patch.FORWARD.replaced_by(partial(self._forward, name), network))

        hooks.enter_context(Patch.NEXT_BATCH.replaced_by(self._load))
        test_class = type(script.loop.test)
        if has_batches(script.loop.test) and test_class is not DataLoader:  # it may prepare its batches
            hooks.enter_context(Patch.LOADER_ITER.replaced_by(self._iterate, test_class))
        hooks.enter_context(Patch.BACKWARD.replaced_by(self._backward))
        hooks.enter_context(Patch.MIXUP.replaced_by(lambda draw, *a, **options: draw(*a, **options) * 0 + 1))
        hooks.enter_context(self)

    def result(self) -> LoopUse:
        """Return how all steps have used the model; without a meaning if they differ, or if none shows it."""
        self._is_in_loop_code = False
        common: set[LoopUse] | None = None
        for step in self._steps[:-1]:
            uses = [self._uses_in(step, call) for call in step.calls]
            with_own_batch = [of_call for of_call in uses if of_call is not None]
            if with_own_batch:
                of_step = set[LoopUse]().union(*with_own_batch)
                common = of_step if common is None else common & of_step
            elif common and not all(call.follows_draw for call in step.calls):
                return LoopUse()
        return common.pop() if common and len(common) == 1 else LoopUse()

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        if not isinstance(result, Tensor) or not self._script.progress.is_in_script_thread:
            return result

        name = getattr(func, "__name__", "")
        if name in MEANING_BY_FUNCTION and result.requires_grad:
            self._note_reading(name, result, tensors_of([*args, *kwargs.values()]))
        return self._without_chance(name, result, args, kwargs) if self._is_in_loop_code else result

    def _note_reading(self, function: str, result: Tensor, operands: list[Tensor]) -> None:
        """Keep it if it gets a gradient. The script may also call such a function for its log."""
        if not self._is_in_loop_code and len(operands) < 2:  # one of the model's layers
            return
        values, target, *_ = *map(_copy, operands[:2]), None
        reading = Reading(MEANING_BY_FUNCTION[function], values, target)
        result.register_hook(lambda _: self._steps[-1].readings.append(reading))

    def _without_chance(self, function: str, result: Tensor, args: Sequence[Any], kwargs: Any) -> Tensor:
        match function:
            case "randn" | "randn_like":
                result.detach().zero_()
            case "normal":
                result.detach().zero_().add_(args[0] if args else kwargs.get("mean", 0))
            case "rand" | "rand_like":
                result.detach().fill_(UNIFORM_DRAWS[(len(self._steps) - 1) % len(UNIFORM_DRAWS)])
            case "randperm":
                result = result.sort().values
            case "_sample_dirichlet":  # of a Beta distribution
                result.zero_()[..., 0] = 1
            case _ if function not in _OTHER_DRAWS:
                return result
            case _:
                pass
        self._has_drawn = True
        return result

    def _forget_draws(self) -> None:
        self._has_drawn = False
        self._generators = _generator_states()

    def _outside_loop_code(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        was_in_loop_code = self._is_in_loop_code
        self._is_in_loop_code = False
        try:
            return function(*arguments, **options)
        finally:
            self._is_in_loop_code = was_in_loop_code

    def _load(self, load: Callable[[Any], object], batches: object) -> object:
        if self._script.progress.is_in_script_thread:
            batch = self._outside_loop_code(load, batches)
            self._forget_draws()
        else:
            batch = load(batches)
        if not self._batches:
            self._steps_before_batch = len(self._steps) - 1
        self._batches.append(change_tensors(batch, _copy))
        return batch

    def _iterate(self, iterate: Callable[[object], Iterator[object]], loader: object) -> Iterator[object]:
        batches = iterate(loader)

        def noted() -> Iterator[object]:
            with suppress(StopIteration):
                while True:
                    yield self._load(next, batches)

        return SizedBatches(batches, noted())

    def _forward(self, network: str, forward: Callable[..., Any], /, *positional: Any, **named: Any) -> Any:
        if not self._is_in_loop_code:
            return forward(*positional, **named)

        arguments = Arguments(change_tensors(positional, _copy), change_tensors(named, _copy))
        follows_draw = self._has_drawn or self._generators != _generator_states()
        result = self._outside_loop_code(forward, *positional, **named)

        output = main_output(result)
        if output is not None and output.requires_grad:
            call = _Call(network=network, arguments=arguments, follows_draw=follows_draw, output=_copy(output))
            output.register_hook(lambda gradient: setattr(call, "gradient", _copy(gradient)))
            self._steps[-1].calls.append(call)
        return result

    def _backward(self, backward: Callable[..., None], *arguments: object, **options: object) -> None:
        is_nested = not self._is_in_loop_code  # as with activation checkpointing
        self._outside_loop_code(backward, *arguments, **options)
        if is_nested:
            return

        gradients = [call.gradient for call in self._steps[-1].calls if call.gradient is not None]
        if not all(gradient.isfinite().all() for gradient in gradients):  # fp16 skips this step
            self._steps[-1].calls.clear()
        self._steps.append(_Step())
        self._forget_draws()
        if len(self._steps) > STEPS + self._steps_before_batch:
            self._script.pause_now()

    def _uses_in(self, step: _Step, call: _Call) -> set[LoopUse] | None:
        """Return the uses that fit a call; None if its inputs are those of no batch."""
        network = self._script.model.get_submodule(call.network)
        keywords = tuple(sorted(call.arguments.named))
        uses: set[LoopUse] | None = None
        for batch in self._batches or self._rows_of_tables(step, call):
            with suppress(OperatorError):  # it has no target
                values = batch[: self._width] if isinstance(batch, list | tuple) else batch
                inputs, target = split_batch(values, network, keywords)
                if isinstance(target, Tensor) and is_same_call(network, call.arguments, inputs, target):
                    meanings = meanings_of(call.output, target, step.readings, call.gradient)
                    uses = (uses or set()) | {LoopUse(meaning, call.network, keywords) for meaning in meanings}
        return uses

    def _rows_of_tables(self, step: _Step, call: _Call) -> list[object]:
        """Return the batch of a loop that takes rows from its tensors itself, if the call has such rows."""
        dataset = as_dataset(self._script.loop.data)
        given = next(iter(tensors_of([*call.arguments])), None)
        if not isinstance(dataset, TensorDataset) or given is None or given.shape[1:] != dataset.tensors[0].shape[1:]:
            return []

        rows_by_values = defaultdict[int, list[int]](list)
        for row, key in enumerate(_row_hashes(dataset.tensors[0])):
            rows_by_values[key].append(row)
        candidates = [rows_by_values[key] for key in _row_hashes(given)]
        if not all(candidates):
            return []

        # Equal inputs may have different targets.
        targets = _row_hashes(dataset.tensors[-1])
        of_losses = (reading.target for reading in step.readings if reading.target is not None)
        wanted = next((_row_hashes(target) for target in of_losses if target.shape[:1] == given.shape[:1]), None)
        rows = [
            next((row for row in equal_rows if wanted and targets[row] == wanted[place]), equal_rows[0])
            for place, equal_rows in enumerate(candidates)
        ]
        return [[_copy(table[rows]) for table in dataset.tensors]]


def _copy(tensor: Tensor) -> Tensor:
    return tensor.detach().to(CPU, copy=True)


def _row_hashes(table: Tensor) -> list[int]:
    return [hash(row.tobytes()) for row in table.detach().to(CPU, torch.float32).numpy()]


def _generator_states() -> tuple[object, ...]:
    numpy_state: Any = np.random.get_state()
    return random.getstate(), numpy_state[1].tobytes(), numpy_state[2]

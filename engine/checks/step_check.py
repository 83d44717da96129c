"""Compares loss, gradients and state after a few examples with those of a plain script, before the first training."""

from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ..compute.devices import CPU, move
from ..compute.micro_batch import MicroBatch
from ..compute.randomness import seeded
from ..compute.ranks import Ranks, out_of_memory
from ..compute.snapshot import Snapshot
from ..compute.trees import tensors_of
from ..compute.undo import untraced
from ..data.sources import Stream, spread_rows
from ..loss.objective import Objective
from ..loss.state import LOSS_MEMBERS
from ..loss.weight_reads import WeightReads
from ..model.side_effects import changing_tensors
from ..parallel import whole_batch
from .task_trial import EXAMPLES, TaskTrial
from .trial_memory import activations_on_cpu

TOLERANCE = 0.01  # relative difference that rounding, also in TF32, does not reach
REPEAT_TOLERANCE = 1e-4  # between two runs of one step: on a GPU, the order of additions may change
INDIVISIBLE = (
    "a batch gives other gradients in parts than as a whole, so micro-batches and processes would change the model. "
    "The output for an example depends on the others or on padding, or the batch is not its first dimension: change "
    "the model, or train with train.micro_batch = 0 in one process"
)
NO_SUM = (
    "the loss of a batch is not the sum of the losses of its parts, so micro-batches and processes would change the "
    "model: use the mean of a batch as `criterion` instead of `loss`, or train with train.micro_batch = 0 in one "
    "process"
)


def check_known_loss(trial: TaskTrial) -> None:
    """Make the objective call the criterion itself if torch's own sum gives another step in training mode."""
    objective = trial.objective
    if objective.known_loss is None:
        return

    model = trial.whole_model
    rows = spread_rows(trial.examples, min(2, trial.examples_per_fp32_pass))[0]
    model.train()
    loss_state = Snapshot(objective.mutable_parts(LOSS_MEMBERS))

    def watched_script_step() -> Tensor:
        [(inputs, target)] = _batches(trial, rows, parts=1)
        output = model.module(inputs)
        with WeightReads(model.parameters, output) as weight_reads:
            loss = script_loss(objective, output, target)
        loss.backward()

        # The options of torch's loss may come from the weights, or from what `collate` or the model has changed.
        if weight_reads.found:
            trial.learn(reads_weights=True)
        if weight_reads.found or loss_state.changed():
            trial.learn(needs_criterion=True)
        return loss

    expected = _fingerprint(trial, watched_script_step, seed=0)
    if objective.needs_whole_batch or not expected.isfinite().all():
        return
    if _steps_differ(expected, _fingerprint(trial, lambda: _engine_step(trial, rows, parts=1), seed=0)):
        trial.learn(needs_criterion=True)


def check_parts(trial: TaskTrial) -> None:
    """Raise OperatorError if a divided batch gives another step than a whole one.

    The model is in evaluation mode, so that dropout and BatchNorm make no difference. Nothing is compared for other
    randomness.
    """
    has_criterion = trial.objective.criterion is not None
    if not has_criterion and trial.objective.traits.adds_up:
        return
    problem = INDIVISIBLE if has_criterion else NO_SUM

    model = trial.whole_model
    rows = spread_rows(trial.examples, min(EXAMPLES, max(2, trial.examples_per_fp32_pass)))[0]
    # BatchNorm without running statistics uses those of the batch, also in evaluation.
    norms = (layer for layer in model.module.modules() if isinstance(layer, nn.modules.batchnorm._BatchNorm))  # pyright: ignore[reportPrivateUsage]: all its kinds
    if len(rows) < 2 or any(norm.running_mean is None for norm in norms):
        return

    def whole_step() -> Tensor:
        return _script_step(trial, rows) if has_criterion else _engine_step(trial, rows, parts=1)

    model.train(False)
    expected = _fingerprint(trial, whole_step, seed=0)
    with_other_seed = _fingerprint(trial, whole_step, seed=1)
    if not expected.isfinite().all() or not repeats(expected, with_other_seed):
        return

    try:
        in_parts = _fingerprint(trial, lambda: _engine_step(trial, rows, parts=2), seed=0)
    except (RuntimeError, ValueError) as error:
        if out_of_memory(error):
            raise
        raise OperatorError(problem) from error
    if _steps_differ(expected, in_parts):
        raise OperatorError(problem)


def _batches(trial: TaskTrial, rows: Tensor, parts: int) -> list[Any]:
    batches = trial.session.loaded.batches(trial.examples, iter(rows.chunk(parts)))
    return [move(batch, trial.device) for batch in batches]


def _script_step(trial: TaskTrial, rows: Tensor) -> Tensor:
    [(inputs, target)] = _batches(trial, rows, parts=1)
    loss = script_loss(trial.objective, trial.whole_model.module(inputs), target)
    loss.backward()
    return loss


def _engine_step(trial: TaskTrial, rows: Tensor, parts: int) -> Tensor:
    """Compute the gradients as the engine does, with the examples divided into this many micro-batches."""
    objective = trial.objective
    module = trial.whole_model.module
    # The scale of 1.0 is not used here, and any `counted` above 0 includes a micro-batch in the loss.
    micro_batches = [MicroBatch(inputs, target, 1.0, counted=1) for inputs, target in _batches(trial, rows, parts)]
    count = sum(objective.count(micro_batch.target, len(rows)) for micro_batch in micro_batches) or 1
    if objective.needs_whole_batch and parts > 1:
        return whole_batch.backward(
            micro_batches,
            model=module,
            unwrapped=module,
            module=module,
            loss=lambda output, target: objective.loss(output, target, count) / count,
            differentiate=Tensor.backward,
            exchange=lambda _: nullcontext(),
            ranks=Ranks.alone(str(trial.device)),
        )

    losses = [objective.loss(module(micro_batch.inputs), micro_batch.target) for micro_batch in micro_batches]
    loss = torch.stack(losses).sum() / count
    loss.backward()
    return loss


def script_loss(objective: Objective, output: Any, target: Any) -> Tensor:
    """Call the criterion. A loss of torch runs where its class weights are, since the engine reads them there."""
    options = tensors_of(objective.known_loss.options) if objective.known_loss is not None else []
    if options:
        output, target = move((output, target), options[0].device)
    return objective.mean(output, target)


def check_buffers(trial: TaskTrial) -> None:
    """Raise OperatorError if micro-batches leave other buffers or parameters than a whole batch does.

    Integer counters and torch's own layers are not compared: they follow the micro-batches, as in a script that
    accumulates gradients.
    """
    dataset = trial.dataset
    if isinstance(dataset, Stream):
        return
    rows = spread_rows(dataset, count=2)[0]
    if len(rows) < 2:
        return

    model = trial.whole_model
    task = trial.session.loaded
    device = trial.device
    custom_layers = [layer for layer in model.module.modules() if _is_custom(layer)]
    custom_buffer_ids = {
        id(buffer) for layer in custom_layers for buffer in layer.buffers(recurse=False) if buffer.is_floating_point()
    }
    # The tensors that outlast a round: those that are sent, and those that the site keeps.
    persistent_names = {*model.roles.travels, *model.roles.local}
    compared_names = [
        name
        for name, tensor in changing_tensors(model.module).items()
        if name in persistent_names and (tensor.requires_grad or id(tensor) in custom_buffer_ids)
    ]

    def changes(parts: int, seed: int) -> dict[str, Tensor]:
        """Return how forward passes over the rows, in this many parts, change the tensors; then undo the changes."""
        with untraced(task.state(model.module)), torch.no_grad():
            # An EMA copy only moves if it differs from the weights, so perturb them.
            with seeded(seed=0, device=device):
                for tensor in changing_tensors(model.module).values():
                    if tensor.requires_grad:
                        tensor.add_(torch.rand_like(tensor), alpha=0.01)

            before = {
                name: tensor.to(CPU, copy=True)
                for name, tensor in changing_tensors(model.module).items()
                if name in compared_names
            }
            with seeded(seed, device):
                for inputs, _ in task.batches(dataset, iter(rows.chunk(parts))):
                    model.module(move(inputs, device))
            after = {name: tensor.to(CPU) for name, tensor in changing_tensors(model.module).items() if name in before}
            # Multiplying by 1.0 converts to floating point.
            return {name: after[name] * 1.0 - old * 1.0 for name, old in before.items() if not old.equal(after[name])}

    # Only the task's own layers are in training mode.
    model.train()
    for layer in {*model.module.modules()}.difference(custom_layers):
        layer.training = False

    expected = changes(parts=1, seed=0) if custom_layers else {}
    if not expected:
        return
    with_other_seed = changes(parts=1, seed=1)
    in_parts = changes(parts=2, seed=0)

    for name, change in expected.items():
        is_deterministic = repeats(change, with_other_seed.get(name, 0 * change))
        if is_deterministic and are_far_apart(change, in_parts.get(name, 0 * change)):
            raise OperatorError(
                f"the model changes {name!r} in each forward pass, so micro-batches would give it another value than "
                "whole batches: train with train.micro_batch = 0 and without parallel.pipeline, and lower "
                "train.batch_size if memory is short"
            )


def _is_custom(module: nn.Module) -> bool:
    """Return whether a layer is neither one of torch's own nor derived from its normalization layers."""
    return not type(module).__module__.startswith("torch.") and not _is_norm(module)


def _is_norm(module: nn.Module) -> bool:
    return isinstance(module, nn.modules.batchnorm._NormBase)  # pyright: ignore[reportPrivateUsage]: all its kinds


def _fingerprint(trial: TaskTrial, step: Callable[[], Tensor], seed: int) -> Tensor:
    """Run a step, undo its effects, and return its loss followed by two numbers for each parameter's gradient.

    These are its norm and a projection, because copies of the gradients could exceed the memory.
    """
    model = trial.whole_model
    device = trial.device
    with untraced(trial.session.loaded.state(model.module)):
        model.module.zero_grad()
        with seeded(seed, device), torch.enable_grad(), activations_on_cpu(model.module), _rnn_backward(model.module):
            numbers = [step().detach().to(device, torch.float64).view(1)]

        for parameter in model.parameters:
            gradient = torch.zeros(1, device=device) if parameter.grad is None else parameter.grad.to_dense()
            gradient = gradient.flatten()
            if gradient.is_complex():
                gradient = torch.view_as_real(gradient).flatten()
            gradient = gradient.float()

            norm = gradient.norm()
            projection = gradient[::3].sum() / max(len(gradient), 1) ** 0.5
            numbers.append(torch.stack([norm, projection]).double())
        return torch.cat(numbers).cpu()


@contextmanager
def _rnn_backward(module: nn.Module) -> Generator[None]:
    """Switch cuDNN off for a model with recurrent layers, because it has no backward pass for them in evaluation."""
    was_enabled = torch.backends.cudnn.enabled
    if any(isinstance(layer, nn.RNNBase) for layer in module.modules()):
        torch.backends.cudnn.enabled = False
    try:
        yield
    finally:
        torch.backends.cudnn.enabled = was_enabled


def _steps_differ(expected: Tensor, actual: Tensor) -> bool:
    """Return whether two fingerprints of steps differ in their loss, the first number, or in their gradients."""
    return are_far_apart(expected[:1], actual[:1]) or are_far_apart(expected[1:], actual[1:])


def repeats(first: Tensor, with_other_seed: Tensor) -> bool:
    """Return whether a result does not depend on the seed."""
    if first.shape != with_other_seed.shape:
        return False
    return bool((first - with_other_seed).norm() <= REPEAT_TOLERANCE * first.norm())


def are_far_apart(expected: Tensor, actual: Tensor) -> bool:
    """Return whether two tensors differ by more than rounding explains."""
    return bool((expected - actual).norm() > TOLERANCE * expected.norm() + 1e-6)

"""Examples that consist of several parts: the slices of a scan, or the windows of a long text.

An example's output is the mean of its parts' outputs, weighted by their lengths. The head is linear, so that equals
its output for the mean of their features.

B = examples, K = the most parts of an example, P = all parts, C = outputs or features
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, islice
from typing import Any

import torch
from torch import Tensor, nn

from murmur import report_progress

from ..reading.examples import Array
from .devices import on_best_device
from .pretrained import Logits

Parts = Sequence[Array]  # of one example
Batch = Callable[[list[Array]], dict[str, Tensor]]  # makes the model's inputs for some parts

BATCH = 32  # most parts at a time, for features and predictions
ROWS = "part_rows"  # (B, K): the rows of each example's parts in the other inputs
SHARES = "part_shares"  # (B, K): their weights, which are 0 where an example has fewer than K parts


class PooledLogits(Logits):
    """A model from the inputs of `join_parts` to the logits of each example, multiplied by `factor`."""

    def __init__(self, inner: Any, factor: float = 1.0) -> None:
        super().__init__(inner)
        self.factor = factor

    def forward(self, inputs: dict[str, Tensor]) -> Tensor:
        logits_BC = self._pooled(inputs)
        return logits_BC if self.factor == 1 else logits_BC * self.factor

    def _pooled(self, inputs: dict[str, Tensor]) -> Tensor:
        if ROWS not in inputs:
            return super().forward(inputs)

        rows_BK = inputs[ROWS]
        parts = {name: tensor for name, tensor in inputs.items() if name not in (ROWS, SHARES)}
        if self._records_example_gradients:
            # Local differential privacy needs one row for each example in each pass.
            passes = [{name: tensor[rows_B] for name, tensor in parts.items()} for rows_B in rows_BK.T]
            logits_BKC = torch.stack([*map(super().forward, passes)], 1)
        else:
            logits_BKC = super().forward(parts)[rows_BK]
        return (logits_BKC * inputs[SHARES][..., None]).sum(1)

    @property
    def _records_example_gradients(self) -> bool:
        return any(hasattr(parameter, "grad_sample") for parameter in self.parameters())  # Opacus adds it


def join_parts(examples: Sequence[Parts], batch: Batch) -> dict[str, Tensor]:
    """Return the inputs of `PooledLogits`, with a row for each part of these examples."""
    inputs = batch([part for parts in examples for part in parts])
    counts = [len(parts) for parts in examples]
    if max(counts) == 1:
        return inputs

    first_rows_B = torch.tensor([0, *accumulate(counts[:-1])])
    last_parts_B = torch.tensor(counts) - 1
    rows_BK = first_rows_B[:, None] + torch.arange(max(counts)).minimum(last_parts_B[:, None])
    shares_BK = nn.utils.rnn.pad_sequence([_shares(parts) for parts in examples], batch_first=True)
    return inputs | {ROWS: rows_BK, SHARES: shares_BK}


def pooled_outputs(module: nn.Module, examples: Sequence[Parts], batch: Batch) -> Tensor:
    """Run a module on all parts, on a GPU if there is one, and return each example's (B, C) output on the CPU."""
    return torch.stack([*each_pooled_output(module, examples, batch)])


def each_pooled_output(module: nn.Module, examples: Sequence[Parts], batch: Batch) -> Iterator[Tensor]:
    """Yield the rows of `pooled_outputs`, with only one batch of inputs in memory."""
    with on_best_device(module.eval()) as device:
        outputs = _outputs_of_parts(module, (part for parts in examples for part in parts), batch, device)
        for done, parts in enumerate(examples):
            report_progress("running the model", done, len(examples))
            own_outputs = torch.stack([*islice(outputs, len(parts))])
            yield torch.tensordot(_shares(parts), own_outputs, 1)


def _outputs_of_parts(
    module: nn.Module, parts: Iterator[Array], batch: Batch, device: torch.device
) -> Iterator[Tensor]:
    """Batches are halved until they fit into the GPU's memory, because a task doesn't know the recipe's micro_batch."""
    batch_size = BATCH
    while waiting := [*islice(parts, batch_size)]:
        while waiting:
            inputs = batch(waiting[:batch_size])
            try:
                with torch.no_grad():
                    outputs_PC = module({name: tensor.to(device) for name, tensor in inputs.items()}).cpu()
            except torch.OutOfMemoryError:
                if batch_size == 1:
                    raise
                batch_size //= 2
            else:
                waiting = waiting[batch_size:]
                yield from outputs_PC


def _shares(parts: Parts) -> Tensor:
    lengths_K = torch.tensor([len(part) for part in parts])
    return lengths_K / lengths_K.sum()

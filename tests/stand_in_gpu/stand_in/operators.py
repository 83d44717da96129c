"""Operators that torch calls only on a GPU, and for which the CPU has no kernel.

"Could not run 'aten::…' with arguments from the 'CUDA' backend" means that one is missing here.
"""

import torch
from torch import Tensor

_aten = torch.library.Library("aten", "IMPL")  # registrations last as long as this object


def install() -> None:
    # These consist of other operators, so autograd can differentiate their steps.
    for dispatch_key in ("CUDA", "AutogradCUDA"):
        _aten.impl("softmax.int", _softmax, dispatch_key)
        _aten.impl("log_softmax.int", _log_softmax, dispatch_key)
        _aten.impl("_thnn_fused_lstm_cell", _lstm_cell, dispatch_key)
        _aten.impl("_thnn_fused_gru_cell", _gru_cell, dispatch_key)

    # Torch asks whether cuDNN, or AMD's MIOpen, can do the work.
    torch.backends.cudnn.is_acceptable = lambda tensor: False
    for question in ("_use_cudnn_ctc_loss", "_use_miopen_ctc_loss"):
        _aten.impl(question, lambda *arguments: False, "CUDA")
        _aten.impl(f"{question}.Tensor", lambda *arguments: False, "CUDA")


def _softmax(values: Tensor, dim: int, dtype: torch.dtype | None = None) -> Tensor:
    """Convert the values first. On a GPU, torch leaves that to the kernel, and the CPU's can't do it."""
    return torch._softmax(values.to(dtype or values.dtype), dim, half_to_float=False)


def _log_softmax(values: Tensor, dim: int, dtype: torch.dtype | None = None) -> Tensor:
    return torch._log_softmax(values.to(dtype or values.dtype), dim, half_to_float=False)


def _lstm_cell(
    input_gates: Tensor,
    hidden_gates: Tensor,
    cell: Tensor,
    input_bias: Tensor | None = None,
    hidden_bias: Tensor | None = None,
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the next hidden state, the next cell state, and a workspace that nobody reads."""
    gates = _add_bias(input_gates, input_bias) + _add_bias(hidden_gates, hidden_bias)
    input_gate, forget_gate, candidate, output_gate = gates.chunk(4, dim=1)
    next_cell = forget_gate.sigmoid() * cell + input_gate.sigmoid() * candidate.tanh()
    next_hidden = output_gate.sigmoid() * next_cell.tanh()
    return next_hidden, next_cell, gates


def _gru_cell(
    input_gates: Tensor,
    hidden_gates: Tensor,
    hidden: Tensor,
    input_bias: Tensor | None = None,
    hidden_bias: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Return the next hidden state, and a workspace that nobody reads."""
    input_reset, input_update, input_candidate = _add_bias(input_gates, input_bias).chunk(3, dim=1)
    hidden_reset, hidden_update, hidden_candidate = _add_bias(hidden_gates, hidden_bias).chunk(3, dim=1)
    reset_gate = (input_reset + hidden_reset).sigmoid()
    update_gate = (input_update + hidden_update).sigmoid()
    candidate = (input_candidate + reset_gate * hidden_candidate).tanh()
    next_hidden = candidate + update_gate * (hidden - candidate)
    return next_hidden, candidate


def _add_bias(gates: Tensor, bias: Tensor | None) -> Tensor:
    return gates if bias is None else gates + bias

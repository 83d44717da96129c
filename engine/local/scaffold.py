"""SCAFFOLD for a task, with option II: each step follows g + c - c_i, where c_i is this site's mean gradient.

x is the version and y the result of K effective steps with learning rate lr, so (x - y) / (K lr) is the mean of
g + c - c_i. With momentum, that mean gives each step's gradient the weight with which it moved the model.

    sent to the server   c_i' - c_i  =  (x - y) / (K lr) - c
    kept at the site     c_i'        =  (x - y) / (K lr) - (c - c_i)

Both are valid only for SGD without clipping. The version contains c, and the site's last round left c_i. Under masks,
the second sum could reveal a site, so `scaffold_one_sum.py` replaces it.

Source: Karimireddy et al. 2020, "SCAFFOLD: Stochastic Controlled Averaging for Federated Learning", algorithm 1,
arXiv:1910.06378.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path

import torch
from torch import Tensor, nn

from murmur.protocol.controls import CONTROL, controls_for
from murmur.protocol.errors import BadUpdate, OperatorError
from murmur.protocol.reasons import Why
from murmur.protocol.recipes.training import Train
from murmur.protocol.tensors import Layout, read_layout

from ..compute.devices import CPU
from ..model.files import map_tensors
from .fednova import effective_steps
from .rule import LocalOutcome, LocalRule, add_to_each, gradient_of


class Scaffold(LocalRule):
    """Adds the offsets of the site's `ControlVariates` to the gradients."""

    def __init__(
        self, parameters: Mapping[str, nn.Parameter], version: Mapping[str, Tensor], variates: ControlVariates
    ) -> None:
        super().__init__()
        self._parameters = parameters
        self._version = version
        self._variates = variates
        self._offsets = [variates.offset(name).to(parameter.device) for name, parameter in parameters.items()]

    @torch.no_grad()
    def before_clipping(self, parameters: Sequence[nn.Parameter], loss_scale: Tensor | None = None) -> None:
        add_to_each([gradient_of(parameter) for parameter in self._parameters.values()], self._offsets)

    @torch.no_grad()
    def finish(self, steps: int) -> LocalOutcome:
        changes: dict[str, Tensor] = {}
        for name, trained in self._parameters.items():
            dtype = self._version[CONTROL + name].dtype
            changes[name] = trained.to(CPU, dtype) - self._version[name].to(dtype)
        return self._variates.after(changes, steps)


class ControlVariates:
    """The shared control variate c and a site's own c_i, in one round. Vectorized simulations use it too."""

    def __init__(
        self,
        version: Mapping[str, Tensor],
        layout: Layout,
        state: Path | None,
        train: Train,
        *,
        round_lr: float,
        is_masked: bool,
    ) -> None:
        """Read c from the version's tensors, and c_i from the file with the site's local state.

        Args:
            round_lr: The learning rate that the server knows. `train` may have a task's own.
        """
        self._round_lr = round_lr
        self._is_masked = is_masked
        self._shared = {spec.name: version[spec.name] for spec in controls_for(layout)}
        self._own = _read_site_controls(state, layout)
        self._train = train

    def offset(self, parameter: str) -> Tensor:
        """Return c - c_i for the parameter with this name."""
        return self._shared[CONTROL + parameter] - self._own[CONTROL + parameter]

    def after(self, changes: Mapping[str, Tensor], steps: int) -> LocalOutcome:
        """Return what the site sends and keeps, after its parameters have changed by y - x.

        Raises:
            OperatorError: The round is masked.
        """
        if self._is_masked:
            raise OperatorError(Why.SUMS_DIFFER_BY_STEPS()).without_data()

        sent = dict(self._shared)
        kept = dict(self._own)
        if not steps:  # fp16 skipped all steps, so nothing is known about the gradient
            return LocalOutcome(tensors=sent, local_state=kept)

        distance = effective_steps(steps, self._train) * self._train.lr  # how far a gradient of 1 would have moved
        for name, change in changes.items():
            mean_step = change / -distance
            sent[CONTROL + name] = mean_step  # the update holds its difference from c
            kept[CONTROL + name] = mean_step - self.offset(name)
        return LocalOutcome(tensors=sent, local_state=kept)


def _read_site_controls(state: Path | None, version: Layout) -> dict[str, Tensor]:
    """Return the site's control variates c_i from its last round, or zeros before its first.

    Args:
        state: The file with the site's local state, in which the names of control variates start with CONTROL.

    Raises:
        OperatorError: The stored ones are damaged, or do not match those of the version's layout.
    """
    layout = Layout(controls_for(version))
    if state is None:
        return {
            spec.name: torch.zeros(spec.shape, dtype=torch.float64 if spec.dtype == "F64" else None)
            for spec in layout.tensors
        }

    try:
        stored = read_layout(state)
        stored_controls = Layout(tuple(spec for spec in stored.tensors if spec.name.startswith(CONTROL)))
        if stored_controls != layout:
            raise BadUpdate("they are not those of this model")
    except BadUpdate as error:
        # Not replaced by zero: the server's c contains what this client added, and would remain wrong by that.
        raise OperatorError(
            f"the site's control variates for this run are unusable ({error.detail}): restore {state.name} from "
            "a backup, or delete it and start a new run"
        ) from None
    return {name: tensor for name, tensor in map_tensors(state, stored).items() if name.startswith(CONTROL)}

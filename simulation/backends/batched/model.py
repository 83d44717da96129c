"""Chooses how a group's clients are trained in one computation, and verifies it with a trial step.

K = clients of a group, A = those still training, B = rows of one step, R = A · B
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from murmur.clients.engine.randomness import derive_seed, seeded
from murmur.protocol.recipe import Recipe

from ..base import Unsuited
from .client_parameters import ClientParameters, Sums
from .conv_prefix import ConvPrefix
from .cuda_graph import replays
from .examples import Buffers, Group, GroupStep, Member
from .gpu_steps import Lockstep, suits
from .layers import GroupState, after, attention_by_products, by_layers, by_vmap, first_linear
from .losses import Loss
from .low_rank import FirstLayer, LowRank, Sgd

# The same limits on every machine, so that a run's sums don't depend on the hardware. On a CPU, larger groups are not
# faster, because their data should stay in the cache between steps.
STACKED_BYTES = {"cpu": 16 << 20, "cuda": 1 << 29}  # stacked copies of the parameters
GROUP_BYTES = {"cpu": 1 << 30, "cuda": 1 << 32}  # all memory of a group
KEPT_BYTES = 2_500_000  # memory for a client's gradients per step; above, batching has no benefit
FEW = 8  # clients in a group
# a recorded lockstep for up to this many times the number of clients is used instead of recording a new one
ROOMY = 1.25
RECORDS = 4  # number of recorded groups, with their memory
SMALL = 1 << 15  # numbers; torch divides larger additions among threads
LITTLE = 1 << 18  # products in a step; with more, two threads are at least a tenth faster
BESIDE = 1 << 23  # the same after a `ConvPrefix`, whose threads would compete with torch's
# largest accepted difference between a client's output in a group and alone, relative to the largest output
NEAR = 1e-4
NEAR_GRADIENT = 0.02  # the same for a gradient's norm; rounding may move a few activations across the kink of ReLU


class BatchedModel:
    """A model with a copy for each client of a group.

    Linear layers use the low-rank form if training is simple enough (see `Sgd`) and a client has fewer rows than either
    side of the layer; otherwise the coefficients would cost more than a copy of the weights. The layer that takes the
    examples themselves uses it if there are fewer examples than inputs, because their products are then smaller than
    the examples.
    """

    def __init__(self, module: nn.Module, recipe: Recipe, buffers: Buffers, device: torch.device) -> None:
        self._module = module
        self._recipe = recipe
        self._buffers = buffers
        self._device = device
        self._copies = GroupState(at_once=replays(device))
        self._parameters = {name: p for name, p in module.named_parameters() if p.requires_grad}
        self._draws = any(isinstance(layer, nn.Dropout) and layer.p for layer in module.modules())
        self._locksteps: list[tuple[tuple[Any, ...], Lockstep]] = []  # by the shape of their inputs
        self._low: dict[str, LowRank] = {}
        self._first: FirstLayer | None = None
        self._activations = 0.0  # activations per example
        self._made: Callable[[Tensor], Tensor] = module
        self._rest = nn.Sequential()  # layers after the first one

    def find(self, sample: Sequence[Member]) -> BatchedModel:
        """Choose the method with a trial step of these clients.

        Raises Unsuited if their results differ from those alone.
        """
        if any(p.is_complex() for p in self._parameters.values()):
            raise Unsuited("the model has complex parameters")
        if self._draws and self._recipe.train.micro_batch:
            raise Unsuited("dropout draws new masks for each micro-batch (train.micro_batch)")
        reasons: list[str] = []
        for make in (by_layers, by_vmap):
            try:
                self._made = make(self._module, self._copies)
                self._try(sample)
            except Unsuited as error:
                reasons.append(str(error))
            except (RuntimeError, ValueError, TypeError, AttributeError, IndexError) as error:
                reasons.append(f"{type(error).__name__}: {str(error).strip().partition(chr(10))[0]}")
            else:
                self._find_low()
                return self
        raise Unsuited("the model cannot be run for several clients at once: " + "; ".join(reasons))

    def change_rate(self, recipe: Recipe) -> None:
        """Set another learning rate. recipe: must not differ in anything else."""
        self._recipe = recipe
        self._locksteps.clear()
        self._low.clear()
        self._first, self._rest = None, nn.Sequential()
        self._find_low()

    def fits(self, m: Member) -> int:
        """Number of clients with this many examples that fit in a group."""
        steps, width = Group.shape(len(m), self._recipe.train)
        low = self._lean(steps * width, len(m))
        stacked = sum(p.nbytes for p in self._stacked_of(low).values())
        each = 4 * stacked + 2 * m.nbytes + 12 * width * self._activations
        for name in low & self._low.keys():
            layer = self._low[name].layer
            rows = steps * width * self._copies.rows[name]
            each += 4 * rows * (layer.in_features + 2 * layer.out_features)
        kind = self._device.type
        return max(1, int(min(STACKED_BYTES[kind] // max(stacked, 1), GROUP_BYTES[kind] // max(each, 1))))

    def slower(self, m: Member) -> bool:
        """Whether clients like this one are probably trained faster sequentially, judging by sizes.

        Batching always saves the overhead of each operation. With vmap, it saves nothing else.
        """
        _, width = Group.shape(len(m), self._recipe.train)
        alone = 4 * width * self._activations > KEPT_BYTES or self.fits(m) < FEW
        return alone and self._device.type == "cpu" and not isinstance(self._made, nn.Module)

    def lockstep(self, members: Sequence[Member], loss: Loss) -> Lockstep | None:
        """A lockstep for this many clients or a few more, replayed on a GPU; None if it can't be recorded.

        members: most examples first. loss: of each row; must be the same in all calls.
        """
        train = self._recipe.train
        largest = members[0]
        if self._draws or not suits(train):
            return None
        shape = Group.shape(len(largest), train)[1], largest.inputs.shape[1:], largest.targets.shape[1:]
        few = len(members)
        many = ROOMY * len(members)
        found = next((one for s, one in self._locksteps if s == shape and few <= one.clients <= many), None)
        if found is None:
            found = Lockstep(self._made, loss, self._parameters, few, train, self._recipe.strategy.mu)
            self._locksteps = [(shape, found), *self._locksteps][:RECORDS]
        self._copies.values = found.values
        self._copies.active = found.clients
        self._copies.sizes = (1,)
        return found

    def small(self, members: Sequence[Member]) -> bool:
        """Whether a step is so small that torch's threads would mostly wait for each other."""
        rows = len(members) * Group.shape(max(m.size for m in members), self._recipe.train)[1]
        if self._first is not None and not len(self._rest) and rows * self._first.layer.out_features <= SMALL:
            return True  # most products are computed before the round
        if not isinstance(self._made, nn.Module):
            return False  # unknown
        given = ((self._parameters[f"{name}.weight".lstrip(".")], each) for name, each in self._copies.rows.items())
        most = BESIDE if any(isinstance(layer, ConvPrefix) for layer in self._made.children()) else LITTLE
        return rows * sum(weight.numel() * each for weight, each in given) <= most

    def begin(self, group: Group) -> None:
        """Reset every client of the group to the version's weights."""
        k = len(group.members)
        largest = max(group.sizes)
        steps, width = Group.shape(largest, self._recipe.train)
        low = self._lean(steps * width, largest)
        self._group = group
        self._stacked = ClientParameters(self._stacked_of(low), k, self._recipe.train, self._recipe.strategy.mu)
        self._copies.values = self._stacked.values
        self._copies.low = {name: layer for name, layer in self._low.items() if name in low}
        for name, layer in self._copies.low.items():
            layer.begin(k, round(steps * width * self._copies.rows[name]))
        self._begun: list[LowRank | FirstLayer] = [*self._copies.low.values()]
        self._takes_examples = self._first is not None and self._first.name in low
        if self._takes_examples and self._first is not None:
            self._first.begin(group)
            self._begun.append(self._first)
        seeds = (derive_seed("job", self._recipe.seed, group.round, m.name, 0) for m in group.members)
        drawn = seeds if self._draws else ()
        self._copies.generators = tuple(torch.Generator().manual_seed(seed) for seed in drawn)

    def forward(self, step: GroupStep) -> Tensor:
        """The model's output for the step's examples, (R, ...)."""
        self._copies.at(step)
        if self._takes_examples and self._first is not None:
            return self._rest(self._first(step)) if len(self._rest) else self._first.outputs(step).flatten(0, 1)
        return self._made(self._group.inputs_KN.flatten(0, 1)[step.at_R])

    def backward(self, output_R: Tensor, gradient_R: Tensor) -> None:
        """Compute the gradients of all layers; without autograd if one layer is the whole model."""
        if self._takes_examples and self._first is not None and not len(self._rest):
            self._first.gradient_ABO = gradient_R.unflatten(0, (self._copies.active, -1))
        else:
            output_R.backward(gradient_R)

    def narrow(self, active: int, weights: Sequence[float], sums: Sums) -> None:
        """Continue with the first `active` clients; see `ClientParameters.narrow`."""
        self._stacked.narrow(active, weights, sums)

    def step(self) -> None:
        """Update every client with the gradients of the last backward pass."""
        self._stacked.step()
        with torch.no_grad():
            for layer in self._begun:
                layer.step()

    def finish(self, weights: Sequence[float], sums: Sums) -> None:
        """Add the clients' weighted changes to the sums."""
        self._stacked.finish(weights, sums)
        for layer in self._begun:
            layer.finish(weights, sums)

    def _stacked_of(self, low: set[str]) -> dict[str, nn.Parameter]:
        return {name: p for name, p in self._parameters.items() if name.rpartition(".")[0] not in low}

    def _lean(self, rows: int, examples: int) -> set[str]:
        """The layers that use the low-rank form for this many rows and examples per client."""
        found = {
            name
            for name, low in self._low.items()
            if rows * self._copies.rows[name] <= min(low.layer.in_features, low.layer.out_features)
        }
        if self._first is not None and examples <= self._first.layer.in_features:
            found.add(self._first.name)
        return found

    def _find_low(self) -> None:
        """Find the layers that may use the low-rank form: those used once per pass. Also check the first layer."""
        sgd = Sgd.of(self._recipe.train, self._recipe.strategy.mu)
        if sgd is None or not isinstance(self._made, nn.Module) or replays(self._device):
            return
        for name in self._copies.rows:
            layer = self._module.get_submodule(name)
            if isinstance(layer, nn.Linear) and self._copies.uses[name] == 1:
                self._low[name] = LowRank(name, layer, sgd, self._buffers)
        name = first_linear(self._module)
        if name in self._low and self._copies.rows[name] == 1:
            self._first = FirstLayer(name, self._low.pop(name).layer, sgd, self._buffers)
            self._rest = after(self._made, name)

    def _try(self, sample: Sequence[Member]) -> None:
        """Compare the outputs and gradients of these clients in a group with those of each alone."""
        recipe = self._recipe
        group = Group(sample, recipe.train, seed=recipe.seed, round=0, buffers=self._buffers, device=self._device)
        self._module.train()
        self._copies.rows.clear()
        self._copies.uses.clear()
        self.begin(group)
        step = next(iter(group))
        together_AB = self.forward(step).unflatten(0, (step.active, -1))
        loss = torch.stack([_trial_loss(rows[:size]) for rows, size in zip(together_AB, step.sizes, strict=True)]).sum()
        gradients = torch.autograd.grad(loss, [*self._stacked.values.values()], materialize_grads=True)
        given_AB = group.inputs_KN.flatten(0, 1)[step.at_R].unflatten(0, (step.active, -1))
        each = zip(group.members, step.sizes, given_AB, together_AB.detach(), strict=False)
        for k, (m, size, given, found) in enumerate(each):
            output = self._alone(m, given[:size])
            alone = output.detach()
            if alone.shape != found[:size].shape:
                raise Unsuited("its output has no row for each example")
            if not isinstance(self._made, nn.Module) and not self._near(self._alone(m, given[:1]).detach(), alone[:1]):
                raise Unsuited("its output for an example changes with the others of the batch")
            if not self._near(found[:size], alone):
                raise Unsuited("its output for a client changes with the others'")
            own = torch.autograd.grad(_trial_loss(output), [*self._parameters.values()], materialize_grads=True)
            noise = NEAR * max(float(gradient.to_dense().norm()) for gradient in own)
            for name, gradient, gradient_A in zip(self._parameters, own, gradients, strict=True):
                if (gradient_A[k] - gradient).norm() > NEAR_GRADIENT * gradient.to_dense().norm() + noise:
                    raise Unsuited(f"the gradient of {name!r} differs from that of a client alone")

    def _near(self, found: Tensor, alone: Tensor) -> bool:
        return torch.allclose(found, alone, rtol=NEAR, atol=NEAR * float(alone.abs().max()))

    def _alone(self, m: Member, given: Tensor) -> Tensor:
        """The model's output for one client alone; also measures the memory for gradients."""
        kept = dict[int, int]()
        weights = {p.data_ptr() for p in self._module.parameters()}

        def keep(t: Tensor) -> Tensor:
            kept[t.data_ptr()] = 0 if t.data_ptr() in weights else t.nbytes // 4
            return t

        own = seeded(derive_seed("job", self._recipe.seed, 0, m.name, 0), self._device)
        with own, saved_tensors_hooks(keep, lambda t: t), attention_by_products():
            found = self._module(given.clone())
        self._activations = sum(kept.values()) / len(given)
        return found


def _trial_loss(output: Tensor) -> Tensor:
    """A scalar to which every output contributes differently."""
    return (output.flatten() * torch.arange(output.numel(), device=output.device).cos()).sum()

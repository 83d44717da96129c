"""Chooses how a group's clients are trained in one computation, and verifies it with a trial step.

K = clients of a group, A = those still training, B = rows of one client in a step, R = A · B
"""

from collections.abc import Callable, Iterable, Sequence

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from murmur.engine.compute.devices import move
from murmur.engine.compute.randomness import derive_seed, seeded
from murmur.protocol.recipe import Recipe

from ..base import Diverged, Unsuited
from .batch_norm import statistics_of, without_running_statistics
from .client_parameters import ClientParameters, Sums, add_weighted
from .conv_prefix import ConvPrefix
from .examples import Member
from .group import Buffers, Group, GroupStep
from .layers import GroupState, attention_by_products, by_layers, by_vmap, first_linear, layers_after
from .low_rank import FirstLayer, LowRank, Sgd
from .trainings import Tensors, Training

# The same limits on every machine, so that a run's sums don't depend on the hardware. On a CPU, larger groups are not
# faster, because their data should stay in the cache between steps.
STACKED_BYTES = {"cpu": 16 << 20, "cuda": 1 << 29}  # stacked copies of the parameters
GROUP_BYTES = {"cpu": 1 << 30, "cuda": 1 << 32}  # all memory of a group
KEPT_BYTES = 2_500_000  # activations that a client's step saves for its backward pass; above, batching has no benefit
FEW = 8  # if fewer clients fit in a group, batching has no benefit

MAX_SMALL_OUTPUTS = 1 << 15  # numbers; torch divides larger additions among threads
MAX_SMALL_PRODUCTS = 1 << 18  # multiplications in a step; with more, two threads are at least a tenth faster
MAX_SMALL_PRODUCTS_WITH_PREFIX = 1 << 23  # the same after a `ConvPrefix`, whose threads would compete with torch's

# The largest accepted difference between a client's output in a group and alone, relative to the largest output.
OUTPUT_TOLERANCE = 1e-4
# The same for a gradient, relative to its norm. Rounding may move a few activations across the kink of ReLU.
GRADIENT_TOLERANCE = 0.02


class BatchedModel:
    """A model with a copy for each client of a group.

    Call `choose_method` once. For each group, call `begin`; then `narrow`, `forward`, `backward` and `step` for each
    step; and `finish` or `changes`.

    Most parameters are stacked, with one copy per client. A linear layer may instead use the low-rank form, which
    stores a client's change as coefficients of the rows that the layer has received. It does so if training is simple
    enough (see `Sgd`) and a client has fewer rows than either side of the layer; otherwise the coefficients would cost
    more than a copy of the weights. The layer that takes the examples themselves uses it if there are fewer examples
    than inputs, because their products are then smaller than the examples.
    """

    def __init__(
        self, module: nn.Module, recipe: Recipe, buffers: Buffers, device: torch.device, *, uses_kernels: bool
    ) -> None:
        """Wrap the module that holds the version's weights. `buffers` provides memory that all groups reuse."""
        self._module = module
        self._recipe = recipe
        self._buffers = buffers
        self._device = device
        self._state = GroupState(convolve_at_once=device.type == "cuda", uses_kernels=uses_kernels)
        self._parameters = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
        self._has_dropout = any(isinstance(layer, nn.Dropout) and layer.p for layer in module.modules())
        self._statistics = statistics_of(module)

        # `choose_method` sets the rest.
        self._batched_forward: Callable[[Tensor], Tensor] = module  # a module with replaced layers, or vmap's function
        self._activations_per_example = 0.0  # saved for the backward pass, in units of 4 bytes
        self._low_rank: dict[str, LowRank] = {}  # the layers that may use the low-rank form, except for the first
        self._first_layer: FirstLayer | None = None  # the layer that takes the examples, if it may use that form
        self._later_layers = nn.Sequential()  # the layers after `_first_layer`

    def choose_method(self, sample: Sequence[Training]) -> BatchedModel:
        """Choose how to run the model for many clients at once, and return self.

        Replacing the trained layers is tried first, then vmap. The first method is used whose trial step gives the
        sample's clients the same outputs and gradients as they get alone.

        Raises:
            Unsuited: Neither method works for this model.
        """
        if any(parameter.is_complex() for parameter in self._parameters.values()):
            raise Unsuited("the model has complex parameters")
        if self._has_dropout and self._recipe.train.micro_batch:
            raise Unsuited("dropout draws new masks for each micro-batch (train.micro_batch)")

        reasons: list[str] = []
        # With vmap, BatchNorm would count the padding.
        for make_forward in (by_layers,) if self._statistics else (by_layers, by_vmap):
            try:
                self._batched_forward = make_forward(self._module, self._state)
                self._run_trial_step(sample)
            except Diverged:
                raise
            except Unsuited as error:
                reasons.append(str(error))
            except (RuntimeError, ValueError, TypeError, AttributeError, IndexError) as error:
                first_line = str(error).strip().partition("\n")[0]
                reasons.append(f"{type(error).__name__}: {first_line}")
            else:
                self._find_low_rank_layers()
                return self
        raise Unsuited("the model cannot be run for several clients at once: " + "; ".join(reasons))

    def change_learning_rate(self, recipe: Recipe) -> None:
        """Switch to a recipe that differs only in the learning rate, without a new trial step."""
        self._recipe = recipe
        self._low_rank.clear()
        self._first_layer = None
        self._later_layers = nn.Sequential()
        self._find_low_rank_layers()

    def fits(self, training: Training) -> int:
        """Return how many trainings of this size fit in a group under the memory limits, at least 1."""
        steps = training.steps
        width = training.width
        low_rank_names = self._low_rank_names(steps * width, training.size)
        stacked_bytes = sum(parameter.nbytes for parameter in self._parameters_to_stack(low_rank_names).values())

        # Estimate a client's memory as four times its stacked parameters, twice its inputs, and three times the
        # activations of a step, at 4 bytes each.
        input_bytes = training.size * training.client.inputs[0].nbytes
        client_bytes = 4 * stacked_bytes + 2 * input_bytes + 12 * width * self._activations_per_example
        # For each row of the round, a low-rank layer stores the input, the coefficients and their momentum.
        for name in low_rank_names & self._low_rank.keys():
            layer = self._low_rank[name].layer
            rows = steps * width * self._state.rows_per_example[name]
            client_bytes += 4 * rows * (layer.in_features + 2 * layer.out_features)

        limit_by_parameters = STACKED_BYTES[self._device.type] // max(stacked_bytes, 1)
        limit_by_total = GROUP_BYTES[self._device.type] // max(client_bytes, 1)
        return max(1, int(min(limit_by_parameters, limit_by_total)))

    def is_slower_than_sequential(self, training: Training) -> bool:
        """Return whether trainings like this one are probably faster one after the other, judging by sizes.

        Batching always saves the overhead of each operation. With vmap or BatchNorm, it saves nothing else.
        """
        activation_bytes = 4 * training.width * self._activations_per_example
        is_large = activation_bytes > KEPT_BYTES or self.fits(training) < FEW
        uses_vmap = not isinstance(self._batched_forward, nn.Module)
        return is_large and self._device.type == "cpu" and (uses_vmap or bool(self._statistics))

    def has_small_steps(self, trainings: Sequence[Training]) -> bool:
        """Return whether a step of these clients is so small that torch's threads would mostly wait for each other."""
        rows = len(trainings) * trainings[0].width
        if (
            self._first_layer is not None
            and not len(self._later_layers)
            and rows * self._first_layer.layer.out_features <= MAX_SMALL_OUTPUTS
        ):
            return True  # the model is one layer, and most of its products are computed before the first step
        if not isinstance(self._batched_forward, nn.Module):
            return False  # with vmap, the number of products is unknown

        # A layer may apply its weights several times per example, such as once per token or pixel.
        products_per_example = sum(
            self._parameters[f"{name}.weight".lstrip(".")].numel() * uses_per_example
            for name, uses_per_example in self._state.rows_per_example.items()
        )
        has_prefix = any(isinstance(layer, ConvPrefix) for layer in self._batched_forward.children())
        limit = MAX_SMALL_PRODUCTS_WITH_PREFIX if has_prefix else MAX_SMALL_PRODUCTS
        return rows * products_per_example <= limit

    def begin(self, group: Group) -> None:
        """Start training a group, with every client at the version's weights.

        The size of the largest client decides which layers use the low-rank form. All other parameters are copied for
        each client.
        """
        train = self._recipe.train
        clients = len(group.members)
        steps, _, width = group.index_SKB.shape
        low_rank_names = self._low_rank_names(steps * width, max(group.sizes))

        self._group = group
        parameters = self._parameters_to_stack(low_rank_names)
        self._stacked = ClientParameters(
            parameters, clients, train, self._recipe.strategy.mu, _stack_corrections(group)
        )
        self._state.values = self._stacked.values
        self._state.statistics = {
            name: buffer.repeat(clients, *[1] * buffer.ndim) for name, buffer in self._statistics.items()
        }

        self._state.low_rank = {name: layer for name, layer in self._low_rank.items() if name in low_rank_names}
        for name, layer in self._state.low_rank.items():
            layer.begin(clients, round(steps * width * self._state.rows_per_example[name]))
        self._low_rank_in_use: list[LowRank | FirstLayer] = [*self._state.low_rank.values()]
        self._uses_first_layer = self._first_layer is not None and self._first_layer.name in low_rank_names
        if self._uses_first_layer and self._first_layer is not None:
            self._first_layer.begin(group)
            self._low_rank_in_use.append(self._first_layer)

        if self._has_dropout:  # each client gets the seed that its job has in sequential training, on rank 0
            seeds = (derive_seed("job", self._recipe.seed, group.round, client.name, 0) for client in group.members)
            self._state.generators = tuple(torch.Generator(self._device).manual_seed(seed) for seed in seeds)
        else:
            self._state.generators = ()

    def forward(self, step: GroupStep) -> Tensor:
        """Return the model's output for the step's examples, (R, ...), each computed with its client's weights."""
        self._state.set_step(step)
        if self._uses_first_layer and self._first_layer is not None:
            if len(self._later_layers):
                return self._later_layers(self._first_layer(step))
            return self._first_layer.outputs(step).flatten(0, 1)  # the whole model, so it needs no autograd
        return self._batched_forward(self._group.inputs_KN.flatten(0, 1)[step.index_R])

    def backward(self, output_R: Tensor, gradient_R: Tensor) -> None:
        """Compute the gradients of all layers from that of the output; without autograd if the model is one layer."""
        if self._uses_first_layer and self._first_layer is not None and not len(self._later_layers):
            self._first_layer.gradient_ABO = gradient_R.unflatten(0, (self._state.active, -1))
        else:
            output_R.backward(gradient_R)

    def narrow(self, active: int) -> None:
        """Continue with the first `active` clients."""
        self._stacked.narrow(active)

    def step(self) -> None:
        """Update every client with the gradients of the last backward pass."""
        self._stacked.step()
        with torch.no_grad():
            for layer in self._low_rank_in_use:
                layer.step()

    def finish(self, weights: Sequence[float], sums: Sums) -> None:
        """Add the clients' weighted changes to the sums."""
        weight_K = move(torch.tensor(weights, dtype=torch.float64), self._device)
        add_weighted(self._stacked_changes(), weight_K, sums)
        for layer in self._low_rank_in_use:
            layer.finish(weights, sums)

    def changes(self) -> Tensors:
        """Return each client's changes of the parameters and of BatchNorm's buffers, (K, …) each."""
        changes = self._stacked_changes()
        for layer in self._low_rank_in_use:
            changes |= layer.changes()
        return changes

    def _stacked_changes(self) -> Tensors:
        statistics = {name: self._state.statistics[name] - start for name, start in self._statistics.items()}
        return self._stacked.changes() | statistics

    def _parameters_to_stack(self, low_rank_names: set[str]) -> dict[str, nn.Parameter]:
        """Return the trainable parameters outside these layers. Each client needs its own copy of them."""
        return {
            name: parameter
            for name, parameter in self._parameters.items()
            if name.rpartition(".")[0] not in low_rank_names
        }

    def _low_rank_names(self, rows: int, examples: int) -> set[str]:
        """Return the layers for which the low-rank form is smaller than a copy of the weights.

        Args:
            rows: The rows of all steps of a client.
            examples: The size of its training data.
        """
        names = {
            name
            for name, low_rank in self._low_rank.items()
            if rows * self._state.rows_per_example[name] <= min(low_rank.layer.in_features, low_rank.layer.out_features)
        }
        if self._first_layer is not None and examples <= self._first_layer.layer.in_features:
            names.add(self._first_layer.name)
        return names

    def _find_low_rank_layers(self) -> None:
        """Prepare the low-rank form for each linear layer that the trial step used exactly once.

        This needs SGD without clipping and SCAFFOLD, and is not done with vmap or on a GPU. If one of these layers
        takes the examples themselves, it becomes a `FirstLayer`.
        """
        sgd = Sgd.of(self._recipe.train, self._recipe.strategy.mu)
        if sgd is None or self._recipe.method.has_controls:
            return
        if not isinstance(self._batched_forward, nn.Module) or self._device.type == "cuda":
            return

        for name in self._state.rows_per_example:
            layer = self._module.get_submodule(name)
            if isinstance(layer, nn.Linear) and self._state.uses[name] == 1:
                self._low_rank[name] = LowRank(name, layer, sgd, self._buffers)

        first_name = first_linear(self._module)
        if first_name in self._low_rank and self._state.rows_per_example[first_name] == 1:
            self._first_layer = FirstLayer(first_name, self._low_rank.pop(first_name).layer, sgd, self._buffers)
            self._later_layers = layers_after(self._batched_forward, first_name)

    def _run_trial_step(self, sample: Sequence[Training]) -> None:
        """Run the first step of these clients as a group and each alone, and compare outputs and gradients.

        On the way, the replaced layers record how often they are used and how many rows they get per example.

        Raises:
            Unsuited: The results differ.
        """
        group = Group(sample, round=0, buffers=self._buffers, device=self._device)
        self._module.train()
        self._state.rows_per_example.clear()
        self._state.uses.clear()
        self.begin(group)

        step = next(iter(group))
        output_AB = self.forward(step).unflatten(0, (step.active, -1))
        losses = [_trial_loss(output_B[:size]) for output_B, size in zip(output_AB, step.sizes, strict=True)]
        loss = torch.stack(losses).sum()
        stacked_gradients = torch.autograd.grad(loss, [*self._stacked.values.values()], materialize_grads=True)

        inputs_AB = group.inputs_KN.flatten(0, 1)[step.index_R].unflatten(0, (step.active, -1))
        batches = zip(group.members, step.sizes, inputs_AB, output_AB.detach(), strict=False)
        for k, (client, size, inputs_B, output_B) in enumerate(batches):
            gradients = (gradient_A[k] for gradient_A in stacked_gradients)
            self._compare_with_alone(client, inputs_B[:size], output_B[:size], gradients)

    def _compare_with_alone(
        self, client: Member, inputs: Tensor, group_output: Tensor, group_gradients: Iterable[Tensor]
    ) -> None:
        """Raise Unsuited unless the original model gives a client's batch the results that it got in the group.

        Args:
            inputs: The client's batch, without padding.
            group_output: Its output in the group.
            group_gradients: Its gradient of `_trial_loss` in the group, for each trainable parameter.
        """
        output = self._forward_alone(client, inputs)
        expected_output = output.detach()
        if expected_output.isnan().any():
            raise Diverged(f"the model's output for {client.name} is NaN")
        if expected_output.shape != group_output.shape:
            raise Unsuited("its output has no row for each example")
        if not isinstance(self._batched_forward, nn.Module):  # the method is vmap
            # vmap keeps the clients apart, but a model that mixes the examples of a batch would also mix in padding.
            single_output = self._forward_alone(client, inputs[:1]).detach()
            if not _outputs_agree(single_output, expected_output[:1]):
                raise Unsuited("its output for an example changes with the others of the batch")
        if not _outputs_agree(group_output, expected_output):
            raise Unsuited("its output for a client changes with the others'")

        parameters = [*self._parameters.values()]
        expected_gradients = torch.autograd.grad(_trial_loss(output), parameters, materialize_grads=True)
        # A gradient near zero is mostly rounding, so the tolerance includes a share of the largest gradient.
        noise = OUTPUT_TOLERANCE * max(float(gradient.to_dense().norm()) for gradient in expected_gradients)
        for name, expected, actual in zip(self._parameters, expected_gradients, group_gradients, strict=True):
            if (actual - expected).norm() > GRADIENT_TOLERANCE * expected.to_dense().norm() + noise:
                raise Unsuited(f"the gradient of {name!r} differs from that of a client alone")

    def _forward_alone(self, client: Member, inputs: Tensor) -> Tensor:
        """Return the original model's output for one client, with the random seed that it has in the trial step.

        This also sets `_activations_per_example`, from the tensors that autograd saves for the backward pass.
        """
        saved_floats = dict[int, int]()  # by address, so that a tensor that is saved twice counts once
        parameter_addresses = {parameter.data_ptr() for parameter in self._module.parameters()}

        def count_saved(tensor: Tensor) -> Tensor:
            saved_floats[tensor.data_ptr()] = 0 if tensor.data_ptr() in parameter_addresses else tensor.nbytes // 4
            return tensor

        # The same seed as in `begin`, for round 0, which the trial step uses, and rank 0.
        seed = derive_seed("job", self._recipe.seed, 0, client.name, 0)
        with (
            seeded(seed, self._device),
            without_running_statistics(self._module),
            saved_tensors_hooks(count_saved, lambda tensor: tensor),
            attention_by_products(),  # the implementation of attention that vmap uses
        ):
            output = self._module(inputs.clone())
        self._activations_per_example = sum(saved_floats.values()) / len(inputs)
        return output


def _stack_corrections(group: Group) -> Tensors:
    """Return the clients' corrections on the group's device, (K, …) for each parameter; empty without SCAFFOLD."""
    corrections = [training.correction for training in group.trainings if training.correction]
    names = corrections[0] if corrections else ()
    return {name: move(torch.stack([each[name] for each in corrections]), group.device) for name in names}


def _outputs_agree(actual: Tensor, expected: Tensor) -> bool:
    return torch.allclose(actual, expected, rtol=OUTPUT_TOLERANCE, atol=OUTPUT_TOLERANCE * float(expected.abs().max()))


def _trial_loss(output: Tensor) -> Tensor:
    """Return a scalar to which every number of the output contributes with a different factor."""
    return (output.flatten() * torch.arange(output.numel(), device=output.device).cos()).sum()

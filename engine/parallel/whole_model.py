"""A model with a complete copy on each rank: created once, and loaded for every job."""

import logging
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Parallel
from murmur.protocol.tensors import read_layout

from ..compute.devices import move
from ..compute.lending import lend
from ..compute.precision import Precision, autocast, resolve_precision
from ..compute.randomness import seeded
from ..compute.ranks import Ranks
from ..compute.skipping import skipped_if_failing
from ..compute.snapshot import Snapshot
from ..compute.trees import clone_tensors
from ..compute.undo import untraced
from ..data.sources import first_rows
from ..loaded_task import LoadedTask
from ..model.compiled import Graphs
from ..model.files import build_model, named_tensors, read_model, roles_of
from ..model.kept_buffers import KeptBuffers
from ..model.layer_modes import mode_warnings
from ..model.load_hooks import has_load_hooks, run_load_hooks
from ..model.local_state import read_local
from ..model.side_effects import kept_parts
from ..model.tensor_roles import TensorRoles, extra_state, local_of, modules_with_frozen_buffers, set_extra_state
from ..model.unsent_tensors import UnsentTensors, renormalizes
from ..task.job import Job
from ..task.task import Task
from .batch_norm import batch_norms
from .gradient_exchange import ddp_hook
from .in_place import wrapping
from .interface import require_parameters
from .recomputing import checkpoint_activations
from .splitting import blocks

log = logging.getLogger(__name__)

TRIAL_EXAMPLES = 4  # at most, in the step that looks for unused parameters


class WholeModel:
    """The complete module on this rank's device. `Model` documents the members that it shares with a split model.

    Attributes:
        roles: Which tensors are sent in this job, frozen, or stay at the site.
        unsent: The tensors that training must not change; set by `load`.
        mode_warnings: Where the modes of layers may differ from those in a script.
        has_load_hooks: Whether the model has code that runs when a state dict is loaded.
        independent_for: The task for which DP-SGD has verified that examples do not influence each other.
    """

    placement = pipeline = None

    def __init__(self, task: Task, plan: Parallel, ranks: Ranks, inputs: Callable[[], Any]) -> None:
        """Build the task's model, and record its initial state, so that each job can start from it.

        Args:
            inputs: Returns the inputs of a few training examples, on the host.
        """
        self._ranks = ranks
        self._sample_inputs = inputs
        self.module = self._build(task)
        self._loan = lend(self.module, ranks.device)
        if plan.activation_checkpoint:
            for block in blocks(task, self.module):
                with wrapping(block):
                    checkpoint_activations(block)
        self._graphs = Graphs(self.module)  # its forms from torch.compile; none yet
        self._initial_roles = roles_of(self.module, local_of(task))
        self.roles = self._initial_roles
        self.mode_warnings = mode_warnings(self.module, modules_with_frozen_buffers(self.module, self.roles))
        self._kept_buffers = KeptBuffers(self.module)
        self._unsaved_statistic: str | None = None
        self._trained_names = {name for name, parameter in self.module.named_parameters() if parameter.requires_grad}
        self.has_load_hooks = has_load_hooks(self.module)

        # Initial local tensors and frozen buffers, which every job starts with.
        local = set(self.roles.local)  # the names of the tensors that stay at the site between rounds
        unsent = {*local, *self.roles.frozen}
        self._initial_tensors = {name: buffer.clone() for name, buffer in self.module.named_buffers() if name in unsent}
        for name, parameter in self.module.named_parameters():
            if name in local:
                self._initial_tensors[name] = parameter.detach().clone()
        self._initial_tensors |= {
            name: tensor.clone() for name, tensor in extra_state(self.module).items() if name in local
        }

        self._wrapped: tuple[str, nn.Module] | None = None  # a value of parallel.reduce, and the DDP module for it
        self._needs_two_examples: bool | None = None  # cached
        self.independent_for: Task | None = None

        # For noticing what training adds to the model.
        self._initial_names = {*self.module.state_dict()}

    def _build(self, task: Task) -> nn.Module:
        return build_model(task, self._ranks.device)

    @property
    def held(self) -> nn.Module:
        return self.module

    @property
    def parameters(self) -> list[nn.Parameter]:
        return require_parameters([*self._trained_parameters().values()])

    @property
    def shared(self) -> dict[str, nn.Parameter]:
        local = set(self.roles.local)
        return {name: parameter for name, parameter in self._trained_parameters().items() if name not in local}

    def _trained_parameters(self) -> dict[str, nn.Parameter]:
        """Return those that `model()` left trainable, also while the model itself freezes them for some steps."""
        return {name: parameter for name, parameter in self.module.named_parameters() if name in self._trained_names}

    @property
    def local(self) -> dict[str, Tensor]:
        tensors = named_tensors(self.module) if self.roles.local else {}
        return {name: tensors[name] for name in self.roles.local}

    @property
    def statistics(self) -> list[Tensor]:
        persistent_names = {*self.roles.travels, *self.roles.local}
        return [
            buffer
            for name, buffer in self.module.named_buffers()
            if name in persistent_names and buffer.is_floating_point()
        ]

    def move_to_device(self) -> None:
        """Move the module to the rank's device again after `release`."""
        lend(self.module, self._ranks.device, self._loan)

    def release(self) -> None:
        """Move the module back to where `model()` created it, because its task may still hold it."""
        self._loan.end()

    def load(self, job: Job) -> None:
        """Load the round's version and the site's local parts. Attributes and non-persistent buffers stay."""
        self._graphs.off()
        # In DP-SGD, a buffer could carry an example into later steps, where clipping does not bound its effect.
        keeps_buffers = job.dp.mode != "local"
        if not keeps_buffers:
            self._kept_buffers.reset()

        with torch.no_grad():
            for name, tensor in (*self.module.named_buffers(), *self.module.named_parameters()):
                if name in self._initial_tensors and tensor.shape == self._initial_tensors[name].shape:
                    tensor.copy_(self._initial_tensors[name])
        set_extra_state(self.module, self._initial_tensors)

        self.roles = self._initial_roles.fitting(read_layout(job.model))
        self._read_tensors(job)
        if self.has_load_hooks:
            with skipped_if_failing("model", "the model's hooks for loading can run"):
                run_load_hooks(self.module)
            self._read_tensors(job)  # a hook that converts old checkpoints may have changed them
        self.unsent = UnsentTensors(self.module, self.roles, kept=self._kept_buffers.names if keeps_buffers else ())

    def _read_tensors(self, job: Job) -> None:
        read_model(self.module, job.model, self.roles)
        if job.own is not None and self.roles.local:
            read_local(self.module, job.own, self.roles)

    def trained(self, job: Job) -> Mapping[str, Tensor]:
        """Return the model's tensors. Raises OperatorError if training changed or created one that would be lost."""
        self.check_unsent(job)
        tensors = named_tensors(self.module)
        if created := [name for name in tensors if name not in self._initial_names]:
            raise OperatorError(
                f"training created {created[0]!r}, which would be lost: create it with its shape in model(), or use a "
                "buffer with persistent=False if it is only a cache"
            )
        return tensors

    def check_unsent(self, job: Job) -> None:
        """Raise OperatorError if training made a change that is lost, or that the saved model needs and lacks."""
        self.unsent.check()
        # A buffer is judged only once, but the job may be repeated.
        statistic = self._unsaved_statistic or self._kept_buffers.find_statistic(self._trial_inputs, self._ranks.device)
        if statistic is not None:
            self._unsaved_statistic = statistic
            raise OperatorError(
                f"training changes {statistic!r}, and the model's output depends on it, but the saved model would "
                "have its initial value: register the buffer with persistent=True"
            )

    def _trial_inputs(self) -> Any:
        self._graphs.off()  # the compiler would record the trial's passes
        with seeded(seed=0, device=self._ranks.device):
            return move(self._sample_inputs(), self._ranks.device)

    def train(self, mode: bool = True) -> None:
        self.module.train(mode)
        if mode:
            for module in modules_with_frozen_buffers(self.module, self.roles):
                module.training = False

    def outputs(self, inputs: list[Any], precision: Precision) -> list[Any]:
        with autocast(precision, self._ranks.device):
            return [self.module(move(value, self._ranks.device)) for value in inputs]

    def exchange(self, wrapped: nn.Module, now: bool) -> AbstractContextManager[None]:
        return nullcontext() if now else wrapped.no_sync()  # pyright: ignore[reportCallIssue]: only DDP is ever told to wait

    def needs_two_examples(self, task: LoadedTask, dataset: Dataset[Any]) -> bool:
        """Return whether a batch of one example is impossible, because BatchNorm would have no variance."""
        if self._needs_two_examples is None:
            has_norms = bool(batch_norms(self.module))
            self._needs_two_examples = has_norms and not self._can_train_one_example(task, dataset)
        return self._needs_two_examples

    def _can_train_one_example(self, task: LoadedTask, dataset: Dataset[Any]) -> bool:
        """Return whether BatchNorm accepts a forward pass with only the first example in training mode."""
        self.train()
        with untraced(task.state(self.module)), seeded(seed=0, device=self._ranks.device), torch.enable_grad():
            try:
                inputs, _ = next(task.batches(dataset, iter([torch.zeros(1, dtype=torch.int64)]), seed=0))
                self.module(move(inputs, self._ranks.device))
            except Exception as error:  # any other error only matters if training has such a batch
                return "more than 1 value per channel" not in str(error)
        return True

    def prepare_training(self, task: LoadedTask, dataset: Dataset[Any], job: Job, *, wrap: bool) -> nn.Module:
        """Return the module to train, compiled if the job says so. The model's tensors do not change.

        With `wrap` and several ranks, it is a DDP module, which sums the ranks' gradients in the backward pass.
        """
        module = self.module
        reduce = job.parallel.reduce
        if wrap and self._ranks.world > 1:
            if self._wrapped is None or self._wrapped[0] != reduce:
                self._wrapped = None  # released before the new one, which would need memory for the same gradients
                self._wrapped = reduce, self._wrap(task, dataset, job)
            _, module = self._wrapped

        if job.dp.mode != "local":
            self._graphs.on(job.train.compile, self._ranks, lambda: self._rehearse(module, task, dataset, job))
        elif job.train.compile:
            log.warning("the model trains as it is", extra={"why": "DP-SGD needs gradients by example"})
        return module

    def _wrap(self, task: LoadedTask, dataset: Dataset[Any], job: Job) -> nn.Module:
        """Wrap the model in DDP, which exchanges gradients as the job's parallel.reduce says.

        A trial step shows whether some parameters get no gradient. DDP only searches for unused parameters if so,
        because that costs time.
        """
        device = self._ranks.device
        if device.type == "cuda":
            _make_embeddings_dense(self.module)
        unused = self._may_have_unused_parameters(task, dataset, job)

        # Every rank keeps its own statistics, which are averaged at the end.
        wrapped = DistributedDataParallel(
            self.module,
            device_ids=[device.index] if device.type == "cuda" else None,
            forward_sync_buffers=False,
            gradient_as_bucket_view=True,
            init_sync=not self.roles.frozen,  # all ranks have read the same files; writing would unmap a mapped base
            find_unused_parameters=self._ranks.sum([unused])[0] > 0,
        )

        # Only "bf16" and "fp16" have a hook, which averages the gradients in that precision.
        if (exchange_bucket := ddp_hook(job.parallel.reduce)) is not None:
            wrapped.register_comm_hook(None, lambda _, bucket: exchange_bucket(bucket))
        return wrapped

    def _may_have_unused_parameters(self, task: LoadedTask, dataset: Dataset[Any], job: Job) -> bool:
        """Return whether a trial step leaves a parameter without a gradient, or can't be taken."""
        examples = min(TRIAL_EXAMPLES, self._examples_per_pass(task, dataset, job))
        with skipped_if_failing("model", "all parameters get gradients"):
            for rows in first_rows(dataset, examples):
                if not self._try_step(self.module, task, dataset, rows, job):
                    return True
            return False
        return True

    def _rehearse(self, module: nn.Module, task: LoadedTask, dataset: Dataset[Any], job: Job) -> None:
        """Run one forward and backward pass of the usual size, without exchange or side effects."""
        size = min(self._examples_per_pass(task, dataset, job), len(dataset))  # pyright: ignore[reportArgumentType]: data() has checked it
        no_exchange = module.no_sync() if isinstance(module, DistributedDataParallel) else nullcontext()
        with no_exchange:
            self._try_step(module, task, dataset, torch.arange(size), job)

    def _examples_per_pass(self, task: LoadedTask, dataset: Dataset[Any], job: Job) -> int:
        """Return the most examples that training gives this rank at a time."""
        smallest_pass = 2 if self.needs_two_examples(task, dataset) else 1
        return max(smallest_pass, job.train.examples_per_pass(self._ranks.world))

    def _try_step(self, module: nn.Module, task: LoadedTask, dataset: Dataset[Any], rows: Tensor, job: Job) -> bool:
        """Run these rows forward and backward as in training, and return whether all parameters got gradients."""
        device = self._ranks.device
        self.train()
        with untraced(task.state(self.module)), seeded(seed=0, device=device), torch.enable_grad():
            inputs, target = move(next(task.batches(dataset, iter([rows]), seed=0)), device)
            with autocast(resolve_precision(job.train.precision, device), device):
                loss = task.objective.loss(module(inputs), target)
            loss.backward()
            return all(parameter.grad is not None for parameter in self.parameters)

    def only_computes(self, inputs: Any) -> bool:
        """Return whether forward passes in both modes change nothing in the model, and return a tensor with rows.

        Trainable parameters are restored afterwards; other changes remain. The task's errors pass.
        """
        with untraced(Snapshot(self.parameters)), seeded(seed=0, device=self._ranks.device), torch.no_grad():
            for parameter in self.parameters:  # an EMA copy only moves if it differs from the weights
                parameter.add_(torch.rand_like(parameter), alpha=0.01)
            # With empty roles, this watches all tensors of the model for changes.
            all_tensors = UnsentTensors(self.module, TensorRoles(travels=(), buffers=frozenset()))
            attributes = Snapshot(kept_parts(self.module))

            self.train(False)
            self.module(move(clone_tensors(inputs), self._ranks.device))
            self.train()
            output = self.module(move(clone_tensors(inputs), self._ranks.device))
            changes_weights = any(map(renormalizes, self.module.modules()))
            changed = all_tensors.changed() or attributes.changed() or changes_weights
        return isinstance(output, Tensor) and output.ndim > 0 and not changed


def _make_embeddings_dense(module: nn.Module) -> None:
    """Let embeddings have dense gradients, because NCCL can't exchange sparse ones. The step is the same."""
    for layer in module.modules():
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
            layer.sparse = False

"""The tables of a recipe that say how a client trains: [train] and [parallel]."""

import math
from collections.abc import Collection, Mapping
from typing import Annotated, Any, Literal, get_args

from pydantic import (
    AfterValidator,
    Field,
    ValidationError,
    model_validator,
)

from ..errors import OperatorError
from ..flower_messages import FlowerMessages
from ..mistakes import mistakes
from .base import OptimizerOptions, Section

# The settings of [train] that make a round's steps differ between parameters, or depend on earlier rounds.
UNEVEN_STEP_SETTINGS = ("lr_factors", "weight_decays", "keep_optimizer", "standardize")
# These, and those that make its steps differ from each other.
OPTIMIZER_SETTINGS = ("schedule", "warmup", *UNEVEN_STEP_SETTINGS)
# The settings of [train] that a task's own optimizer or DataLoader, or a Flower app, may also have.
Overridable = Literal["optimizer", "lr", "schedule", "keep_optimizer", "batch_size", "drop_last", "epochs"]
OVERRIDABLE: tuple[Overridable, ...] = get_args(Overridable)


class Mixture(Section):
    """How a site draws from several data sets, if its task's data is a dict."""

    mode: Literal["mixed", "round-robin"] = Field(
        default="mixed",
        description="mixed: every batch has examples of all data sets; round-robin: one data set per batch, in turn",
    )
    weights: dict[str, Annotated[float, Field(gt=0, le=1e9)]] = Field(
        default_factory=dict, description="Share of the drawn examples by data set; empty: proportional to size"
    )
    temperature: float = Field(
        default=1.0,
        ge=1,
        le=1e6,
        description="Shares are proportional to size ** (1 / temperature); large values make them equal",
    )
    batch_sizes: dict[str, Annotated[int, Field(ge=1, le=1 << 20)]] = Field(
        default_factory=dict, description="round-robin: batch size by data set, instead of batch_size"
    )

    @model_validator(mode="after")
    def _check_shares(self) -> Mixture:
        if self.weights and self.temperature != 1:
            raise ValueError("weights and temperature both set the shares: use one of them")
        if self.batch_sizes and self.mode == "mixed":
            raise ValueError('batch_sizes needs mode = "round-robin"; in mixed mode use weights')
        return self


class Distill(Section):
    """Distillation: sites also learn from the outputs of the round's model."""

    weight: float = Field(
        default=0.0, ge=0, le=1e3, description="Weight of the divergence added to the task's loss; 0: no distillation"
    )
    temperature: float = Field(default=1.0, gt=0, le=100, description="Divides the logits of both models")


def _check_flower_messages(values: dict[str, Any]) -> dict[str, Any]:
    try:
        FlowerMessages.model_validate(values)
    except ValidationError as error:
        raise ValueError("; ".join(map(str, mistakes(error, FlowerMessages)))) from None
    return values


class Train(Section):
    """How each site trains."""

    epochs: int = Field(default=1, ge=1, le=10_000, description="Passes over a site's data per round")
    steps: int = Field(
        default=0, ge=0, le=1_000_000, description="Optimizer steps per round instead of epochs; 0: whole epochs"
    )
    total_epochs: int = Field(
        default=0,
        ge=0,
        le=10_000,
        description="Epochs of the whole run, for which auto chooses the rounds, up to `rounds`; a script has its own",
    )
    first_passes: int = Field(
        default=0,
        ge=0,
        le=20,
        description="No effect; only stored runs have it",
        json_schema_extra={"deprecated": True},
    )
    batch_size: int = Field(
        default=32, ge=1, le=1 << 20, description="Examples per optimizer step, over all processes of a site"
    )
    drop_last: bool = Field(default=False, description="Leave out an epoch's last batch if it is smaller than the rest")
    micro_batch: Annotated[int, Field(ge=0, le=1 << 20)] | Literal["auto"] = Field(
        default=0,
        description="Examples per micro-batch; 0: whole batches; auto: halved when memory runs out",
    )
    optimizer: str = Field(
        default="SGD",
        pattern=r"^[A-Za-z]{1,32}$",
        description="Any optimizer of torch.optim except LBFGS and SparseAdam; if not set, the task's own, if any",
    )
    lr: float = Field(
        default=0.01,
        gt=0,
        le=1e3,
        description="Learning rate of the sites; if not set, the task's, if any",
    )
    optimizer_options: OptimizerOptions = Field(
        default_factory=dict, description="Optimizer arguments, for example {momentum = 0.9}"
    )
    schedule: Literal["constant", "linear", "cosine"] = Field(
        default="constant", description="How the learning rate falls to 0 over the whole run"
    )
    warmup: float = Field(
        default=0.0, ge=0, le=1, description="Share of the run in which the learning rate rises from 0"
    )
    lr_decay: float = Field(
        default=1.0, gt=0, le=1, description="Factor of the learning rate after each training round, for example 0.998"
    )
    lr_decay_after: tuple[Annotated[int, Field(ge=1)], ...] = Field(
        default=(), max_length=1000, description="Apply lr_decay only after these rounds, for example [150, 300]"
    )
    lr_factors: dict[str, Annotated[float, Field(ge=0, le=1e6)]] = Field(
        default={}, description='Factor of the learning rate by parameter name, for example {"head.*" = 10}'
    )
    weight_decays: dict[str, Annotated[float, Field(ge=0, le=1e6)]] = Field(
        default={}, description='Weight decay by parameter name, for example {"*.bias" = 0}'
    )
    keep_optimizer: bool = Field(default=False, description="Each site keeps its optimizer's state between rounds")
    standardize: bool = Field(
        default=False, description="Train the head of a built-in task as if each site's features were standardized"
    )
    clip_norm: float = Field(default=0.0, ge=0, description="Clip each step's gradient to this norm; 0: no clipping")
    precision: Literal["fp32", "bf16", "fp16", "auto"] = Field(
        default="fp32",
        description="Precision of training; auto: bf16 or fp16 if the hardware supports it",
    )
    compile: bool | Literal["inductor", "aot_eager", "eager"] = Field(
        default=False, description="Compile the model with torch.compile; true: the inductor backend"
    )
    wire: Literal["fp32", "bf16"] = Field(
        default="fp32",
        description="Precision of plain updates in transfer; bf16 halves their size",
    )
    balanced: bool = Field(default=False, description="Draw every class of a site equally often")
    mixture: Mixture = Mixture()
    qat: bool = Field(default=False, description="Quantization-aware training, for export as int8")
    keep_zeros: bool = Field(
        default=False, description="Keep weights at zero that are zero in the round's model, to train pruned models"
    )
    overrides: tuple[Overridable, ...] = Field(
        default=(),
        max_length=len(OVERRIDABLE),
        description="Set by Murmur: the settings that replace the task's own even at their default",
    )
    flower: Annotated[dict[str, Any], AfterValidator(_check_flower_messages)] = Field(
        default={},
        description="What a Flower app's ServerApp sends in each round; filled in if the app is at hand",
    )
    distill: Distill = Distill()

    def sets(self, name: str) -> bool:
        """Return whether a setting replaces what the task's own optimizer or DataLoader says."""
        default = type(self).model_fields[name].get_default(call_default_factory=True)
        return name in self.overrides or getattr(self, name) != default

    def overriding(self, names: Collection[str]) -> Train:
        """Return these settings, of which the named ones also replace the task's own if they equal the default."""
        overrides = tuple(name for name in OVERRIDABLE if name in self.overrides or name in names)
        return self if overrides == self.overrides else self.model_copy(update={"overrides": overrides})

    @property
    def grouped(self) -> bool:
        """Whether parameters have different settings."""
        return bool(self.lr_factors or self.weight_decays)

    @property
    def scheduled(self) -> bool:
        """Whether the learning rate changes from step to step."""
        return self.schedule != "constant" or self.warmup > 0

    def without_decay(self) -> Train:
        """Return these settings without `lr_decay`, which clients never see."""
        return self.model_copy(update={"lr_decay": 1.0, "lr_decay_after": ()})

    def schedule_factor(self, done: int, total: int) -> float:
        """Return the learning rate's factor by `schedule` and `warmup`, after `done` of a run's steps or rounds."""
        warmup = round(self.warmup * total)
        if done < warmup:
            return (done + 1) / warmup

        progress = min(1.0, (done - warmup) / max(total - warmup, 1))
        factors = {"constant": 1.0, "linear": 1 - progress, "cosine": (1 + math.cos(math.pi * progress)) / 2}
        return factors[self.schedule]

    @property
    def micro_batch_size(self) -> int:
        """Examples per micro-batch: a whole batch if not set, or if "auto" has not found a number yet."""
        if self.micro_batch == "auto":
            return self.batch_size
        return self.micro_batch or self.batch_size

    def examples_per_pass(self, replicas: int) -> int:
        """Return the most examples that one of `replicas` copies of the model gets in a forward pass."""
        return min(self.micro_batch_size, -(-self.batch_size // replicas))  # rounded up

    def batches_of(self, examples: int, batch_size: int | None = None) -> int:
        """Return the number of batches per epoch for this many examples, by default with the recipe's batch size.

        `drop_last` never drops the only batch, because a small site would then take part without training.
        """
        batch_size = batch_size or self.batch_size
        if self.drop_last and examples >= batch_size:
            return examples // batch_size
        return -(-examples // batch_size)  # rounded up

    def steps_over(self, examples: int) -> int:
        """Return the number of optimizer steps per round for this many examples."""
        return self.steps or self.epochs * self.batches_of(examples)

    @model_validator(mode="after")
    def _check_steps_or_epochs(self) -> Train:
        if self.steps and self.epochs != type(self).model_fields["epochs"].default:
            raise ValueError("train.steps replaces train.epochs: set one of them")
        if self.total_epochs and (self.steps or self.epochs > 1):
            raise ValueError("train.total_epochs replaces train.epochs and train.steps: set one of them")
        return self

    @model_validator(mode="after")
    def _check_decay(self) -> Train:
        if self.lr_decay_after and self.lr_decay == 1:
            raise ValueError("train.lr_decay_after needs a factor: set train.lr_decay, for example to 0.5")
        return self

    @model_validator(mode="after")
    def _check_standardize(self) -> Train:
        if self.standardize and self.keep_zeros:
            raise ValueError("train.standardize would change weights that train.keep_zeros keeps: remove one of them")
        return self


def changed_train(train: Train, changes: Mapping[str, Any], who: str) -> Train:
    """Return a round's [train]: the recipe's, with the settings that an algorithm replaces.

    Args:
        train: The recipe's settings.
        changes: The new values, by name.
        who: What asks for the changes, for the error's message.

    Raises:
        OperatorError: A setting is unknown or has an invalid value.
    """
    if not changes:
        return train

    values = train.model_dump() | dict(changes)
    if "epochs" in changes and "steps" not in changes:  # only one of them may be set
        values["steps"] = 0
    if train.overrides:  # the task has its own settings, which these replace as well
        values["overrides"] = train.overriding(changes).overrides

    try:
        return Train.model_validate(values)
    except ValidationError as error:
        problems = "; ".join(map(str, mistakes(error, Train)))
        raise OperatorError(f"{who} asks for settings that [train] does not take: {problems}") from None


class Parallel(Section):
    """How a site trains with several processes. A site's own table replaces the recipe's.

    The number of processes is the product of `data`, `shard`, `tensor` and `pipeline`. The result is the same for all
    of them, except for the order of sums.

    If `reduce` is "allreduce", "bf16", "fp16" or "powersgd", gradients are summed at every step. With "local-sgd",
    "gossip" (in a ring) and "gossip-pairs", each process trains its own model between two averages.
    """

    data: int = Field(
        default=0,
        ge=0,
        le=1024,
        description="Replicas of the model, each with a part of every batch; 0: as many as there are processes for",
    )
    reduce: Literal["allreduce", "bf16", "fp16", "powersgd", "local-sgd", "gossip", "gossip-pairs"] = Field(
        default="allreduce", description="What replicas exchange to stay in step"
    )
    sync_every: int = Field(
        default=8, ge=1, le=1_000_000, description="local-sgd and gossip: optimizer steps between averages"
    )
    shard: int = Field(
        default=1, ge=1, le=1024, description="Processes that share a replica's weights, gradients and optimizer state"
    )
    tensor: int = Field(default=1, ge=1, le=1024, description="Processes that compute each large layer together")
    pipeline: int = Field(
        default=1, ge=1, le=1024, description="Pipeline stages: processes with consecutive layers each"
    )
    schedule: Literal["gpipe", "1f1b", "interleaved", "zero-bubble"] = Field(
        default="1f1b", description="Order of a pipeline's micro-batches"
    )
    offload: bool = Field(default=False, description="Keep sharded tensors in main memory instead of GPU memory")
    activation_checkpoint: bool = Field(
        default=False, description="Save memory: keep only each block's input and compute the rest again"
    )

    @property
    def local(self) -> bool:
        """Whether replicas diverge between two averages."""
        return self.reduce in ("local-sgd", "gossip", "gossip-pairs")

    @property
    def has_common_steps(self) -> bool:
        """Whether each process has the whole gradient of each step."""
        return self.model == 1 and not self.local

    @property
    def model(self) -> int:
        """Number of processes that share one replica; 1: only the data is distributed."""
        return self.shard * self.tensor * self.pipeline

    @model_validator(mode="after")
    def _check_combination(self) -> Parallel:
        """Refuse settings that have no effect or don't work together.

        `self.local` says that replicas only average now and then, and `self.model` counts the processes of one replica.
        """
        if not self.local and self.sync_every != type(self).model_fields["sync_every"].default:
            raise ValueError(
                f'parallel.sync_every is for local-sgd and gossip: reduce = "{self.reduce}" exchanges gradients at '
                "every step"
            )
        if self.model > 1 and self.reduce != "allreduce":
            raise ValueError(
                f'parallel.reduce = "{self.reduce}" needs the whole model in each process: set shard, tensor and '
                'pipeline to 1, or reduce = "allreduce"'
            )
        if self.offload and self.shard == 1:
            raise ValueError("offload needs sharding: set shard to 2 or more, or offload = false")
        if self.activation_checkpoint and self.pipeline > 1 and self.schedule == "zero-bubble":
            raise ValueError(
                'zero-bubble does not work with activation checkpointing: set schedule = "1f1b", or '
                "activation_checkpoint = false"
            )
        return self

    def world(self, processes: int) -> int:
        """Return the number of processes that train together: torch's world size.

        With `data = 0`, there are as many whole replicas of the model as fit, so some processes may stay unused.

        Args:
            processes: The number of processes that the site has.

        Raises:
            OperatorError: They are too few, or the zero-bubble schedule is combined with other parallelism.
        """
        per_replica = self.model
        needed = per_replica * max(self.data, 1)
        if needed > processes:
            sizes = {name: getattr(self, name) for name in ("data", "shard", "tensor", "pipeline")}
            factors = [f"parallel.{name} = {size}" for name, size in sizes.items() if size > 1]
            needed_text = "as many" if len(factors) == 1 else needed
            raise OperatorError(
                f"{' * '.join(factors)} needs {needed_text} processes, and this site has "
                f"{processes}: lower it, or set processes in client.toml"
            )

        replicas = self.data or processes // per_replica
        world_size = replicas * per_replica
        if self.schedule == "zero-bubble" and 1 < self.pipeline < world_size:
            raise OperatorError(
                'zero-bubble works only with pipeline: set data, shard and tensor to 1, or schedule = "interleaved"'
            )
        return world_size

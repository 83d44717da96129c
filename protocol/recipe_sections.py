"""The tables of a recipe and their settings."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PrivateAttr,
    SerializerFunctionWrapHandler,
    ValidationError,
    model_serializer,
    model_validator,
)

from .errors import OperatorError
from .mistakes import mistakes
from .thresholds import MaskGraph, default_threshold, holders, mask_graph

log = logging.getLogger(__name__)

Algorithm = Literal["plain", "scaffold", "fednova"]
BUILT_IN = ("fedavg", "fedprox", "scaffold", "fednova")  # strategies that sites of every release support
MAX_WEIGHT = 1 << 24  # examples; the largest default that keeps float32's precision in the ring of 48 bits
NARROW_MAX_WEIGHT = 1 << 16  # replaces that default where sums have fewer bits
Name = Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9_.-]{0,63}$")]
MetricName = Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9_.-]{0,63}(:min|:max)?$")]


def _is_free(name: str) -> str:
    if name in BUILT_IN:
        raise ValueError(f"{name} is built in: give your algorithm another name")
    return name


AlgorithmName = Annotated[Name, AfterValidator(_is_free)]


def _numbered(options: Any) -> Any:
    """Optimizer options with one key for each number of a list: betas = [0.9, 0.95] is beta1 and beta2."""
    if not isinstance(options, Mapping):
        return options
    flat: dict[Any, Any] = {}
    for name, value in options.items():
        values = enumerate(value, 1) if isinstance(value, list | tuple) else None
        flat |= {f"{str(name).removesuffix('s')}{n}": number for n, number in values} if values else {name: value}
    return flat


OptimizerOptions = Annotated[
    dict[str, float | bool], BeforeValidator(_numbered, json_schema_input_type=dict[str, float | bool | list[float]])
]


class Section(BaseModel):
    """A table of a recipe. It is immutable, and unknown keys are errors."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)


def without_defaults(section: BaseModel, values: dict[str, Any], *names: str) -> dict[str, Any]:
    """A section's serialized values, without those of the named fields that have their default."""
    plain = {name for name in names if getattr(section, name) == type(section).model_fields[name].default}
    return {name: value for name, value in values.items() if name not in plain}


class Cohort(Section):
    """Who takes part in a round."""

    size: int = Field(default=0, ge=0, le=100_000, description="Clients per round; 0: all that are online")
    min: int = Field(default=3, ge=1, le=100_000, description="Minimum number of clients in a round and in its sum")
    over_select: float = Field(
        default=1.0,
        ge=1,
        le=10,
        description="Invite this many times `size`; the round ends when `size` clients have delivered",
    )
    patience_s: float = Field(
        default=60.0, gt=0, le=86_400, description="Clients are dropped after this many seconds without contact"
    )
    attempts: int = Field(default=3, ge=1, le=20, description="Attempts at a round before the run fails")
    clients: tuple[Name, ...] = Field(
        default=(),
        max_length=100_000,
        exclude_if=lambda clients: not clients,  # programs of 0.1.0 refuse it
        description="Only these clients take part; empty: all",
    )
    hold_out: tuple[Name, ...] = Field(
        default=(),
        max_length=100_000,
        exclude_if=lambda clients: not clients,
        description="These clients take no part; evaluations measure the model there as at external sites",
    )

    def among(self, names: Sequence[str]) -> list[str]:
        """Those of these clients that may take part."""
        return [name for name in names if (not self.clients or name in self.clients) and name not in self.hold_out]

    @property
    def asked(self) -> int:
        """Clients per round; 0: all that are online."""
        return math.ceil(self.size * self.over_select)

    @property
    def goal(self) -> int:
        """Number of updates that closes a round early; 0: wait for all."""
        return self.size if self.over_select > 1 else 0


class Strategy(Section):
    """How updates are combined and applied.

    SCAFFOLD and FedNova change the local training and also need the server (`aggregation.control_variates`).
    """

    name: Name = Field(
        default="fedavg", description="Algorithm: fedavg, fedprox, scaffold, fednova, or an installed one"
    )
    options: dict[str, bool | int | float | str] = Field(
        default={}, description="Options of an installed algorithm, for example {alpha = 0.1}"
    )
    sha256: str = Field(
        default="", pattern=r"^([0-9a-f]{64})?$", description="SHA-256 of its file; empty: that of the coordinator's"
    )
    mu: float = Field(default=0.0, ge=0, le=1e3, description="fedprox: weight of the proximal term")
    population: int = Field(
        default=0,
        ge=0,
        le=1 << 31,
        description="scaffold: number of clients in the run; 0: every round has all of them",
    )
    server: str = Field(
        default="SGD",
        pattern=r"^[A-Za-z]{1,32}$",
        description="Any optimizer of torch.optim except LBFGS and SparseAdam",
    )
    server_lr: float = Field(
        default=1.0, gt=0, le=1e3, description="Server learning rate; 1 with SGD applies the clients' mean unchanged"
    )
    server_options: OptimizerOptions = Field(
        default_factory=dict, description="Optimizer arguments, for example {momentum = 0.9}"
    )
    weighting: Literal["examples", "uniform"] = Field(
        default="examples", description="Weight of an update: the client's number of examples, or the same for all"
    )
    max_weight: int = Field(
        default=MAX_WEIGHT, ge=1, le=1 << 31, description="Maximum weight of an update, in examples"
    )
    combine: Literal["mean", "median", "trimmed_mean", "krum"] = Field(
        default="mean", description="How updates are combined; all except the mean limit the effect of poisoned updates"
    )
    trim: float = Field(default=0.2, gt=0, lt=0.5, description="trimmed_mean: share of values removed at each end")
    byzantine: int = Field(default=0, ge=0, le=100_000, description="krum: number of updates that may be poisoned")
    selected: int = Field(
        default=1, ge=1, le=100_000, description="krum: number of updates to average; above 1: multi-Krum"
    )
    flower: str = Field(
        default="",
        pattern=r"^([a-z0-9][a-z0-9_.-]{0,63})?$",
        description='Installed Flower strategy to use instead of `server`, for example "fedyogi"',
    )
    flower_options: dict[str, bool | int | float | str] = Field(
        default={}, description="Arguments of the Flower strategy, for example {eta = 0.1}"
    )

    _given: Any = PrivateAttr(default=None)

    @property
    def given(self) -> Any:
        """The Flower strategy itself, if the caller of a simulation passed one; it is not part of the recipe's text."""
        return self._given

    def with_given(self, given: Any) -> Strategy:
        """The same settings with this Flower strategy: a class, a function that returns one, or an object."""
        found = self.model_copy()
        found._given = given
        return found

    @property
    def algorithm(self) -> Algorithm:
        """The algorithm in the assignments. FedProx is plain training with a proximal term."""
        return self.name if self.name in ("scaffold", "fednova") else "plain"

    @property
    def custom(self) -> bool:
        """Whether the algorithm is a custom file, not built into the engine."""
        return self.name not in BUILT_IN

    @property
    def weight_cap(self) -> int:
        """The largest weight of an update. The lower it is, the more precise are masked sums."""
        return 1 if self.weighting == "uniform" else self.max_weight

    @property
    def narrow_weight_cap(self) -> int:
        """`weight_cap` for numbers that lack the bits for the default."""
        return NARROW_MAX_WEIGHT if self.weight_cap == MAX_WEIGHT else self.weight_cap

    @model_validator(mode="after")
    def _check_name(self) -> Strategy:
        if self.name != "fedprox" and self.mu:
            raise ValueError('mu belongs to FedProx: set name = "fedprox" or mu = 0')
        if self.name == "fedprox" and "mu" not in self.model_fields_set:
            log.warning("fedprox without mu trains like fedavg: set strategy.mu, for example to 0.1")
        if self.name != "scaffold" and self.population:
            raise ValueError('population belongs to SCAFFOLD: set name = "scaffold" or population = 0')
        if not self.custom and (self.options or self.sha256):
            raise ValueError(f"options and sha256 are for installed algorithms: {self.name} has its own keys")
        if self.custom and (self.flower or self.combine != "mean"):
            raise ValueError(f"the algorithm {self.name!r} has its own server step: remove flower and combine")
        if self.flower and (self.server, self.server_lr, self.server_options) != ("SGD", 1.0, {}):
            raise ValueError("a Flower strategy has its own server step: remove server, server_lr and server_options")
        if self.flower_options and not self.flower:
            raise ValueError('flower_options need a Flower strategy: name it, as in flower = "fedyogi"')
        return self

    @model_serializer(mode="wrap")
    def _as_earlier_releases_know_it(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return without_defaults(self, write(self), "options", "sha256", "flower", "flower_options")


class Mixture(Section):
    """How a client draws from several data sets, if its task's data is a dict."""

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
    """Distillation: clients also learn from the outputs of the round's model."""

    weight: float = Field(
        default=0.0, ge=0, le=1e3, description="Weight of the divergence added to the task's loss; 0: no distillation"
    )
    temperature: float = Field(default=1.0, gt=0, le=100, description="Divides the logits of both models")


# The settings of [train] that make steps differ from each other, or between parameters.
OPTIMIZER_SETTINGS = ("schedule", "warmup", "lr_factors", "weight_decays", "keep_optimizer")


class Train(Section):
    """How each client trains."""

    epochs: int = Field(default=1, ge=1, le=10_000, description="Passes over a client's data per round")
    steps: int = Field(
        default=0, ge=0, le=1_000_000, description="Optimizer steps per round instead of epochs; 0: whole epochs"
    )
    batch_size: int = Field(
        default=32, ge=1, le=1 << 20, description="Examples per optimizer step, over all processes of a client"
    )
    micro_batch: Annotated[int, Field(ge=0, le=1 << 20)] | Literal["auto"] = Field(
        default=0,
        description="Examples per micro-batch; 0: whole batches; auto: halved when memory runs out",
    )
    optimizer: str = Field(
        default="SGD",
        pattern=r"^[A-Za-z]{1,32}$",
        description="Any optimizer of torch.optim except LBFGS and SparseAdam",
    )
    lr: float = Field(default=0.01, gt=0, le=1e3, description="Learning rate of the clients")
    optimizer_options: OptimizerOptions = Field(
        default_factory=dict, description="Optimizer arguments, for example {momentum = 0.9}"
    )
    schedule: Literal["constant", "linear", "cosine"] = Field(
        default="constant", description="How the learning rate falls to 0 over the whole run"
    )
    warmup: float = Field(
        default=0.0, ge=0, le=1, description="Share of the run in which the learning rate rises from 0"
    )
    lr_factors: dict[str, Annotated[float, Field(ge=0, le=1e6)]] = Field(
        default={}, description='Factor of the learning rate by parameter name, for example {"head.*" = 10}'
    )
    weight_decays: dict[str, Annotated[float, Field(ge=0, le=1e6)]] = Field(
        default={}, description='Weight decay by parameter name, for example {"*.bias" = 0}'
    )
    keep_optimizer: bool = Field(default=False, description="Each client keeps its optimizer's state between rounds")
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
    balanced: bool = Field(default=False, description="Draw every class of a client equally often")
    mixture: Mixture = Mixture()
    qat: bool = Field(default=False, description="Quantization-aware training, for export as int8")
    keep_zeros: bool = Field(
        default=False, description="Keep weights at zero that are zero in the round's model, to train pruned models"
    )
    distill: Distill = Distill()

    @property
    def grouped(self) -> bool:
        """Whether parameters have different settings."""
        return bool(self.lr_factors or self.weight_decays)

    @property
    def scheduled(self) -> bool:
        """Whether the learning rate changes from step to step."""
        return self.schedule != "constant" or self.warmup > 0

    @property
    def piece(self) -> int:
        """Examples per micro-batch: a whole batch if not set, or if "auto" has not found a number yet."""
        return self.batch_size if self.micro_batch == "auto" else self.micro_batch or self.batch_size

    def batches_of(self, examples: int) -> int:
        """Batches per epoch for this many examples."""
        return -(-examples // self.batch_size)

    def steps_over(self, examples: int) -> int:
        """Optimizer steps per round for this many examples."""
        return self.steps or self.epochs * self.batches_of(examples)

    @model_validator(mode="after")
    def _has_one_length(self) -> Train:
        if self.steps and self.epochs != type(self).model_fields["epochs"].default:
            raise ValueError("train.steps replaces train.epochs: set one of them")
        return self

    @model_serializer(mode="wrap")
    def _as_earlier_releases_know_it(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Omit fields with default values, because agents of release 0.1.0 reject unknown settings."""
        new = ("balanced", "mixture", "qat", "keep_zeros", "distill", "steps", "compile")
        return without_defaults(self, write(self), "wire", *new, *OPTIMIZER_SETTINGS)


def changed_train(train: Train, changes: Mapping[str, Any], who: str) -> Train:
    """A round's [train]: `train` with some settings replaced. Raises OperatorError, naming `who`, for wrong ones."""
    if not changes:
        return train
    values = train.model_dump() | dict(changes)
    if "epochs" in changes and "steps" not in changes:  # only one of them may be set
        values["steps"] = 0
    try:
        return Train.model_validate(values)
    except ValidationError as error:
        said = "; ".join(map(str, mistakes(error, Train)))
        raise OperatorError(f"{who} asks for settings that [train] does not take: {said}") from None


class Parallel(Section):
    """How a client trains with several processes. A site's own table replaces the recipe's.

    The number of processes is the product of `data`, `shard`, `tensor` and `pipeline`. The result is the same for all
    of them, except for the order of sums.
    reduce: "allreduce", "bf16", "fp16" and "powersgd" sum gradients at every step. With "local-sgd", "gossip" (in a
    ring) and "gossip-pairs", each process trains its own model between two averages.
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
    def model(self) -> int:
        """Number of processes that share one replica; 1: only the data is distributed."""
        return self.shard * self.tensor * self.pipeline

    @model_validator(mode="after")
    def _fits_together(self) -> Parallel:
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

    @model_serializer(mode="wrap")
    def _as_earlier_agents_know_it(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return without_defaults(self, write(self), *(name for name in type(self).model_fields if name != "data"))

    def world(self, processes: int) -> int:
        """Number of processes that train together, out of `processes` at a site. Raises OperatorError for too few."""
        needed = self.model * max(self.data, 1)
        if needed > processes:
            axes = {name: getattr(self, name) for name in ("data", "shard", "tensor", "pipeline")}
            asked = " * ".join(f"parallel.{name} = {n}" for name, n in axes.items() if n > 1)
            raise OperatorError(
                f"{asked} needs {'as many' if asked.count('=') == 1 else needed} processes, and this site has "
                f"{processes}: lower it, or set processes in client.toml"
            )
        world = needed if self.data else processes // self.model * self.model
        if self.schedule == "zero-bubble" and 1 < self.pipeline < world:
            raise OperatorError(
                'zero-bubble works only with pipeline: set data, shard and tensor to 1, or schedule = "interleaved"'
            )
        return world


RINGS = (16, 24, 32)  # bits of an element of a masked update
CLIPPED = 1e-3  # share of a tensor's values; a warning is logged if more are clipped
CLIPPED_IN = "clipped."  # prefix of a round's fact that names the tensor with the largest share
ROUNDING = 0.01  # rounding error relative to the mean; a warning is logged above it
LEAST_BITS = 8  # per value, including the sign; with fewer, the rounding is as large as the update
SMALLEST_SUM = 3  # in a sum of two, each client could compute the other's update; and a median needs three groups


def clipped_tensors(facts: Mapping[str, Any]) -> str:
    """The names of the most clipped tensors in a round's facts; empty if they are unknown."""
    return ", ".join(key.removeprefix(CLIPPED_IN) for key in facts if key.startswith(CLIPPED_IN))


def ring_room(n: int, ring_bits: int) -> int:
    """Bits of one value, including the sign, in a ring that holds the sum of n."""
    return ring_bits - n.bit_length()


class Secure(Section):
    """Secure aggregation: the coordinator sees only the sum of the updates."""

    on: bool = Field(default=True, description="Mask updates; false: the coordinator sees each client's update")
    threshold: int = Field(
        default=0,
        ge=0,
        le=100_000,
        description="Shares needed to unmask the sum; 0: chosen automatically, about two thirds",
    )
    clip_value: float = Field(default=8.0, gt=0, le=1e6, description="Values of an update are clipped to this size")

    ring_bits: Literal[16, 24, 32] = Field(
        default=32,
        description="Bits per value in transfer; below 32, clip_value and strategy.max_weight must be close to "
        "real values",
    )
    degree: int = Field(
        default=0,
        ge=0,
        le=10_000,
        multiple_of=2,
        description="Clients that each client shares masks with; 0: all, or a computed number above 50 clients",
    )
    corrupt: float = Field(
        default=0.1,
        ge=0,
        lt=0.5,
        description="Share of clients that may collude with the coordinator; sets degree if it is 0",
    )
    dropout: float = Field(
        default=0.1, ge=0, lt=0.5, description="Share of clients that may drop out; sets degree if it is 0"
    )
    groups: int = Field(
        default=0,
        ge=0,
        le=10_000,
        description="Number of groups summed separately, so that strategy.combine can combine their means; 0: one sum",
    )

    def graph(self, n: int, *, spare: float = 0.0) -> MaskGraph:
        """The number of neighbours and the threshold for n clients; the recipe's own settings take precedence.

        spare: the share of the clients that the round does not wait for.
        """
        if not self.degree and not self.threshold:
            return mask_graph(n, self.corrupt, max(self.dropout, spare))
        degree = self.degree if self.degree < n - 1 else 0
        return MaskGraph(degree, self.threshold or default_threshold(holders(n, degree)))

    @property
    def fewest_groups(self) -> int:
        """The minimum number of groups for a round: more than half of them, and at least three, for a median."""
        return max(SMALLEST_SUM, self.groups // 2 + 1)


class Stop(Section):
    """Early stopping: ends the run when a metric no longer improves."""

    patience: int = Field(
        default=0, ge=0, le=1_000_000, description="Rounds without a better value before the run ends. 0: never"
    )
    metric: MetricName = Field(
        default="loss",
        description="One of the recipe's metrics; name:min or name:max also states its direction",
    )


class Dp(Section):
    """Differential privacy: limits what the model reveals about one client or one example."""

    mode: Literal["off", "central", "distributed", "local"] = Field(
        default="off",
        description="central: the coordinator adds noise; distributed: each client adds a part; local: DP-SGD at "
        "each client",
    )
    clip_norm: float = Field(
        default=1.0,
        ge=1e-6,
        le=1e6,
        description="L2 norm that a client's update is clipped to; in local mode, an example's gradient",
    )
    noise_multiplier: float = Field(
        default=1.0, ge=0, le=1e4, description="Standard deviation of the noise in the sum, in units of clip_norm"
    )
    delta: float = Field(default=1e-5, gt=0, lt=1, description="Delta for the reported epsilon")
    budget: float = Field(default=0.0, ge=0, description="The run ends before epsilon exceeds this; 0: no limit")
    colluders: int = Field(
        default=0, ge=0, le=100_000, description="distributed: clients that may leave out their part of the noise"
    )
    adaptive: bool = Field(
        default=False, description="Adapt clip_norm to the quantile `quantile` of the updates' norms"
    )
    quantile: float = Field(default=0.5, gt=0, lt=1, description="adaptive: share of updates that are not clipped")
    clip_lr: float = Field(default=0.2, gt=0, le=10, description="adaptive: learning rate of clip_norm")
    bit_noise: float = Field(
        default=0.0,
        ge=0,
        le=1e6,
        description="adaptive: noise in the number of unclipped updates; 0: a twentieth of cohort.size",
    )

    @property
    def of_clients(self) -> bool:
        """Whether a client's whole update is protected."""
        return self.mode in ("central", "distributed")

    @property
    def update_noise(self) -> float:
        """The noise multiplier of the sum: larger than noise_multiplier if the adaptive count uses part of the budget.

        Source: Andrew et al. 2021, "Differentially Private Learning with Adaptive Clipping", theorem 1,
        arXiv:1905.03871.
        """
        if not self.adaptive:
            return self.noise_multiplier
        return (self.noise_multiplier**-2 - (2 * self.bit_noise) ** -2) ** -0.5

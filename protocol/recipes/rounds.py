"""The tables of a recipe that steer its rounds: [cohort], [strategy] and [stop]."""

import math
from collections.abc import Sequence
from typing import Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    Field,
    PrivateAttr,
    model_validator,
)

from ..methods import METHODS, Algorithm, Method, Variant, algorithm_named
from .base import MetricName, Name, OptimizerOptions, Section
from .patience import Patience

BUILT_IN = ("fedavg", "fedprox", "scaffold", "fednova")
AUTO = "auto"
MAX_WEIGHT = 1 << 24  # examples; the largest default that keeps float32's precision in the ring of 48 bits
NARROW_MAX_WEIGHT = 1 << 16  # replaces that default where sums have fewer bits


def _refuse_built_in(name: str) -> str:
    if name in (*BUILT_IN, AUTO):
        raise ValueError(f"{name} is built in: give your algorithm another name")
    return name


AlgorithmName = Annotated[Name, AfterValidator(_refuse_built_in)]


class Cohort(Section):
    """Who takes part in a round."""

    size: int = Field(default=0, ge=0, le=100_000, description="Sites per round; 0: all that are online")
    min: int = Field(default=3, ge=1, le=100_000, description="Minimum number of sites in a round and in its sum")
    over_select: float = Field(
        default=1.0,
        ge=1,
        le=10,
        description="Invite this many times `size`; the round ends when `size` sites have delivered",
    )
    max_late: int = Field(
        default=0,
        ge=0,
        le=1000,
        description="Slow sites keep training, and their updates count up to this many rounds late; 0: wait for them",
    )
    patience_s: float = Field(
        default=60.0, gt=0, le=86_400, description="Seconds that a round waits for a silent site after the others"
    )
    attempts: int = Field(default=3, ge=1, le=20, description="Attempts at a round before the run fails")
    clients: tuple[Name, ...] = Field(
        default=(),
        max_length=100_000,
        description="Only these sites take part; empty: all",
    )
    hold_out: tuple[Name, ...] = Field(
        default=(),
        max_length=100_000,
        description="These sites take no part; evaluations measure the model there as at external sites",
    )

    @model_validator(mode="before")
    @classmethod
    def _lower_default_minimum(cls, values: Any) -> Any:
        """Let the default of `min` follow a smaller `size`, which it would contradict."""
        size = values.get("size") if isinstance(values, dict) else None
        if isinstance(size, int) and 0 < size < cls.model_fields["min"].default:
            return {"min": size} | values
        return values

    def among(self, names: Sequence[str]) -> list[str]:
        """Return those of these clients that may take part."""
        selected = [name for name in names if not self.clients or name in self.clients]
        return [name for name in selected if name not in self.hold_out]

    @property
    def asked(self) -> int:
        """Number of clients that a round invites; 0: all that are online."""
        return math.ceil(self.size * self.over_select)

    @property
    def goal(self) -> int:
        """Number of updates that closes a round early; 0: wait for all."""
        return self.size if self.over_select > 1 else 0


class Strategy(Section):
    """How updates are combined and applied.

    SCAFFOLD and FedNova change the local training and also need the server (`protocol.methods`).
    """

    name: Name = Field(
        default="fedavg",
        description="Algorithm: auto, fedavg, fedprox, scaffold, fednova, or an installed one",
        json_schema_extra={"default": AUTO},  # `resolve` chooses it. An empty `Strategy` means FedAvg.
    )
    options: dict[str, bool | int | float | str] = Field(
        default={}, description="Options of an installed algorithm, for example {alpha = 0.1}"
    )
    sha256: str = Field(
        default="", pattern=r"^([0-9a-f]{64})?$", description="SHA-256 of its file; empty: that of the coordinator's"
    )
    measuring_rounds: int = Field(
        default=0, ge=0, le=1000, description="Set by the algorithm: rounds that only measure, per training round"
    )
    variant: Variant = Field(
        default="", description="Set when a run starts: the form of scaffold or auto that its sites compute"
    )
    mu: float = Field(default=0.0, ge=0, le=1e3, description="fedprox: weight of the proximal term; 0.1 if unset")
    population: int = Field(
        default=0,
        ge=0,
        le=1 << 31,
        description="scaffold: number of sites in the run; 0: every round has all of them",
    )
    population_weight: int = Field(
        default=0, ge=0, le=1 << 62, description="scaffold: number of examples of all these sites; 0: unknown"
    )
    server: str = Field(
        default="SGD",
        pattern=r"^[A-Za-z]{1,32}$",
        description="Any optimizer of torch.optim except LBFGS and SparseAdam",
    )
    server_lr: float = Field(
        default=1.0, gt=0, le=1e3, description="Server learning rate; 1 with SGD applies the sites' mean unchanged"
    )
    server_options: OptimizerOptions = Field(
        default_factory=dict, description="Optimizer arguments, for example {momentum = 0.9}"
    )
    weighting: Literal["examples", "uniform"] = Field(
        default="examples", description="Weight of an update: the site's number of examples, or the same for all"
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
        """Return the same settings with this Flower strategy: a class, a function that returns one, or an object."""
        copy = self.model_copy()
        copy._given = given
        return copy

    @property
    def algorithm(self) -> Algorithm:
        """The method's row. FedProx is plain training with a proximal term."""
        if self.custom:
            return "plain"
        if self.variant and METHODS[self.variant].name == self.name:
            return self.variant
        return algorithm_named(self.name)

    @property
    def method(self) -> Method:
        return METHODS[self.algorithm]

    @property
    def has_own_server(self) -> bool:
        """Whether a server optimizer or a Flower strategy takes the place of adding the mean."""
        return (self.server, self.server_lr, self.server_options) != ("SGD", 1, {}) or bool(self.flower)

    @property
    def is_fedavg(self) -> bool:
        return self.name == "fedavg"

    @property
    def is_fedprox(self) -> bool:
        return self.name == "fedprox"

    @property
    def is_auto(self) -> bool:
        """Whether this is the method of `recipes.auto`. A stored run may have had an installed algorithm `auto`."""
        return self.name == AUTO and not self.sha256 and not self.options

    @property
    def schedules_by_round(self) -> bool:
        """Whether `train.schedule` changes the learning rate only between rounds, instead of at every step.

        SCAFFOLD and FedNova need one rate for a whole round. Sites don't know which of a run's rounds only measure.
        """
        return self.method.needs_even_steps or bool(self.measuring_rounds)

    @property
    def custom(self) -> bool:
        """Whether the algorithm is a custom file, not built into the engine."""
        return self.name not in BUILT_IN and not self.is_auto

    @property
    def min_updates(self) -> int:
        """The smallest number of updates that `combine` can work with.

        Krum tolerates f poisoned updates among n if 2f + 2 < n, and selects at most n - f. Source: Blanchard et al.
        2017, "Machine Learning with Adversaries: Byzantine Tolerant Gradient Descent".
        """
        if self.combine != "krum":
            return 1
        return max(2 * self.byzantine + 3, self.byzantine + self.selected)

    @property
    def weight_cap(self) -> int:
        """The largest weight of an update. The lower it is, the more precise are masked sums."""
        return 1 if self.weighting == "uniform" else self.max_weight

    @property
    def narrow_weight_cap(self) -> int:
        """`weight_cap` for numbers that lack the bits for the default."""
        return NARROW_MAX_WEIGHT if self.weight_cap == MAX_WEIGHT else self.weight_cap

    @model_validator(mode="after")
    def _check_settings_match_algorithm(self) -> Strategy:
        """Refuse settings that belong to another algorithm than the chosen one.

        The server step comes from one of three places: the `server` optimizer, a custom algorithm or a Flower strategy.
        """
        if self.name != "fedprox" and self.mu:
            raise ValueError('mu belongs to FedProx: set name = "fedprox" or mu = 0')
        if self.name != "scaffold" and self.population:
            raise ValueError('population belongs to SCAFFOLD: set name = "scaffold" or population = 0')
        if self.population_weight and not (self.population and self.weighting == "examples"):
            raise ValueError('population_weight needs population and weighting = "examples": set them, or remove it')

        if not self.custom and (self.options or self.sha256):
            raise ValueError(f"options and sha256 are for installed algorithms: {self.name} has its own keys")
        if not self.custom and self.measuring_rounds:
            raise ValueError(f"{self.name} trains in every round: remove measuring_rounds")
        if self.custom and (self.flower or self.combine != "mean"):
            raise ValueError(f"the algorithm {self.name!r} has its own server step: remove flower and combine")

        if self.flower and (self.server, self.server_lr, self.server_options) != ("SGD", 1.0, {}):
            raise ValueError("a Flower strategy has its own server step: remove server, server_lr and server_options")
        if self.flower_options and not self.flower:
            raise ValueError('flower_options need a Flower strategy: name it, as in flower = "fedyogi"')
        return self


class Stop(Section):
    """Early stopping: ends the run when a metric no longer improves, or reaches a target."""

    patience: int = Field(
        default=0, ge=0, le=1_000_000, description="Rounds without a better value before the run ends. 0: never"
    )
    metric: MetricName = Field(
        default="loss",
        description="One of the recipe's metrics; name:min or name:max also states its direction",
    )
    target: float | Literal["off"] = Field(
        default="off",
        description="The run ends once the metric has this value or a better one",
    )
    keep_best: bool = Field(
        default=False,
        description="Scripts end with the best version by this metric, as load_best_model_at_end asks",
    )
    of_script: Patience | None = Field(default=None, description="Set by Murmur: a trainer's patience")

    @property
    def target_value(self) -> float | None:
        """The target, or None if there is none."""
        return None if self.target == "off" else self.target

    @property
    def on(self) -> bool:
        """Whether anything can end the run early."""
        return bool(self.patience) or self.target_value is not None

"""A recipe: the settings of a run. Users write it as TOML, the API accepts it as JSON, and the database stores it."""

import secrets
from collections.abc import Collection
from pathlib import Path
from typing import Any, Literal

from pydantic import Field, ValidationError, field_validator, model_validator

from ..arguments import MAX_ARGUMENTS, Arguments, with_dotted_names
from ..errors import OperatorError
from ..methods import Algorithm, Method
from ..metrics import VALIDATION, Direction, is_clearly_worse, parse_metric, selecting_metric, why_target_is_unclear
from ..mistakes import mistakes
from ..open_metrics import OPEN_METRICS, stands_for
from ..reasons import Why
from ..run_kinds import RunKind
from ..system import toml
from ..system.commands import command_line
from ..task_references import with_arguments
from ..thresholds import MaskGraph, min_remaining_clients
from .base import MetricName, Name, Section
from .counted_settings import Purpose, counted
from .privacy import LEAST_BITS, SMALLEST_SUM, Dp, Secure, ring_room
from .rounds import Cohort, Stop, Strategy
from .timetable import Timetable
from .training import UNEVEN_STEP_SETTINGS, Parallel, Train

SEEDS = 10**9  # those that Murmur chooses are below this, so that they are short enough to type


class Recipe(Section):
    """The settings of a run. Defaults are stored with the run, so a later release can't change them."""

    name: Name = Field(description="Name of the run and its model")
    task: Name = Field(description="Name of the task, as installed at the sites")
    task_sha256: str = Field(
        default="",
        pattern=r"^([0-9a-f]{12,64})?$",
        description="Only sites whose task code has this hash take part; 12 digits or more",
    )
    task_options: dict[str, bool | int | float | str | list[bool | int | float | str]] = Field(
        default={},
        description="The [model] table: options that the task names in shared_options, for example {size = 128}",
    )
    args: Arguments = Field(
        default={},
        max_length=MAX_ARGUMENTS,
        description="A script's own arguments at all sites, for example {lr = 0.03}; each site must have opened them",
    )
    description: str = Field(
        default="",
        max_length=2000,
        description="Purpose of the run; sites read it before they approve",
    )
    tags: tuple[Name, ...] = Field(default=(), max_length=20, description="Words to find the run by")
    rounds: int = Field(
        default=10, ge=0, le=1_000_000, description="Number of training rounds; 0: sites only measure the first model"
    )
    seed: int = Field(
        default=0,
        ge=0,
        lt=1 << 63,
        description="Seed for cohorts, and for a task's batches and first model; at real sites, a script or a custom "
        "loop trains with a secret seed instead",
    )
    metrics: tuple[MetricName, ...] = Field(default=("loss", "accuracy"), description="Task metrics that sites report")
    directions: dict[Name, Direction] = Field(
        default={},
        description='Which metrics improve by falling or rising, such as {ece = "min"}; default: by their names',
    )
    totals: bool = Field(
        default=False,
        description="With rounds = 0: report each metric's total instead of its mean, as for a Flower app's query",
    )
    fallback: dict[Literal["optimizer", "lr", "precision"], str | float] = Field(
        default={},
        description="The optimizer, lr and precision of a task without its own optimizer, unless [train] sets them",
    )
    cohort: Cohort = Cohort()
    strategy: Strategy = Strategy()
    train: Train = Train()
    parallel: Parallel = Parallel()
    secure: Secure = Secure()
    dp: Dp = Dp()
    stop: Stop = Stop()
    timetable: Timetable | None = Field(
        default=None,
        description="Set by Murmur: how auto spreads the epochs over the rounds",
    )

    @model_validator(mode="before")
    @classmethod
    def _read_model(cls, values: Any) -> Any:
        return with_model_table(values) if isinstance(values, dict) else values

    @model_validator(mode="before")
    @classmethod
    def _refuse_buffered(cls, values: Any) -> Any:
        if isinstance(values, dict) and "buffered" in values:
            raise ValueError("[buffered] belongs to a simulated world: for asynchronous rounds, set cohort.max_late")
        return values

    @model_validator(mode="before")
    @classmethod
    def _read_directions(cls, values: Any) -> Any:
        """Move the suffixes ":min" and ":max" of `metrics` and `stop.metric` to `directions`.

        The values are not validated yet. Those of a wrong type are left for pydantic to refuse.
        """
        if not isinstance(values, dict) or not isinstance(values.get("directions", {}), dict):
            return values
        values = dict[str, Any](values)
        directions = dict(values.get("directions", {}))

        if isinstance(values.get("metrics"), list | tuple):
            values["metrics"] = tuple(_move_direction(metric, directions) for metric in values["metrics"])

        stop = values.get("stop")
        if isinstance(stop, Stop):
            stop = stop.model_dump()
        if isinstance(stop, dict) and "metric" in stop:
            values["stop"] = stop | {"metric": _move_direction(stop["metric"], directions)}

        if directions:
            values["directions"] = directions
        return values

    @field_validator("fallback")
    @classmethod
    def _check_fallback(cls, values: dict[str, Any]) -> dict[str, Any]:
        try:
            Train.model_validate(values)
        except ValidationError as error:
            raise ValueError("; ".join(map(str, mistakes(error, Train)))) from None
        return values

    @property
    def run_kind(self) -> RunKind:
        """What the run is for: training, a study's analysis, an evaluation or a description of scans."""
        return RunKind.of(self.strategy.name)

    @property
    def code_options(self) -> dict[str, Any]:
        """What the run adds to a site's options for its task: `task_options`, and a script's `args`."""
        return with_arguments(self.task_options, self.args)

    @property
    def total_rounds(self) -> int:
        """The number of the last round before the final evaluation: `rounds`, and those that only measure."""
        return self.rounds * (1 + self.strategy.measuring_rounds)

    @property
    def run_timetable(self) -> Timetable:
        """How the rounds map to epochs, also in a run without `auto`."""
        return self.timetable or Timetable()

    @property
    def rounds_per_epoch(self) -> int:
        """The rounds into which `auto` divides each epoch; otherwise 1."""
        return self.run_timetable.rounds_per_epoch

    @property
    def divided_epochs(self) -> int:
        """The run's epochs if `auto` divides them; otherwise 0."""
        return self.run_timetable.epochs_in(self.rounds) if self.rounds_per_epoch > 1 else 0

    @property
    def awaits_count(self) -> bool:
        """Whether the sites have yet to count their examples, on which the rounds and passes of `auto` depend."""
        return not self.run_timetable.is_final

    def with_whole_epochs(self, rounds: int) -> Recipe:
        """Return the recipe with one round for each epoch that the first `rounds` have begun, as baselines need it."""
        train = self.train.model_copy(update={"total_epochs": 0})
        epochs = self.run_timetable.epochs_in(rounds)
        return self.model_copy(update={"rounds": epochs, "train": train, "timetable": None})

    def with_patience_of_script(self, pooled_examples: int = 0) -> Recipe:
        """Return the recipe with a trainer's patience in its rounds, if the run has taken that over."""
        if self.stop.of_script is None:
            return self
        patience = self.stop.of_script.in_rounds(
            per_round=self.train.epochs, rounds_per_epoch=self.rounds_per_epoch, pooled_examples=pooled_examples
        )
        return self.model_copy(update={"stop": self.stop.model_copy(update={"patience": patience})})

    def without_timetable(self) -> Recipe:
        """Return the recipe as a user would write it, so that `auto` divides the same epochs anew."""
        if self.timetable is None:
            return self
        values = dict(self) | {"timetable": None}
        if self.divided_epochs:
            values["train"] = self.train.model_copy(update={"total_epochs": self.divided_epochs})
        return self.model_construct(self.model_fields_set - {"timetable"}, **values)

    @property
    def selects_by(self) -> str:
        """The validation metric that selects the best version; empty if the run has none."""
        return selecting_metric(self.metrics, self.stop.metric)

    @property
    def stop_metric(self) -> str:
        """The metric of early stopping, which never uses test data in a run with validation metrics."""
        if self.selects_by:
            return VALIDATION + self.stop.metric.removeprefix(VALIDATION)
        return self.stop.metric

    def main_metric(self, measured: Collection[str]) -> str:
        """Return the one of these metrics that tells which version is best; empty if none does.

        It is a validation metric; without one, that of early stopping; otherwise the accuracy, or the first one.
        """
        if self.selects_by:
            return self.selects_by if self.selects_by in measured else ""
        if (self.stop.on or self.stop.keep_best) and self.stop.metric in measured:
            return self.stop.metric
        return next((name for name in ("accuracy", *self.metrics, *sorted(measured)) if name in measured), "")

    def overfits(self, metric: str, *, last: float, best: float) -> bool:
        """Return whether a run of `auto` ends clearly worse than it was. Early stopping deals with that itself."""
        is_watched = self.method.repeats_data and not self.stop.on and not self.stop.keep_best
        return is_watched and is_clearly_worse(metric, last, best, self.directions)

    @property
    def assignment_fields(self) -> dict[str, Any]:
        """The fields that every assignment of the run has in common, as arguments of `Assignment`."""
        return {
            "task": self.task,
            "task_sha256": self.task_sha256,
            "task_options": self.task_options,
            "args": self.args,
            "train": self.train_at_sites,
            "timetable": self.timetable,
            "mu": self.strategy.mu,
            "weighting": self.strategy.weighting,
            "max_weight": self.strategy.weight_cap,
            "metrics": self.metrics,
            "open_metrics": OPEN_METRICS in self.metrics,
            "seed": self.seed,
            "patience_s": self.cohort.patience_s,
            "parallel": self.parallel,
            "algorithm": self.algorithm,
        }

    @property
    def train_at_sites(self) -> Train:
        """[train] without the user's wish that the timetable has fulfilled."""
        if self.timetable is None or not self.train.total_epochs:
            return self.train
        return self.train.model_copy(update={"total_epochs": 0})

    @property
    def algorithm(self) -> Algorithm:
        """The algorithm in the assignments."""
        return self.strategy.algorithm

    @property
    def method(self) -> Method:
        return self.strategy.method

    def repeats(self, other: Recipe) -> bool:
        """Return whether clients would send the same masked updates in both runs, if these start from one model."""
        are_masked = self.secure.on and other.secure.on
        return are_masked and _deciding_first_round(self) == _deciding_first_round(other)

    @property
    def asked(self) -> int:
        """Number of clients that a round invites; 0: all that are online.

        A masked run without `cohort.size` invites at most as many as its ring can sum.
        """
        if self.cohort.asked or not self.secure.on:
            return self.cohort.asked
        return (1 << (self.secure.ring_bits - LEAST_BITS)) - 1

    @property
    def min_updates_per_sum(self) -> int:
        """The minimum number of updates in one sum, of the cohort or of a group."""
        return self.cohort.min // (self.secure.groups or 1)

    @property
    def bounds_total_weight(self) -> bool:
        """Whether masked rounds after the first are quantized by a bound on the sum of the weights.

        They are not if every update weighs 1, if noise is added in ring units, or if groups are summed separately.
        """
        return self.strategy.weight_cap > 1 and self.dp.mode == "off" and not self.secure.groups

    def dp_of_round(self, clip_norm: float | None = None) -> Dp:
        """Return the privacy settings for the clients of a round, with all numbers set.

        Args:
            clip_norm: The round's clipping norm, if it is adaptive.
        """
        if self.dp.mode == "off":
            return Dp()

        round_values = {"clip_norm": clip_norm or self.dp.clip_norm}
        round_values |= {"replaces_app": False, "public_sample": False}  # they only concern the run's start
        if self.dp.adaptive and not self.dp.bit_noise:
            round_values["bit_noise"] = self.cohort.size / 20
        return self.dp.model_copy(update=round_values)

    def mask_graph(self, n: int) -> MaskGraph:
        """Return the graph of masks for n clients. Both sides of a round compute the same, also after a restart."""
        cohort = self.cohort
        share_not_awaited = 1 - cohort.goal / cohort.asked if cohort.goal else 0.0
        return self.secure.graph(n, spare=share_not_awaited)

    def why_not_late(self) -> str:
        """Return why this run can't mix updates to different versions, and what to set instead; "" if it can."""
        strategy = self.strategy
        if strategy.combine != "mean":
            return f'strategy.combine = "{strategy.combine}" compares updates to one version: set it to "mean"'
        if strategy.flower:
            return f'strategy.flower = "{strategy.flower}" expects updates to one version: use fedavg or fedprox'
        if strategy.custom or not strategy.method.is_plain:
            return f'strategy.name = "{strategy.name}" relates updates to their round: use fedavg or fedprox'
        if self.dp.of_clients:
            return f'dp.mode = "{self.dp.mode}" calculates its noise for one cohort: set it to "off"'
        return ""

    # The checks of settings from several sections. They run in this order, and the first error is reported.

    @model_validator(mode="after")
    def _check_rprop(self) -> Recipe:
        if self.train.optimizer == "Rprop" and (self.train.grouped or self.train.scheduled):
            raise ValueError("Rprop adapts its own steps: remove train.lr_factors, weight_decays, schedule and warmup")
        return self

    @model_validator(mode="after")
    def _check_metrics_are_measured(self) -> Recipe:
        if unknown := sorted(
            name for name in self.directions if not stands_for((*self.metrics, "loss", "train_loss"), name)
        ):
            raise ValueError(f"{unknown[0]} has a direction but is not measured: add it to metrics")
        if self.totals and self.rounds:
            raise ValueError("totals is for a run without training: set rounds = 0, or totals = false")
        if self.stop.on and not stands_for(self.metrics, self.stop_metric):
            raise ValueError(
                f'stop.metric = "{self.stop_metric}" is not measured: add it to metrics, which are '
                f"{', '.join(self.metrics) or 'none'}"
            )
        if self.stop.target_value is not None and (why := why_target_is_unclear(self.stop_metric, self.directions)):
            raise ValueError(why)
        return self

    @model_validator(mode="after")
    def _check_poisson_sampling(self) -> Recipe:
        for name in ("balanced", "mixture"):
            if self.dp.mode == "local" and _differs_from_default(self.train, name):
                raise ValueError(
                    f'dp.mode = "local" draws every example with the same chance, which train.{name} would break: '
                    "leave it out"
                )
        if self.dp.mode == "local" and self.train.drop_last:
            raise ValueError(
                'dp.mode = "local" draws batches of random size, which train.drop_last can\'t change: leave it out'
            )
        return self

    @model_validator(mode="after")
    def _check_late_updates(self) -> Recipe:
        if not self.cohort.max_late:
            return self
        if not self.strategy.is_auto and (why := self.why_not_late()):  # `resolve` turns auto into FedAvg
            raise ValueError(f"cohort.max_late adds updates to later rounds, but {why}")
        if self.dp.mode == "local":
            raise ValueError('sites account for dp.mode = "local" round by round: remove it, or cohort.max_late')
        if self.cohort.over_select > 1:
            raise ValueError("cohort.over_select drops slow sites, and cohort.max_late keeps them: remove one of them")
        return self

    @model_validator(mode="after")
    def _check_client_level_dp(self) -> Recipe:
        """Refuse settings that would break central or distributed differential privacy.

        Both protect a client's whole update. They need one sum over a fixed number of clients, in which every update
        has the same weight and a bounded norm, and noise on every value.
        """
        dp = self.dp
        if not dp.of_clients:
            return self

        mode = f'dp.mode = "{dp.mode}"'
        if not dp.noise_multiplier:
            raise ValueError(f"{mode} needs dp.noise_multiplier above 0: without noise there is no privacy")
        if self.strategy.weighting != "uniform":
            raise ValueError(Why.NEEDS_EQUAL_WEIGHTS(setting=mode))
        if not self.cohort.size:
            raise ValueError(Why.NEEDS_COHORT_SIZE(setting=mode))
        if self.train.wire != "fp32":
            raise ValueError(f'{mode} needs train.wire = "fp32": rounding to bf16 would break the bound of the norm')
        if self.train.keep_zeros:
            raise ValueError(f"{mode} adds noise to every value, also to zeros: set train.keep_zeros = false")
        if self.secure.groups:
            raise ValueError(f"{mode} protects one sum over all clients: set secure.groups = 0")

        if dp.mode == "distributed" and not self.secure.on:
            raise ValueError(Why.NEEDS_MASKS(setting=mode))
        if dp.mode == "distributed" and dp.colluders >= self.cohort.min:
            raise ValueError(f"dp.colluders = {dp.colluders} must be less than cohort.min = {self.cohort.min}")

        # Adaptive clipping spends a part of the budget on a noisy count. Some must be left for the sum.
        count_noise = self.dp_of_round().bit_noise
        if dp.adaptive and dp.noise_multiplier >= 2 * count_noise:
            raise ValueError(
                f"dp.noise_multiplier = {dp.noise_multiplier:g} cannot be reached while the count of clipped updates "
                f"has noise of {count_noise:g}: set dp.bit_noise above {dp.noise_multiplier / 2:g}, or dp.adaptive = "
                "false"
            )
        return self

    @model_validator(mode="after")
    def _check_training(self) -> Recipe:
        """Refuse settings of [train] that local differential privacy, SCAFFOLD or FedNova can't use."""
        method = self.strategy.method
        train = self.train
        if train.distill.weight and self.dp.mode == "local":
            raise ValueError('train.distill is not for dp.mode = "local": remove one of them')
        if train.standardize and self.dp.mode == "local":
            raise ValueError('train.standardize uses statistics that dp.mode = "local" would not protect: remove it')
        if not method.needs_even_steps:
            return self

        setting = f'strategy.name = "{method.name}"'
        if train.optimizer != "SGD":
            raise ValueError(
                f'{setting} works only with SGD, not with {train.optimizer}: set train.optimizer = "SGD", or '
                'strategy.name = "fedavg"'
            )
        for key in UNEVEN_STEP_SETTINGS:
            if _differs_from_default(train, key):
                raise ValueError(f"{setting} needs the same kind of step throughout: remove train.{key}")
        if self.strategy.combine != "mean":
            raise ValueError(f'{setting} needs the mean of all updates: set strategy.combine = "mean"')

        if not method.has_controls and self.dp.mode != "off":
            raise ValueError(f'{setting} reveals the number of steps without noise: set dp.mode = "off"')
        if method.has_controls_in_version:
            self._check_scaffold(setting)
        return self

    def _check_scaffold(self, strategy_text: str) -> None:
        """Refuse settings that SCAFFOLD can't use."""
        cause = f"{strategy_text} computes the mean gradient from the update"
        if self.parallel.local:  # local SGD or gossip
            raise ValueError(f'{cause}, so all processes must take the same steps: set parallel.reduce = "allreduce"')
        if self.train.clip_norm:
            raise ValueError(f"{cause}, which clipping makes inexact: set train.clip_norm = 0")

        if self.dp.of_clients:
            raise ValueError(
                f'{strategy_text} also sends control variates, which dp.mode = "{self.dp.mode}" would not protect: set '
                'strategy.name = "fedavg" or dp.mode = "off"'
            )

        size = self.cohort.size
        if size and self.strategy.population < size:
            raise ValueError(
                f"{strategy_text} with cohort.size = {size} needs the total number of clients: set strategy.population"
            )

    @model_validator(mode="after")
    def _check_gradient_exchange(self) -> Recipe:
        if self.dp.mode == "local" and self.parallel.reduce != "allreduce":
            raise ValueError(
                'dp.mode = "local" needs an exact sum of the clipped gradients: set parallel.reduce = "allreduce"'
            )
        return self

    @model_validator(mode="after")
    def _check_cohort_and_masks(self) -> Recipe:
        """Refuse sizes of the cohort that contradict each other, and settings that secure aggregation can't use."""
        cohort = self.cohort
        masked = self.secure.on

        smallest_cohort = min(cohort.min, cohort.size or cohort.min)  # a size of 0 means all that are online
        if masked and smallest_cohort < SMALLEST_SUM:
            raise ValueError(Why.SECURE_NEEDS_THREE())
        if cohort.size and cohort.min > cohort.size:
            raise ValueError(Why.MIN_ABOVE_SIZE(min=cohort.min, size=cohort.size))

        if masked and self.train.wire != "fp32":
            raise ValueError('train.wire = "bf16" works only in plain runs: masked updates are whole numbers')
        if masked:
            self._check_ring_size()

        # With over-selection, a round invites more than `size` clients, and closes once `size` have delivered.
        if cohort.over_select > 1 and not cohort.size:
            raise ValueError("cohort.over_select needs cohort.size, the number of updates that ends a round")
        if masked and cohort.goal:  # the round closes early
            self._check_goal_can_unmask()
        return self

    def _check_ring_size(self) -> None:
        """Refuse a ring that leaves too few bits per value once it has space for the cohort's sum."""
        clients = max(self.cohort.asked, self.cohort.min)
        value_bits = ring_room(clients, self.secure.ring_bits)
        if value_bits < LEAST_BITS:
            raise ValueError(
                f"secure.ring_bits = {self.secure.ring_bits} is too small for {clients} clients: it leaves "
                f"{value_bits} bits per value, {LEAST_BITS} are needed"
            )

    def _check_goal_can_unmask(self) -> None:
        """Refuse over-selection that would close a round before it has enough clients to unmask the sum."""
        invited = self.cohort.asked
        goal = self.cohort.goal
        graph = self.mask_graph(invited)
        needed = min_remaining_clients(invited, graph.degree, graph.threshold, self.cohort.min)
        if needed > goal:
            suggestion = self.cohort.over_select * goal / needed
            raise ValueError(
                f"of {invited} clients asked, {needed} are needed to unmask, but the round would close with "
                f"{goal}: lower cohort.over_select to about {suggestion:.2f}, or set secure.threshold"
            )

    @model_validator(mode="after")
    def _check_robust_aggregation(self) -> Recipe:
        """Refuse a robust rule (median, trimmed mean or Krum) that would lack the updates that it compares.

        This also checks `secure.groups`, because groups exist only to give such a rule several masked means.
        """
        strategy = self.strategy
        is_robust = strategy.combine != "mean"
        if is_robust and self.secure.on and not self.secure.groups:
            raise ValueError(
                f'strategy.combine = "{strategy.combine}" needs individual updates, which secure aggregation '
                "hides: set secure.groups, for example 5, to combine the means of groups, or secure.on = false"
            )
        if is_robust and self.dp.mode in ("central", "distributed"):
            raise ValueError(
                f'dp.mode = "{self.dp.mode}" needs the sum of updates: set strategy.combine = "mean", or dp.mode '
                '= "local"'
            )

        if self.cohort.min < strategy.min_updates:
            raise ValueError(
                f"krum among strategy.byzantine = {strategy.byzantine} needs {strategy.min_updates} updates, and no "
                f"more than n - byzantine of n can be selected: cohort.min = {self.cohort.min} is too few"
            )

        if self.secure.groups:
            self._check_groups()
        return self

    def _check_groups(self) -> None:
        """Refuse settings that don't work if the cohort is summed in groups, whose means a robust rule combines."""
        groups = self.secure.groups
        min_clients = self.cohort.min
        if not self.secure.on:
            raise ValueError("secure.groups needs secure.on = true; plain runs combine individual updates")
        if self.strategy.combine not in ("median", "trimmed_mean"):
            raise ValueError(
                f'secure.groups has no benefit with strategy.combine = "{self.strategy.combine}": set combine = '
                '"median" or "trimmed_mean", or secure.groups = 0'
            )

        if groups < SMALLEST_SUM:
            raise ValueError(f"secure.groups = {groups}: at least {SMALLEST_SUM} groups are needed")
        if min_clients < SMALLEST_SUM * groups:
            raise ValueError(
                f"secure.groups = {groups} needs cohort.min of {SMALLEST_SUM * groups} or more, {SMALLEST_SUM} clients "
                f"in each group: it is {min_clients}"
            )
        if self.secure.threshold or self.cohort.over_select > 1:
            raise ValueError(
                "secure.groups needs secure.threshold = 0 and cohort.over_select = 1, because each group has its "
                "own threshold"
            )


def with_model_table(values: dict[str, Any]) -> dict[str, Any]:
    """Return a recipe's values with the table [model] merged into `task_options`, of which it is another name.

    Raises:
        ValueError: The two have different values for one key.
    """
    model = values.get("model")
    options = values.get("task_options", {})
    if not isinstance(model, dict) or not isinstance(options, dict):
        return values

    for key in model:
        if key in options and options[key] != model[key]:
            raise ValueError(f"model.{key} and task_options.{key} are one setting: remove one of them")

    other_values = {key: value for key, value in values.items() if key != "model"}
    return other_values | {"task_options": options | model}


def parse_recipe(values: dict[str, Any], *, where: str = "recipe") -> Recipe:
    """Check a recipe's values and return the recipe.

    Args:
        values: The recipe as nested dictionaries, as TOML or JSON has it.
        where: What to call the recipe in an error's message, such as its file.

    Raises:
        OperatorError: The recipe is invalid. The message names each wrong key and its valid values.
    """
    try:
        return Recipe.model_validate(values)
    except ValidationError as error:
        problems = "; ".join(map(str, mistakes(error, Recipe)))
        raise OperatorError(f"{where}: {problems}") from None


def new_seed() -> int:
    """Return a random seed."""
    return secrets.randbelow(SEEDS)


def load_recipe(path: Path, **changes: Any) -> Recipe:
    """Read a recipe from a TOML file.

    Args:
        path: The file.
        **changes: Values that replace those of the file. `__` separates a table from its key, as in `train__lr`.

    Raises:
        OperatorError: The file can't be read, or the recipe is invalid.
    """
    missing = f"there is no recipe {path}: create one with `{command_line('murmur', 'recipe', 'new', path)}`"
    values = toml.read(path, missing=missing, what="the recipe ")
    values.pop("tune", None)  # only for `murmur tune`
    return parse_recipe(apply_changes(values, changes), where=str(path))


def apply_changes(values: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    """Apply changes with keys such as `train__lr` to a recipe's values, in place, and return the values."""
    for nested_key, value in changes.items():
        *tables, key = nested_key.split("__")
        if tables[:1] == ["args"]:  # it has no tables, because a run may set both `optimizer` and `optimizer.lr`
            values["args"] = with_dotted_names(values.get("args", {}))
            tables, key = ["args"], ".".join([*tables[1:], key])
        table = values
        for name in tables:
            table = table.setdefault(name, {})
            if not isinstance(table, dict):
                raise OperatorError(f"{name} is a table of a recipe, not {table!r}")
        table[key] = value
    return values


def _move_direction(metric: Any, directions: dict[str, Any]) -> Any:
    """Return a metric's name without its suffix ":min" or ":max", and enter that in `directions`."""
    if not isinstance(metric, str) or ":" not in metric:
        return metric
    try:
        name, direction = parse_metric(metric)
    except OperatorError as error:
        raise ValueError(error.detail) from None
    if directions.setdefault(name, direction) != direction:
        raise ValueError(f"{name} has both directions, min and max: state only one")
    return name


def _deciding_first_round(recipe: Recipe) -> dict[str, Any]:
    """Return the settings that decide the updates of round 1."""
    settings = {
        "task": recipe.task,
        "seed": recipe.seed,
        "mu": recipe.strategy.mu,
        "algorithm": recipe.strategy.method.first_round_name,
        "train": recipe.train.without_decay().model_dump(mode="json"),
    }
    return counted(settings, Purpose.UPDATE)


def _differs_from_default(train: Train, key: str) -> bool:
    return getattr(train, key) != Train.model_fields[key].default

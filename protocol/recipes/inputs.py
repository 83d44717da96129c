"""The kinds of input that Murmur trains, and what each of them supports."""

from enum import Enum, StrEnum
from typing import NamedTuple

from ..errors import OperatorError
from ..flower_apps import TRAIN_SETTINGS
from ..methods import Method
from ..task_references import BUILT_IN, FLOWER, names_script
from .privacy import Dp
from .training import OPTIMIZER_SETTINGS, Parallel, Train

# The settings of [train] that only the engine's loop implements.
ENGINE_LOOP_SETTINGS = (
    "drop_last",
    "balanced",
    "mixture",
    "qat",
    "keep_zeros",
    "distill",
    "compile",
    *OPTIMIZER_SETTINGS,
)


class Feature(Enum):
    """Something that not every input supports. The value names it in messages and in the manual."""

    UP = "`murmur up --sites`"
    OFFER = "`murmur run start --offer`"
    BASELINES = "`murmur simulate --baselines` and `murmur client compare`"
    WORLD = "`murmur simulate --world`"
    EVALUATION = "`murmur model evaluate`"
    ONNX = "export to ONNX"
    PREDICTION = "`murmur predict`"
    FEDPROX = "FedProx"
    SCAFFOLD = "SCAFFOLD"
    FEDNOVA = "FedNova"
    LOCAL_DP = "local differential privacy"


class InputKind(StrEnum):
    """The code that a run trains. Offered code is a task or a script like any other."""

    TASK = "task"
    BUILT_IN = "built-in"
    CUSTOM_LOOP = "custom-loop"
    SCRIPT = "script"
    FLOWER = "flower"

    @classmethod
    def of(cls, reference: str) -> InputKind:
        """Return the kind of what a command names, without loading it. A custom loop only shows once it is loaded."""
        if reference.startswith(FLOWER):
            return cls.FLOWER
        if reference in BUILT_IN:
            return cls.BUILT_IN
        return cls.SCRIPT if names_script(reference) else cls.TASK

    @property
    def noun(self) -> str:
        return _DECLARATIONS[self].noun

    @property
    def ignored_settings(self) -> tuple[str, ...]:
        """The keys of a recipe that have no effect, because the code decides."""
        return _DECLARATIONS[self].ignored_settings

    def supports(self, feature: Feature) -> bool:
        return feature not in _DECLARATIONS[self].lacks

    def require(self, feature: Feature) -> None:
        """Raise OperatorError, with the cause and a remedy, unless this kind supports the feature."""
        if why := _DECLARATIONS[self].lacks.get(feature):
            raise OperatorError(f"a {self.noun} does not support {feature.value}, because {why}").without_data()

    def require_training(self, train: Train, mu: float, method: Method, parallel: Parallel, dp: Dp) -> None:
        """Raise OperatorError unless this kind can train with these settings, which a recipe and a job both have."""
        if dp.mode == "local":
            self.require(Feature.LOCAL_DP)
        if method.has_controls and not method.repeats_data:
            self.require(Feature.SCAFFOLD)
        elif method.divides_by_steps:
            self.require(Feature.FEDNOVA)
        if mu:
            self.require(Feature.FEDPROX)
        if self not in (InputKind.CUSTOM_LOOP, InputKind.SCRIPT):
            return

        keys = [f"train.{name}" for name in ENGINE_LOOP_SETTINGS if getattr(train, name) != getattr(Train(), name)]
        keys += [f"parallel.{name}" for name in ("shard", "tensor", "pipeline") if getattr(parallel, name) > 1]
        if parallel.reduce != "allreduce":
            keys.append(f'parallel.reduce = "{parallel.reduce}"')
        if keys:
            raise OperatorError(
                f"only Murmur's own training loop supports {', '.join(keys)}, and a {self.noun} has its own: remove "
                "the setting, or write a task with a loss"
            ).without_data()


class _Declaration(NamedTuple):
    noun: str
    lacks: dict[Feature, str]  # each with its cause and a remedy
    ignored_settings: tuple[str, ...] = ()


def _train_settings_except(*names: str) -> tuple[str, ...]:
    always_used = ("wire", "overrides", "first_passes", "flower")
    return tuple(f"train.{name}" for name in Train.model_fields if name not in (*names, *always_used))


_UNCORRECTED = 'it takes its own steps: set strategy.name = "fedavg", or write a task with a loss'
_OWN_STEPS = {
    Feature.SCAFFOLD: _UNCORRECTED,
    Feature.FEDNOVA: _UNCORRECTED,
    Feature.LOCAL_DP: 'it takes its own steps, and dp.mode = "local" needs the gradient of each example: use '
    '"central" or "distributed", or write a task with a loss',
}
_OWN_CALLS = {
    Feature.EVALUATION: "only its own code calls its model: to measure a version with its own metrics, use "
    "`murmur run clone RUN --init VERSION --set rounds=0`",
    Feature.ONNX: "only its own code calls its model: load the version's weights there, and call torch.onnx.export",
    Feature.PREDICTION: "only its own code calls its model: load the version's weights there",
}
_DECLARATIONS = {
    InputKind.TASK: _Declaration("task", {}),
    InputKind.BUILT_IN: _Declaration("built-in task", {Feature.OFFER: "every agent has its code: leave out --offer"}),
    InputKind.CUSTOM_LOOP: _Declaration(
        "task with train(context)",
        {**_OWN_STEPS, Feature.FEDPROX: "it takes its own steps: remove strategy.mu, or define loss instead"},
    ),
    InputKind.SCRIPT: _Declaration(
        "script",
        {
            Feature.FEDNOVA: 'it takes its own steps: set strategy.name = "auto"',
            Feature.LOCAL_DP: _OWN_STEPS[Feature.LOCAL_DP],
            Feature.PREDICTION: _OWN_CALLS[Feature.PREDICTION],
        },
        _train_settings_except("epochs", "total_epochs"),
    ),
    InputKind.FLOWER: _Declaration(
        "Flower app",
        {
            **_OWN_STEPS,
            **_OWN_CALLS,
            Feature.UP: "it loads its data itself, so Murmur can't divide that: use `murmur simulate`",
            Feature.OFFER: "sites install it themselves: leave out --offer",
            Feature.BASELINES: "only it calls its model: write a task with model() and data(split)",
            Feature.WORLD: "its number of steps is unknown: leave the world out, or write a task",
        },
        _train_settings_except(*TRAIN_SETTINGS, "lr_decay", "lr_decay_after"),
    ),
}

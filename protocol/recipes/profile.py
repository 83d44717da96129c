"""What a task, a script or an app brings to a run, as plain data. `engine.inspect.profile` finds it out."""

from collections.abc import Mapping
from typing import Any, Literal

from pydantic import Field

from ..flower_apps import AppRun
from ..metrics import Direction
from .base import Name, Section
from .inputs import InputKind
from .model_use import MAX_CODE_CHARS, ModelUse
from .patience import Patience

MAX_REPORTED_METRICS = 100


class OwnOptimizer(Section):
    """A task's own optimizer.

    Attributes:
        name: Its class; empty if only a site can create it.
        is_in_recipes: Whether `train.optimizer` could name it.
        lr: Its highest rate; 0 if it has none, or if that may differ between sites.
        options: What all its parameter groups have in common, as in `train.optimizer_options`.
        has_schedule: Whether it comes with a scheduler.
    """

    name: str = Field(default="", pattern=r"^\w{0,100}$")
    is_in_recipes: bool = False
    lr: float = Field(default=0.0, ge=0)
    options: dict[str, float | bool] = Field(default={}, max_length=30)
    has_schedule: bool = False


class OwnLoader(Section):
    """A task's own DataLoader for training. Its `batch_size` is 0 if that may differ between sites."""

    batch_size: int = Field(default=0, ge=0)
    drop_last: bool = False


class OwnBest(Section):
    """How a trainer chooses its best model.

    Attributes:
        is_kept: Whether it ends with that model.
        patience: How long it goes on without a better one; None if it never stops early.
    """

    metric: Name
    direction: Direction
    is_kept: bool
    patience: Patience | None = None


class OwnLoop(Section):
    """A script's loop.

    Attributes:
        length: Its epochs or steps; None if it has no end.
        has_only_sgd: Whether that holds for its optimizers at its start.
        examples_per_step: Those of a trainer that counts steps; otherwise 0.
        whole_epochs: Whether no round can end within an epoch.
        is_repeated: False if `auto` can't repeat its batches.
        place: The file and the line of the loop, if that is not repeated.
        has_opacus: Whether the script has imported that, so that it is never repeated.
        is_trainer: Whether it is that of a library's trainer.
    """

    length: int | None = Field(ge=0)
    unit: Literal["epoch", "step"] = "epoch"
    has_only_sgd: bool = False
    examples_per_step: int = Field(default=0, ge=0)
    whole_epochs: bool = False
    is_repeated: bool = True
    place: str = Field(default="", pattern=r"^([\w .-]{1,100}, line \d{1,7})?$")
    has_opacus: bool = False
    is_trainer: bool = False
    best: OwnBest | None = None

    @property
    def how_to_measure(self) -> str:
        """The remedy for a script without test data."""
        if self.is_trainer:
            return "give the trainer validation data"
        return "give murmur.epochs `test` or `evaluate`, or call murmur.report"


class TaskReport(Section):
    """The part of a profile that a site may report. It can't change a run's masks, noise or sites.

    Attributes:
        has_read_data: Whether the training data was at hand. If not, the task may have an unknown `loader`.
        metrics: The names of what the code measures.
        use: How a script calls its model.
        model_code: Python that builds a script's model. Murmur only shows it, in the model's card.
    """

    kind: InputKind = InputKind.TASK
    has_read_data: bool = False
    metrics: tuple[Name, ...] = ()
    optimizer: OwnOptimizer | None = None
    loader: OwnLoader | None = None
    loop: OwnLoop | None = None
    use: ModelUse | None = None
    model_code: str = Field(default="", max_length=MAX_CODE_CHARS)


class TaskProfile(TaskReport):
    """The settings that a run's code brings.

    Attributes:
        is_loaded: Whether anybody has loaded the code. If not, it may have settings that only its sites know.
        defaults: A built-in task's values for [train].
        app: The run that a Flower app's ServerApp would start.
        messages: The `messages` of that run, which its JSON omits.
    """

    is_loaded: bool = False
    defaults: dict[str, Any] = Field(default={}, max_length=30)
    app: AppRun | None = None
    messages: dict[str, Any] = Field(default={})

    @classmethod
    def of_built_in(cls, defaults: Mapping[str, Any]) -> TaskProfile:
        """Return the profile for a result of `built_in_defaults`."""
        return cls(
            kind=InputKind.BUILT_IN,
            is_loaded=True,
            has_read_data=True,
            metrics=defaults["metrics"],
            defaults=defaults["train"],
        )

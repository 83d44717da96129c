"""The run that a Flower app's ServerApp would start, as plain data. `recipes.flower` turns it into settings."""

from typing import Annotated, Any, Literal

from pydantic import Field

from .flower_messages import Scalar
from .recipes.base import Section

Words = Annotated[str, Field(max_length=500)]
TRAIN_SETTINGS = ("lr", "epochs", "batch_size")  # those of [train] that an app may have
# An app that has no name for a setting that the user has set gets it under these.
USUAL_NAMES = {
    "lr": ("lr", "learning-rate"),
    "epochs": ("local-epochs",),
    "batch_size": ("batch-size",),
    "mu": ("proximal-mu", "proximal_mu"),
    "clip_norm": ("clipping_norm",),
}
NAMES_STRATEGY = "strategy"  # in `Obstacle.unless`: the recipe names a strategy of its own
UNKNOWN_STRATEGY = (
    "the app's ServerApp is missing or did not start, so this run has the recipe's strategy and none of the app's "
    "differential privacy"
)


class Rule(Section):
    """How the ServerApp's strategy combines updates, as keys of a recipe's [strategy]."""

    name: Literal["fedavg", "fedprox", "fedxgb"] = "fedavg"
    options: dict[Words, Scalar] = Field(default={}, max_length=20)
    mu: float = 0.0
    weighting: Literal["examples", "uniform"] = "examples"
    flower: Words = ""
    flower_options: dict[Words, Scalar] = Field(default={}, max_length=20)


class Sampling(Section):
    """How many clients train in a round.

    Attributes:
        fraction: Their share of all clients, rounded down.
        at_least: The number that is drawn even if the share is less.
        waits_for: The number of clients without which no round begins.
        must_deliver: The share of the drawn clients without whose updates a round does not count.
    """

    fraction: float = Field(default=1.0, ge=0)
    at_least: int = Field(default=1, ge=0)
    waits_for: int = Field(default=1, ge=0)
    must_deliver: float = Field(default=0.0, ge=0, le=1)


class Noise(Section):
    """The numbers of one of Flower's wrappers for central differential privacy.

    Attributes:
        clip_norm: The norm to which an update is clipped; with adaptive clipping, in round 1.
        mean_sd: The standard deviation of the noise in the mean, in units of `clip_norm`.
        clients: The number of clients per round that the wrapper expects.
        others: Further keys of a recipe's [dp], for a budget or for adaptive clipping.
    """

    clip_norm: float
    mean_sd: float = Field(gt=0)
    clients: int = 1
    others: dict[Literal["budget", "delta", "quantile", "clip_lr", "bit_noise"], float] = Field(default={})


class Obstacle(Section):
    """A part of the ServerApp that Murmur can't follow.

    Attributes:
        problem: What that is, by name.
        remedy: What the user can do.
        unless: The keys of a recipe, such as "cohort.size", any of which replaces that part.
    """

    problem: Words
    remedy: Words
    unless: tuple[Words, ...] = Field(min_length=1, max_length=5)


class AppRun(Section):
    """What Murmur has found out about an app's run.

    Attributes:
        strategy: The strategy for display, such as "FedProx(proximal_mu=0.5)"; empty if it is unknown.
        rule: How updates are combined; None if that is unknown, or an obstacle.
        needs_updates: Whether the rule needs each client's update, and not only their sum.
        has_masks: Whether the app uses Flower's secure aggregation.
        rounds: The number of rounds, if it is known.
        only_answers: Whether the app answers queries instead of training.
        train: The app's own values for settings of [train].
        messages: The value of `train.flower`. Sites don't report it, because it may name their files.
        not_run: The names of the ServerApp's functions that a run doesn't call.
        differences: Sentences about where a run differs from Flower's.
    """

    strategy: Words = ""
    rule: Rule | None = None
    needs_updates: bool = False
    has_masks: bool = False
    rounds: int | None = Field(default=None, ge=0)
    only_answers: bool = False
    sampling: Sampling | None = None
    noise: Noise | None = None
    train: dict[Literal["lr", "epochs", "batch_size"], int | float] = Field(default={})
    messages: dict[str, Any] = Field(default={}, exclude=True)
    obstacles: tuple[Obstacle, ...] = Field(default=(), max_length=20)
    not_run: tuple[Words, ...] = Field(default=(), max_length=20)
    differences: tuple[Words, ...] = Field(default=(), max_length=20)

"""`Algorithm`: a federated algorithm as a class with five small functions. The base class is FedAvg."""

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol, dataclass_transform

from murmur.protocol.errors import OperatorError

from .tensors import Tensors

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.utils.data import Dataset

Gradients = Callable[[Tensors, Tensors], Tensors]  # (gradients, weights) -> gradients


@dataclass(frozen=True, slots=True)
class Sent:
    """A tensor that sites send in addition to the model's change, or instead of it.

    Attributes:
        shape: The tensor's shape; a scalar by default.
        most: A bound on the magnitude of its values at each site. A site refuses to send a larger one.
        wide: Whether to use 64 bits per value, with steps of about most / 2^51. False uses as many bits as for a
            parameter, which suits tensors as large as the model.
    """

    shape: Sequence[int] = ()
    most: float = 1e6
    wide: bool = True


@dataclass(frozen=True, slots=True)
class Ask:
    """An algorithm's plan for a round.

    Attributes:
        clients: The clients that take part. None draws the cohort as the recipe says.
        train: Settings that replace those of the recipe's [train], as in {"lr": 0.01}.
        measure: Whether the clients only measure the model, without training.
    """

    clients: Sequence[str] | None = None
    train: Mapping[str, Any] = field(default_factory=dict[str, Any])
    measure: bool = False


class Site(Protocol):
    """The argument of `work` and `use` at a site."""

    client: str
    """The site's name."""
    round: int
    """The number of the round, from 1."""
    before: Tensors
    """The round's model as the site received it: its trained part, or all of it if the task has no model."""
    sent: dict[str, Tensors]
    """What the server sent with the model: `server.sent`."""
    state: dict[str, Any]
    """What the site keeps between rounds: tensors, `Tensors` and JSON values. It never leaves the site."""
    steps: int
    """The number of optimizer steps that `train` has taken."""
    effective_steps: float
    """How far these steps move with gradients and learning rate 1: `steps`, or more with SGD's momentum."""
    examples: int
    """The number of examples in the site's training data."""
    lr: float
    """The learning rate in the round's [train] settings."""

    @property
    def weights(self) -> Tensors:
        """A copy of the current parameters. Assign some or all to change them."""
        ...

    @weights.setter
    def weights(self, values: Mapping[str, Tensor]) -> None: ...

    @property
    def change(self) -> Tensors:
        """The difference between the model and `before`, including buffers such as running means."""
        ...

    @property
    def module(self) -> nn.Module:
        """The task's model."""
        ...

    def data(self, split: str = "train") -> "Dataset[Any] | None":
        """Return the task's data set, or None if the site has none for this split."""
        ...

    def tensors(self, split: str = "train") -> "tuple[Tensor, ...]":
        """Return the task's data as tensors with one row per example: usually inputs and targets.

        They are on the model's device, or on the CPU if the task has no model or the algorithm sends nothing of it.
        """
        ...

    def train(
        self,
        gradients: Gradients | None = None,
        *,
        term: "Callable[[Any, Any, Any], Tensor] | None" = None,
        only: str | None = None,
        but: str | None = None,
        **settings: Any,
    ) -> None:
        """Train the model as the recipe says.

        Args:
            gradients: Called before each step with the gradients and the weights. It returns the gradients to use.
            term: Called with the inputs, target and output of each batch. It returns a mean that is added to the loss.
            only: A pattern for the names of the parameters to train.
            but: A pattern for the names of the parameters not to train.
            **settings: Replacements for settings of the recipe's [train], as in epochs=2.
        """
        ...


class SiteWithLoss(Site, Protocol):
    """What Murmur's sites offer beyond `Site`. It is separate so that users' implementations of `Site` stay valid."""

    def loss(self, split: str = "train") -> float:
        """Return the task's mean loss on this split, with the current weights and in evaluation mode."""
        ...

    def gradients(self) -> Tensors:
        """Return the gradients of the step's batch at the current weights; only in the function given to `train`."""
        ...


@dataclass(kw_only=True)
class Server:
    """The argument of `ask` and `step` at the server. It is stored on disk between calls.

    Attributes:
        model: The global model.
        sent: Tensors that sites receive with the model, by name.
        state: What the server keeps between rounds: tensors, `Tensors` and JSON values.
        round: The round that `step` ends, or that `ask` plans.
        clients: The clients that may take part in the run.
        asked: The clients that took part in the last round.
        reports: Each client's newest metrics, if `Algorithm.sees` allows it.
        updates: The individual clients' updates, if `Algorithm.sees` allows it.
        weight: The sum of the clients' weights in the round.
        rng: Random numbers that are new in each round, and the same when a round is repeated.
        seed: The run's seed, for what must not depend on the round.
        buffers: The model's buffers, such as BatchNorm's statistics. They are averaged automatically.
        mover: The function behind `move`, set by Murmur.
        maker: The function that creates the task's model for `module`, set by Murmur.
    """

    model: Tensors
    sent: dict[str, Tensors] = field(default_factory=dict[str, Tensors])
    state: dict[str, Any] = field(default_factory=dict[str, Any])
    round: int
    clients: tuple[str, ...]
    asked: tuple[str, ...] = ()
    reports: dict[str, dict[str, float]] = field(default_factory=dict[str, dict[str, float]])
    updates: dict[str, Tensors] = field(default_factory=dict[str, Tensors])
    weight: float = 0.0
    rng: random.Random
    seed: int = 0
    buffers: Tensors = field(default_factory=Tensors)
    mover: Callable[[Tensors], Tensors] | None = None
    maker: "Callable[[], nn.Module] | None" = None

    def move(self, mean: Tensors) -> None:
        """Step the recipe's own optimizer (`strategy.server`); by default that adds the mean to the model."""
        assert self.mover is not None, "there is a mean in step() only"
        self.model = self.mover(Tensors({name: mean[name] for name in mean if name not in self.buffers}))

    def module(self) -> "nn.Module":
        """Return the task's model with the current weights and buffers, in evaluation mode; only in simulations."""
        if self.maker is None:
            raise OperatorError(
                "server.module() is for simulations: a coordinator has no task. Build the model yourself"
            )
        module = self.maker()
        module.load_state_dict({**self.buffers, **self.model}, strict=False)
        return module.eval()


@dataclass_transform(frozen_default=True)
class Algorithm:
    """A federated algorithm. The base class is FedAvg; subclass it in a separate file to write another one.

    Its fields are its options. Instances do not keep other state, because functions run in different processes: store
    it in server.model, server.sent, server.state and site.state.
    """

    sees: ClassVar[Literal["sum", "metrics", "updates"]] = "sum"
    """What the server sees of the sites. With "metrics" or "updates" of single ones, no run can be masked."""
    weighting: ClassVar[Literal["examples", "uniform", "sum"]] = "examples"
    """What `step` gets: the mean by number of examples, the mean in which each site counts once, or the sum."""
    measures_training_data: ClassVar[bool] = False
    """Whether rounds that only measure also report "train_loss" and "train_examples" of each site's training data."""
    measuring_rounds: ClassVar[int] = 0
    """How many rounds only measure for each one that trains. They are added to the recipe's rounds."""

    def __init_subclass__(cls) -> None:
        dataclass(frozen=True)(cls)
        cls.__setattr__ = _refuse_assignment  # pyright: ignore[reportAttributeAccessIssue]: dataclasses set one, too

    def ask(self, server: Server) -> Ask | None:
        """Plan a round: who takes part, and with which settings. None ends the run."""
        return Ask()

    def sends(self, model: Tensors) -> "Mapping[str, Tensor | Sent]":
        """Declare what a site sends, by name: tensors of the model, whose change is sent, and others as `Sent`.

        Server and sites both call it, so it must only depend on names and shapes.
        """
        return model

    def use(self, site: Site) -> None:
        """Load the site's own weights, if it has any, into the model. It runs before the site measures the model."""

    def work(self, site: Site) -> "Mapping[str, Tensor]":
        """Train at a site, or compute anything from `site.data()`, and return what `sends` declares."""
        site.train()
        return site.change

    def step(self, server: Server, mean: Tensors) -> None:
        """Update `server.model` after a round. `mean` is the mean or the sum over the sites, as `weighting` says."""
        server.move(mean)


def _refuse_assignment(self: Algorithm, name: str, value: object) -> None:
    class_name = type(self).__name__
    raise OperatorError(
        f"{class_name} sets self.{name}, which would be lost: its functions run in different processes. Keep it in "
        f'site.state["{name}"] or server.state["{name}"]'
    )


def overrides(algorithm: Algorithm, *names: str) -> bool:
    """Return whether the algorithm overrides any of these methods of `Algorithm`."""
    return any(getattr(type(algorithm), name) is not getattr(Algorithm, name) for name in names)


def has_site_code(algorithm: Algorithm) -> bool:
    """Return whether sites need the algorithm's file. Otherwise they train as usual."""
    return algorithm.measures_training_data or overrides(algorithm, "work", "sends", "use")

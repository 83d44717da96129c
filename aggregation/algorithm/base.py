"""`Algorithm`: a federated algorithm as a class with five small functions. The base class is FedAvg."""

from __future__ import annotations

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

    most: a bound on its values at each site; a site refuses to send a larger one.
    wide: 64 bits per value, with steps of about most / 2^51. False uses as many bits as a parameter; for tensors as
    large as the model.
    """

    shape: Sequence[int] = ()
    most: float = 1e6
    wide: bool = True


@dataclass(frozen=True, slots=True)
class Ask:
    """What happens in a round.

    clients: who takes part; None draws the cohort as the recipe says. train: settings that replace the recipe's, as in
    {"lr": 0.01}. measure: the clients only measure the model.
    """

    clients: Sequence[str] | None = None
    train: Mapping[str, Any] = field(default_factory=dict[str, Any])
    measure: bool = False


class Site(Protocol):
    """The argument of `work` and `use` at a site."""

    client: str
    """The site's name."""
    round: int
    """From 1."""
    before: Tensors
    """The round's model as the site received it: what trains of it, or all of it if the task has no model."""
    sent: dict[str, Tensors]
    """What the server sent with the model: `server.sent`."""
    state: dict[str, Any]
    """What the site keeps of this run: tensors, `Tensors`, and what JSON takes. Nobody else sees it."""
    steps: int
    """Optimizer steps that `train` has taken."""
    effective_steps: float
    """How far these steps move with gradients and learning rate 1: `steps`, or more with SGD's momentum."""
    examples: int
    """Of the site's training data."""
    lr: float
    """Learning rate of the round's [train]."""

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

    def data(self, split: str = "train") -> Dataset[Any] | None:
        """The task's data set; None if the site has none for this split."""
        ...

    def tensors(self, split: str = "train") -> tuple[Tensor, ...]:
        """The task's data as tensors with one row per example: usually inputs and targets."""
        ...

    def train(
        self,
        gradients: Gradients | None = None,
        *,
        term: Callable[[Any, Any, Any], Tensor] | None = None,
        only: str | None = None,
        but: str | None = None,
        **settings: Any,
    ) -> None:
        """Train the model as the recipe says. `settings` replace some of its [train], as in epochs=2.

        gradients: called before each step with gradients and weights; returns the gradients to use.
        term: called with the inputs, target and output of each batch; returns a mean that is added to the loss.
        only, but: patterns for the names of parameters that are trained, or not trained.
        """
        ...


class SiteWithLoss(Site, Protocol):
    """What Murmur's sites offer beyond `Site`, which stays as users' own implementations know it."""

    def loss(self, split: str = "train") -> float:
        """The task's mean loss on this data, with the current weights and in evaluation mode."""
        ...

    def gradients(self) -> Tensors:
        """The gradients of the step's batch at the current weights; only in the function given to `train`."""
        ...


@dataclass(kw_only=True)
class Server:
    """The argument of `ask` and `step` at the server. It is stored on disk between calls.

    model: the global model. sent: tensors that sites receive with it, by name.
    state: what the server stores: tensors, `Tensors`, and JSON values.
    round: the one that `step` ends, or that `ask` plans.
    clients: all clients of the run. asked: who took part in the last round.
    reports: each client's newest metrics. updates: of individual clients, if `sees` allows it.
    weight: sum of the weights.
    rng: the only source of random numbers that is reproducible when a round is repeated.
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
    mover: Callable[[Tensors], Tensors] | None = None
    maker: Callable[[], nn.Module] | None = None

    def move(self, mean: Tensors) -> None:
        """Step the recipe's own optimizer (`strategy.server`); by default that adds the mean to the model."""
        assert self.mover is not None, "there is a mean in step() only"
        self.model = self.mover(mean)

    def module(self) -> nn.Module:
        """The task's model with the current weights, for evaluation on the server's own data; only in simulations."""
        if self.maker is None:
            raise OperatorError(
                "server.module() is for simulations: a coordinator has no task. Build the model yourself"
            )
        module = self.maker()
        module.load_state_dict(self.model, strict=False)
        return module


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

    def __init_subclass__(cls) -> None:
        dataclass(frozen=True)(cls)
        cls.__setattr__ = _refuse  # pyright: ignore[reportAttributeAccessIssue]: dataclasses set one, too

    def ask(self, server: Server) -> Ask | None:
        """Plan a round: who takes part, and with which settings. None ends the run."""
        return Ask()

    def sends(self, model: Tensors) -> Mapping[str, Tensor | Sent]:
        """What a site sends, by name: tensors of the model, whose change is sent, and others as `Sent`.

        Server and sites both call it, so it must only depend on names and shapes.
        """
        return model

    def use(self, site: Site) -> None:
        """At a site, before it measures the model: load the site's own weights into it, if it has any."""

    def work(self, site: Site) -> Mapping[str, Tensor]:
        """At a site: train, or compute anything from `site.data()`, and return what `sends` declares."""
        site.train()
        return site.change

    def step(self, server: Server, mean: Tensors) -> None:
        """After a round: update `server.model`. mean: over the sites, or the sum: see `weighting`."""
        server.move(mean)


def _refuse(self: Algorithm, name: str, value: object) -> None:
    who = type(self).__name__
    raise OperatorError(
        f"{who} sets self.{name}, which would be lost: its functions run in different processes. Keep it in "
        f'site.state["{name}"] or server.state["{name}"]'
    )


def overrides(algorithm: Algorithm, *names: str) -> bool:
    """Whether the algorithm overrides any of these functions."""
    return any(getattr(type(algorithm), name) is not getattr(Algorithm, name) for name in names)


def works_at_sites(algorithm: Algorithm) -> bool:
    """Whether sites need its file. Otherwise they train as usual, also with earlier releases."""
    return overrides(algorithm, "work", "sends", "use")

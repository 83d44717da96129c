"""The calls of an algorithm's functions at the server: `ask` before a round, `step` after it.

All inputs and outputs are files, so a call can be repeated after a crash, in another process.
"""

import inspect
import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from types import CodeType
from typing import TYPE_CHECKING

import numpy as np
import torch

from murmur.aggregation.algorithm.base import Algorithm, Ask, Server, has_site_code, overrides
from murmur.aggregation.algorithm.declared import declaration_of, from_sums
from murmur.aggregation.algorithm.files import (
    ServerState,
    Version,
    as_tensor,
    read_state,
    read_tensors,
    read_version,
    write_state,
    write_tensors,
    write_version,
)
from murmur.aggregation.algorithm.installed import digest, make
from murmur.aggregation.algorithm.tensors import Tensors
from murmur.aggregation.algorithm.user_code import user_code
from murmur.aggregation.control_variates import without_extras
from murmur.protocol.algorithms import CustomAlgorithm, RoundPlan, bits_for
from murmur.protocol.errors import BadUpdate, OperatorError
from murmur.protocol.messages import TRAIN_LOSS
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.recipes.training import changed_train
from murmur.protocol.tensors import Layout, check_file, is_variance, map_file, read_layout

from .steps import ClientUpdate, Mean

if TYPE_CHECKING:
    from torch import nn

MAX_REPEATED_VALUES = 10_000_000  # up to this many values, the first step runs twice to check that it can be repeated


@dataclass(kw_only=True)
class VisibleResults:
    """What an algorithm may see of individual clients, as its `sees` says. It is filled while updates are summed.

    Attributes:
        algorithm: The run's algorithm.
        reports: The mean of each metric, by client.
        updates: A copy of each client's update.
    """

    algorithm: Algorithm
    reports: dict[str, dict[str, float]] = field(default_factory=dict[str, dict[str, float]])
    updates: dict[str, Tensors] = field(default_factory=dict[str, Tensors])

    def record_each(
        self, results: Iterable[ClientUpdate], clients: Iterable[str], wire: Layout
    ) -> Iterator[ClientUpdate]:
        """Yield the clients' results unchanged, and record of each what the algorithm may see.

        Args:
            results: The results of a plain round.
            clients: Their senders, in the same order.
            wire: The layout of an update.
        """
        for client, client_result in zip(clients, results, strict=True):
            if self.algorithm.sees != "sum":
                self.reports[client] = {
                    name: total / count for name, (total, count) in client_result.metrics.items() if count
                }
                if client_result.update is None and TRAIN_LOSS in client_result.metrics:  # see `measures_training_data`
                    _, self.reports[client]["train_examples"] = client_result.metrics[TRAIN_LOSS]
            if self.algorithm.sees == "updates" and client_result.update is not None:
                check_file(client_result.update.path, wire)
                arrays = map_file(client_result.update.path, wire)
                self.updates[client] = Tensors(
                    {spec.name: as_tensor(arrays[spec.name], spec.dtype) for spec in wire.tensors}
                )
            yield client_result


@dataclass(frozen=True, kw_only=True)
class AlgorithmServer:
    """An algorithm at the server of a run.

    Attributes:
        algorithm: The algorithm, with the run's options.
        recipe: The run's recipe.
        clients: All clients of the run.
        name: The algorithm's name, as sites know it.
        sha256: Its identity, as sites know it.
        trains: Whether the task has a model.
        maker: A function that creates the task's model; only in simulations.
    """

    algorithm: Algorithm
    recipe: Recipe
    clients: tuple[str, ...]
    name: str
    sha256: str
    trains: bool = True
    maker: Callable[[], nn.Module] | None = None

    @property
    def class_name(self) -> str:
        return type(self.algorithm).__name__

    def begin(self, version: Path, out_version: Path, out_state: Path) -> RoundPlan:
        """Plan round 1, and write version 0 and the server's initial state. The algorithm may create the first model.

        Args:
            version: The file of the initial model.
            out_version: Where to write version 0.
            out_state: Where to write the server's state.

        Raises:
            OperatorError: The algorithm does not support the recipe's masks, groups or local differential privacy.
        """
        sees = self.algorithm.sees
        secure = self.recipe.secure
        if sees != "sum" and secure.on:
            raise OperatorError(
                f"{self.class_name} looks at the {sees} of single sites, which secure aggregation hides: "
                "set secure.on = false"
            )
        if secure.groups:
            raise OperatorError(f"{self.class_name} needs one sum over all clients: set secure.groups = 0")
        if self.recipe.dp.mode == "local" and has_site_code(self.algorithm):
            raise OperatorError(
                f'{self.class_name} trains in its own way, and dp.mode = "local" covers plain training only'
            )
        return self._plan_round(1, read_version(version), ServerState(), read_layout(version), out_version, out_state)

    def step(
        self,
        mean: Mean,
        plan: RoundPlan,
        version: Path,
        state: Path | None,
        out_version: Path,
        out_state: Path,
        *,
        round: int,
        asked: tuple[str, ...],
        seen: VisibleResults | None = None,
    ) -> RoundPlan:
        """Create the next version from a round's mean, write it and the server's state, and plan the next round.

        After an evaluation, only the planning happens. In round 1, a custom step on a small model runs twice, to check
        that a round can be repeated after a crash.

        Args:
            mean: The round's aggregated updates.
            plan: The plan of this round.
            version: The file of the version that the round started from.
            state: The server's state from the previous call.
            out_version: Where to write the next version.
            out_state: Where to write the server's new state.
            round: The number of this round.
            asked: The clients in the mean.
            seen: What the algorithm may see of individual clients.

        Raises:
            BadUpdate: No client sent anything in a training round.
            OperatorError: The algorithm fails, or its step is not deterministic.
        """
        layout = read_layout(version)
        if plan.kind == "train" and not mean.tensors:
            raise BadUpdate(Why.NO_EXAMPLES())

        def take_step() -> tuple[Version, ServerState]:
            new_version = read_version(version)
            new_state = read_state(state)
            new_state.asked = asked
            if seen:
                new_state.reports |= seen.reports
            if plan.kind == "train":
                self._call_step(mean, plan, new_version, new_state, layout, round, seen)
            return new_version, new_state

        new_version, new_state = take_step()

        is_first_custom_step = round == 1 and overrides(self.algorithm, "step")
        if is_first_custom_step and sum(tensor.numel() for tensor in new_version.model.values()) < MAX_REPEATED_VALUES:
            repeated_version, _ = take_step()
            if not _tensors_equal(new_version.model, repeated_version.model):
                raise OperatorError(
                    f"{self.class_name}.step must be deterministic, but made two different models from the same round: "
                    "draw random numbers from server.rng"
                )

        next_plan = self._plan_round(round + 1, new_version, new_state, layout, out_version, out_state)
        rounds_measured = plan.rounds_measured + (plan.kind == "evaluate")
        return next_plan.model_copy(update={"rounds_measured": rounds_measured})

    def _call_step(
        self,
        mean: Mean,
        plan: RoundPlan,
        version: Version,
        state: ServerState,
        layout: Layout,
        round: int,
        seen: VisibleResults | None,
    ) -> None:
        """Call the algorithm's `step` with a round's mean, and update `version` and `state` in place.

        Buffers bypass the algorithm: they always move by their mean change. Of the other tensors, those of the model
        are passed as float32 unless they are F64.
        """
        server = self._make_server("step", round, version, state)
        server.weight = mean.total_weight
        server.updates = seen.updates if seen else {}
        as_sums = self.algorithm.weighting == "sum"
        # Undo the scaling that sites applied for sending.
        tensors = from_sums(plan.custom, mean.tensors, mean.totals, mean.total_weight, as_sums=as_sums)

        for name in version.buffers.keys() & tensors.keys():
            change = tensors.pop(name) / (mean.total_weight if as_sums else 1)
            if not version.buffers[name].is_floating_point():
                change = change.round().long()
            version.buffers[name] = version.buffers[name] + change
            if is_variance(name):  # a rounded change can overshoot 0
                version.buffers[name].clamp_(min=0)

        with TemporaryDirectory(prefix="murmur-step-") as folder:
            server.mover = self._make_mover(server, state, layout, Path(folder))
            float32_names = {spec.name for spec in layout.tensors if spec.dtype != "F64"}
            argument = Tensors(
                {name: tensor.float() if name in float32_names else tensor for name, tensor in tensors.items()}
            )
            self._call_seeded("step", round, lambda: self.algorithm.step(server, argument))
        server.mover = None  # it refers to the server, and this cycle would keep several models in memory

        version.model = Tensors(server.model)
        version.sent = server.sent
        state.values = server.state

    def _make_server(self, method: str, round: int, version: Version, state: ServerState) -> Server:
        """Build the argument of `ask` or `step`. Its `rng` depends only on the method, the seed and the round."""
        # If none is admitted, the selection of the cohort says so.
        admitted_clients = tuple(self.recipe.cohort.among(self.clients)) or self.clients
        return Server(
            model=version.model,
            sent=version.sent,
            state=state.values,
            round=round,
            clients=admitted_clients,
            asked=state.asked,
            reports=state.reports,
            rng=random.Random(f"{method}/{self.recipe.seed}/{round}"),
            seed=self.recipe.seed,
            buffers=version.buffers,
            maker=self.maker,
        )

    def _plan_round(
        self,
        round: int,
        version: Version,
        state: ServerState,
        previous_layout: Layout,
        out_version: Path,
        out_state: Path,
    ) -> RoundPlan:
        """Call the algorithm's `ask`, write the version and the state, and return the checked plan for `round`.

        The files are written after the call, because `ask` may change the model and the state. If it returns None, the
        plan ends the run. The version keeps the shapes and dtypes of `previous_layout`.
        """
        server = self._make_server("ask", round, version, state)
        ask = self._call_seeded("ask", round, lambda: self.algorithm.ask(server))

        new_version = Version(model=Tensors(server.model), buffers=version.buffers, sent=server.sent)
        self._check_model(new_version, previous_layout)
        write_version(out_version, new_version, previous_layout)
        write_state(out_state, replace(state, values=server.state), self.class_name)

        if ask is None:
            return RoundPlan(kind="end", custom=self._declaration(new_version), trains=self.trains)
        if not isinstance(ask, Ask):  # pyright: ignore[reportUnnecessaryIsInstance]: users write it
            raise OperatorError(
                f"{self.class_name}.ask gave a {type(ask).__name__}: return Ask(...), or None to end the run"
            )
        self._check_ask(ask, server)
        custom = self._declaration(new_version)
        if custom and custom.sends and self.recipe.dp.of_clients:
            raise OperatorError(
                f"{self.class_name} sends {custom.sends[0].name!r}, and differential privacy for clients covers "
                "the model's change only: "
                'set dp.mode = "off"'
            )
        return RoundPlan(
            kind="evaluate" if ask.measure else "train",
            clients=None if ask.clients is None else tuple(sorted(ask.clients)),
            train=dict(ask.train),
            custom=custom,
            trains=self.trains,
        )

    def _check_ask(self, ask: Ask, server: Server) -> None:
        """Raise OperatorError if the algorithm chose clients that it may not, or invalid training settings."""
        if ask.clients is not None:
            if self.recipe.secure.on:
                raise OperatorError(
                    f"{self.class_name}.ask chooses clients, and the difference of two masked sums over chosen "
                    "clients would show single updates: leave Ask(clients=...) out, or set secure.on = false"
                )
            if unknown := sorted({*ask.clients} - {*self.clients}):
                raise OperatorError(f"{self.class_name}.ask chose {unknown[0]!r}, which is not a client of this run")
            if not ask.clients:
                raise OperatorError(f"{self.class_name}.ask chose no client: return None to end the run")
        changed_train(self.recipe.train, ask.train, f"{self.class_name}.ask")

    def _declaration(self, version: Version) -> CustomAlgorithm | None:
        """Return the declaration of what sites send with this version; None if they train as usual."""
        if not has_site_code(self.algorithm):
            return None
        return declaration_of(
            self.algorithm,
            version,
            name=self.name,
            sha256=self.sha256,
            max_weight=self.recipe.strategy.narrow_weight_cap,
            bits=bits_for(self.recipe.cohort.asked),
            clip_value=self.recipe.secure.clip_value if self.recipe.secure.on else 1.0,
        )

    def _check_model(self, version: Version, previous: Layout) -> None:
        """Raise OperatorError unless sites can use the version that the algorithm made.

        It must be finite and have every tensor of the `previous` layout in the same shape, because sites load the new
        model into the old one.
        """
        if version.sent and not has_site_code(self.algorithm):
            raise OperatorError(f"{self.class_name} fills server.sent, which only a custom work() can use")

        # Extras are the tensors of a version that are not the model's: control variates, and an algorithm's own.
        for spec in without_extras(previous).tensors:
            if spec.name in version.buffers:
                continue
            if spec.name not in version.model:
                raise OperatorError(f"{self.class_name} left {spec.name!r} out of server.model, which sites need")
            shape = tuple(version.model[spec.name].shape)
            if shape != spec.shape and spec.dtype != "U8":  # serialized models grow
                raise OperatorError(
                    f"{self.class_name} changed the shape of server.model[{spec.name!r}] from {[*spec.shape]} to "
                    f"{[*shape]}: sites could not load it"
                )

        for name, tensor in version.model.items():
            if tensor.is_floating_point() and not tensor.isfinite().all():
                raise OperatorError(
                    f"{self.class_name} made server.model[{name!r}] infinite or NaN: take smaller steps"
                )

    def _make_mover(
        self, server: Server, state: ServerState, layout: Layout, folder: Path
    ) -> Callable[[Tensors], Tensors]:
        """Return the function behind `server.move`, which applies a mean with the recipe's own server optimizer.

        That function reads `server.model` at the time of its call, returns the new model, and updates `state.moments`.
        Its temporary files are in `folder`.
        """

        def move(mean: Tensors) -> Tensors:
            """Step the recipe's optimizer on `server.model` with this mean update, and return the new model."""
            from murmur.aggregation.server import server_step

            # `server_step` works on files.
            old_model = folder / "base"
            new_model = folder / "out"
            old_moments = folder / "moments"
            new_moments = folder / "after"
            write_version(old_model, Version(model=server.model), layout)
            model_layout = read_layout(old_model)
            if state.moments:
                write_tensors(old_moments, state.moments)

            # Tensors that sites don't send get an update of zero.
            zeros = {spec.name: np.zeros(spec.shape, np.float32) for spec in model_layout.tensors}
            update = zeros | {name: tensor.detach().cpu().numpy() for name, tensor in mean.items()}

            stored_moments = old_moments if state.moments else None
            has_moments = server_step(
                old_model, model_layout, update, self.recipe.strategy, stored_moments, new_model, new_moments
            )
            state.moments = read_tensors(new_moments) if has_moments else {}
            return read_version(new_model).model

        return move

    def _call_seeded[T](self, method_name: str, round: int, function: Callable[[], T]) -> T:
        """Call a method of the algorithm with the global random generators seeded for that call, then restore them.

        Its exceptions become OperatorError, except for a MurmurError, which passes unchanged.
        """
        torch_state = torch.get_rng_state()
        numpy_state = np.random.get_state()
        python_state = random.getstate()

        seeds = random.Random(f"global/{method_name}/{self.recipe.seed}/{round}")
        torch.manual_seed(seeds.getrandbits(32))
        np.random.seed(seeds.getrandbits(32))
        random.seed(seeds.getrandbits(32))
        try:
            with user_code(self.algorithm, method_name):
                return function()
        finally:
            torch.set_rng_state(torch_state)
            np.random.set_state(numpy_state)
            random.setstate(python_state)


def resolve_installed(file: str, strategy: Strategy) -> tuple[Strategy, Algorithm]:
    """Create the algorithm in a file, and return the strategy as the algorithm completes it, and the algorithm.

    Raises OperatorError if the strategy demands another identity, or has invalid options.
    """
    algorithm = make(file, strategy.options, sha256=strategy.sha256)
    identified = strategy.model_copy(update={"sha256": strategy.sha256 or digest(file)})
    return complete_strategy(algorithm, identified), algorithm


def check_server_optimizer(algorithm: Algorithm, strategy: Strategy) -> None:
    """Raise OperatorError if the recipe of a new run sets a server optimizer that the algorithm never uses.

    Only `server.move` uses that optimizer. So this searches the code of the algorithm's `step`, and of what it calls,
    for that name.
    """
    for cls in type(algorithm).__mro__:
        if "step" not in vars(cls):
            continue
        names = _collect_names(vars(cls)["step"], type(algorithm), set())
        if names & {"move", "mover"}:
            return
        if "step" not in names:  # otherwise it may call that of its base class
            break

    default = Strategy()
    settings = ("server", "server_lr", "server_options")
    changed = [key for key in settings if getattr(strategy, key) != getattr(default, key)]
    if changed:
        raise OperatorError(
            f"{strategy.name} has its own server step, which does not use strategy.{changed[0]}: leave out "
            f"{', '.join(changed)}, and use strategy.options ({', '.join(vars(algorithm)) or 'it has none'}), or call "
            "server.move(mean) in its step"
        )


def _collect_names(function: object, cls: type, names: set[str]) -> set[str]:
    """Add the global and attribute names in a function's bytecode to `names`, and return that set.

    Names of methods of `cls` and of global functions are followed recursively, except for "step".
    """
    if callable(function):
        function = inspect.unwrap(function)
    if not inspect.isfunction(function):
        return names

    codes = [function.__code__]
    for code in codes:  # the list grows by nested functions and comprehensions
        codes += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
        for name in {*code.co_names} - names:
            names.add(name)
            if name != "step":
                callee = getattr(cls, name, None) or function.__globals__.get(name)
                _collect_names(callee, cls, names)
    return names


def complete_strategy(algorithm: Algorithm, strategy: Strategy) -> Strategy:
    """Return the strategy with the weighting and the measuring rounds that the algorithm needs."""
    strategy = strategy.model_copy(update={"measuring_rounds": algorithm.measuring_rounds})
    if algorithm.weighting == "examples":
        return strategy
    return strategy.model_copy(update={"weighting": "uniform", "max_weight": 1})


def _tensors_equal(left: Tensors, right: Tensors) -> bool:
    return left.keys() == right.keys() and all(torch.equal(tensor, right[name]) for name, tensor in left.items())

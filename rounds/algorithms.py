"""Call an algorithm's functions at the server: `ask` before a round, `step` after it.

All inputs and outputs are files, so a call can be repeated after a crash, in another process.
"""

from __future__ import annotations

import inspect
import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from types import CodeType
from typing import TYPE_CHECKING, TypeVar

import numpy as np
import torch

from murmur.aggregation.algorithm.base import Algorithm, Ask, Server, overrides, works_at_sites
from murmur.aggregation.algorithm.declared import declared, from_sums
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
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipe_sections import Strategy, changed_train
from murmur.protocol.tensors import Layout, check_file, map_file, read_layout

from .steps import ClientUpdate, Mean

if TYPE_CHECKING:
    from torch import nn

T = TypeVar("T")
SMALL = 10_000_000  # up to this many values, the first step runs twice to check that it can be repeated


@dataclass(kw_only=True)
class Seen:
    """What the server may see of individual clients; filled while their updates are summed."""

    algorithm: Algorithm
    reports: dict[str, dict[str, float]] = field(default_factory=dict[str, dict[str, float]])
    updates: dict[str, Tensors] = field(default_factory=dict[str, Tensors])

    def passing(self, sent: Iterable[ClientUpdate], clients: Iterable[str], wire: Layout) -> Iterator[ClientUpdate]:
        """Yield the same updates while recording them. clients: their senders, in order. wire: layout of an update."""
        for client, one in zip(clients, sent, strict=True):
            if self.algorithm.sees != "sum":
                self.reports[client] = {name: total / count for name, (total, count) in one.metrics.items() if count}
            if self.algorithm.sees == "updates" and one.update is not None:
                check_file(one.update.path, wire)
                arrays = map_file(one.update.path, wire)
                self.updates[client] = Tensors({t.name: as_tensor(arrays[t.name], t.dtype) for t in wire.tensors})
            yield one


@dataclass(frozen=True, kw_only=True)
class AlgorithmServer:
    """An algorithm at the server of a run.

    name, sha256: as sites know it. clients: of the run. trains: the task has a model. maker: creates it, in
    simulations.
    """

    algorithm: Algorithm
    recipe: Recipe
    clients: tuple[str, ...]
    name: str
    sha256: str
    trains: bool = True
    maker: Callable[[], nn.Module] | None = None

    @property
    def who(self) -> str:
        return type(self.algorithm).__name__

    def begin(self, version: Path, out_version: Path, out_state: Path) -> RoundPlan:
        """Plan round 1. The algorithm may also create the first model. Writes version 0 and the server's initial state.

        Raises OperatorError for a recipe that the algorithm does not support.
        """
        sees = self.algorithm.sees
        secure = self.recipe.secure
        if sees != "sum" and secure.on:
            raise OperatorError(
                f"{self.who} looks at the {sees} of single sites, which secure aggregation hides: set secure.on = false"
            )
        if secure.groups:
            raise OperatorError(f"{self.who} needs one sum over all clients: set secure.groups = 0")
        if self.recipe.dp.mode == "local" and works_at_sites(self.algorithm):
            raise OperatorError(f'{self.who} trains in its own way, and dp.mode = "local" covers plain training only')
        return self._ask(1, read_version(version), ServerState(), read_layout(version), out_version, out_state)

    def step(
        self,
        found: Mean,
        plan: RoundPlan,
        version: Path,
        state: Path | None,
        out_version: Path,
        out_state: Path,
        *,
        round: int,
        asked: tuple[str, ...],
        seen: Seen | None = None,
    ) -> RoundPlan:
        """Create the next version from a round's mean, write it and the server's state, and plan the next round.

        plan: of this round. asked: the clients in the mean. Raises BadUpdate if no client sent anything, OperatorError
        for errors of the algorithm.
        """
        layout = read_layout(version)
        if plan.kind == "train" and not found.tensors:
            raise BadUpdate(Why.NO_EXAMPLES())

        def stepped() -> tuple[Version, ServerState]:
            before = read_version(version)
            kept = read_state(state)
            kept.asked = asked
            kept.reports |= seen.reports if seen else {}
            if plan.kind == "train":
                self._step(found, plan, before, kept, layout, round, seen)
            return before, kept

        made, kept = stepped()
        if round == 1 and overrides(self.algorithm, "step") and sum(t.numel() for t in made.model.values()) < SMALL:
            again, _ = stepped()
            if not _same(made.model, again.model):
                raise OperatorError(
                    f"{self.who}.step must be deterministic, but made two different models from the same round: "
                    "draw random numbers from server.rng"
                )
        return self._ask(round + 1, made, kept, layout, out_version, out_state)

    def _step(
        self,
        found: Mean,
        plan: RoundPlan,
        version: Version,
        kept: ServerState,
        layout: Layout,
        round: int,
        seen: Seen | None,
    ) -> None:
        """Take the step, in place."""
        server = self._server("step", round, version, kept)
        server.weight = found.total_weight
        server.updates = seen.updates if seen else {}
        as_sums = self.algorithm.weighting == "sum"
        mean = from_sums(plan.custom, found.tensors, found.totals, found.total_weight, as_sums=as_sums)
        for name in version.buffers.keys() & mean.keys():
            moved = mean.pop(name) / (found.total_weight if as_sums else 1)
            whole = not version.buffers[name].is_floating_point()
            version.buffers[name] = version.buffers[name] + (moved.round().long() if whole else moved)
        with TemporaryDirectory(prefix="murmur-step-") as folder:
            server.mover = self._mover(server, kept, layout, Path(folder))
            narrow = {t.name for t in layout.tensors if t.dtype != "F64"}
            given = Tensors({name: t.float() if name in narrow else t for name, t in mean.items()})
            self._call("step", lambda: self.algorithm.step(server, given))
        server.mover = None  # it refers to the server, and this cycle would keep several models in memory
        version.model = Tensors(server.model)
        version.sent = server.sent
        kept.values = server.state

    def _server(self, what: str, round: int, version: Version, kept: ServerState) -> Server:
        return Server(
            model=version.model,
            sent=version.sent,
            state=kept.values,
            round=round,
            clients=self.clients,
            asked=kept.asked,
            reports=kept.reports,
            rng=random.Random(f"{what}/{self.recipe.seed}/{round}"),
            maker=self.maker,
        )

    def _ask(
        self, round: int, version: Version, kept: ServerState, like: Layout, out_version: Path, out_state: Path
    ) -> RoundPlan:
        server = self._server("ask", round, version, kept)
        ask = self._call("ask", lambda: self.algorithm.ask(server))
        made = Version(model=Tensors(server.model), buffers=version.buffers, sent=server.sent)
        self._check_model(made, like)
        write_version(out_version, made, like)
        write_state(out_state, replace(kept, values=server.state), self.who)
        if ask is None:
            return RoundPlan(kind="end", custom=self._custom(made), trains=self.trains)
        if not isinstance(ask, Ask):  # pyright: ignore[reportUnnecessaryIsInstance]: users write it
            raise OperatorError(f"{self.who}.ask gave a {type(ask).__name__}: return Ask(...), or None to end the run")
        self._check_ask(ask, server)
        custom = self._custom(made)
        if custom and custom.sends and self.recipe.dp.of_clients:
            raise OperatorError(
                f"{self.who} sends {custom.sends[0].name!r}, and differential privacy for clients covers the model's "
                'change only: set dp.mode = "off"'
            )
        return RoundPlan(
            kind="evaluate" if ask.measure else "train",
            clients=None if ask.clients is None else tuple(sorted(ask.clients)),
            train=dict(ask.train),
            custom=custom,
            trains=self.trains,
        )

    def _check_ask(self, ask: Ask, server: Server) -> None:
        if ask.clients is not None:
            if self.recipe.secure.on:
                raise OperatorError(
                    f"{self.who}.ask chooses clients, and the difference of two masked sums over chosen clients would "
                    "show single updates: leave Ask(clients=...) out, or set secure.on = false"
                )
            if unknown := sorted({*ask.clients} - {*server.clients}):
                raise OperatorError(f"{self.who}.ask chose {unknown[0]!r}, which is not a client of this run")
            if not ask.clients:
                raise OperatorError(f"{self.who}.ask chose no client: return None to end the run")
        changed_train(self.recipe.train, ask.train, f"{self.who}.ask")

    def _custom(self, version: Version) -> CustomAlgorithm | None:
        if not works_at_sites(self.algorithm):
            return None
        return declared(
            self.algorithm,
            version,
            name=self.name,
            sha256=self.sha256,
            max_weight=self.recipe.strategy.narrow_weight_cap,
            bits=bits_for(self.recipe.cohort.asked),
            clip_value=self.recipe.secure.clip_value if self.recipe.secure.on else 1.0,
        )

    def _check_model(self, version: Version, like: Layout) -> None:
        """Check that the shapes are unchanged, because sites load the new model into the old one."""
        if version.sent and not works_at_sites(self.algorithm):
            raise OperatorError(f"{self.who} fills server.sent, which only a custom work() can use")
        for t in without_extras(like).tensors:
            if t.name in version.buffers:
                continue
            if t.name not in version.model:
                raise OperatorError(f"{self.who} left {t.name!r} out of server.model, which sites need")
            if (shape := tuple(version.model[t.name].shape)) != t.shape and t.dtype != "U8":  # serialized models grow
                raise OperatorError(
                    f"{self.who} changed the shape of server.model[{t.name!r}] from {[*t.shape]} to {[*shape]}: sites "
                    "could not load it"
                )
        for name, tensor in version.model.items():
            if tensor.is_floating_point() and not tensor.isfinite().all():
                raise OperatorError(f"{self.who} made server.model[{name!r}] infinite or NaN: take smaller steps")

    def _mover(self, server: Server, kept: ServerState, layout: Layout, folder: Path) -> Callable[[Tensors], Tensors]:
        """The recipe's own server step, applied to the model at the time of the call."""

        def move(mean: Tensors) -> Tensors:
            from murmur.aggregation.server import server_step

            base, out, moments, after = (folder / name for name in ("base", "out", "moments", "after"))
            write_version(base, Version(model=server.model), layout)
            plain = read_layout(base)
            if kept.moments:
                write_tensors(moments, kept.moments)
            # tensors that sites don't send are unchanged
            zeros = {t.name: np.zeros(t.shape, np.float32) for t in plain.tensors}
            given = zeros | {name: t.detach().cpu().numpy() for name, t in mean.items()}
            state = moments if kept.moments else None
            has_state = server_step(base, plain, given, self.recipe.strategy, state, out, after)
            kept.moments = read_tensors(after) if has_state else {}
            return read_version(out).model

        return move

    def _call(self, name: str, function: Callable[[], T]) -> T:
        """Call a function of the algorithm with fixed seeds for torch's and numpy's random numbers."""
        before = torch.get_rng_state(), np.random.get_state(), random.getstate()
        torch.manual_seed(self.recipe.seed)
        np.random.seed(self.recipe.seed & 0xFFFFFFFF)
        random.seed(self.recipe.seed)
        try:
            with user_code(self.algorithm, name):
                return function()
        finally:
            torch.set_rng_state(before[0])
            np.random.set_state(before[1])
            random.setstate(before[2])


def resolve_installed(file: str, strategy: Strategy) -> tuple[Strategy, Algorithm]:
    """The algorithm that a recipe names, and the strategy with its identity and weighting.

    Raises OperatorError if the strategy demands another identity, or has invalid options.
    """
    algorithm = make(file, strategy.options, sha256=strategy.sha256)
    return with_weighting(algorithm, strategy.model_copy(update={"sha256": digest(file)})), algorithm


def check_server_optimizer(algorithm: Algorithm, strategy: Strategy) -> None:
    """Raise OperatorError if the recipe sets a server optimizer that the algorithm never uses; for new runs."""
    for kind in (kind for kind in type(algorithm).__mro__ if "step" in vars(kind)):
        names = _names_in(vars(kind)["step"], type(algorithm), set())
        if names & {"move", "mover"}:
            return
        if "step" not in names:  # otherwise it may call that of its base class
            break
    default = Strategy()
    if keys := [k for k in ("server", "server_lr", "server_options") if getattr(strategy, k) != getattr(default, k)]:
        raise OperatorError(
            f"{strategy.name} has its own server step, which does not use strategy.{keys[0]}: leave out "
            f"{', '.join(keys)}, and use strategy.options ({', '.join(vars(algorithm)) or 'it has none'}), or call "
            "server.move(mean) in its step"
        )


def _names_in(function: object, kind: type, names: set[str]) -> set[str]:
    """Add the names that a function uses, with those of the functions and methods of `kind` that it calls."""
    function = inspect.unwrap(function) if callable(function) else function
    codes = [function.__code__] if inspect.isfunction(function) else []
    for code in codes:
        codes += [inner for inner in code.co_consts if isinstance(inner, CodeType)]
        for name in {*code.co_names} - names:
            names.add(name)
            if name != "step":
                _names_in(getattr(kind, name, None) or getattr(function, "__globals__", {}).get(name), kind, names)
    return names


def with_weighting(algorithm: Algorithm, strategy: Strategy) -> Strategy:
    """The strategy with the weighting that the algorithm needs."""
    if algorithm.weighting == "examples":
        return strategy
    return strategy.model_copy(update={"weighting": "uniform", "max_weight": 1})


def _same(one: Tensors, other: Tensors) -> bool:
    return one.keys() == other.keys() and all(torch.equal(t, other[name]) for name, t in one.items())

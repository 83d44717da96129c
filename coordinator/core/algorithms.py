"""Runs installed algorithms at the coordinator: `ask` at a run's start, and `step` after each round.

Everything here runs in a separate process, because algorithms are third-party code and import torch.
"""

from __future__ import annotations

import signal
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType

from murmur.aggregation.algorithm.installed import installed, make
from murmur.protocol.algorithms import RoundPlan
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.tensors import read_layout
from murmur.rounds.algorithms import AlgorithmServer, Seen, check_server_optimizer, resolve_installed
from murmur.rounds.steps import Mean

from ..blobs import Blobs
from ..store.attempts import Attempt
from .first_model import Start, algorithm_file


@dataclass(frozen=True, kw_only=True, slots=True)
class Algorithms:
    """Files of algorithms by name, in addition to Murmur's own.

    limit_s: time limit for each call of their functions.
    """

    files: Mapping[str, str]
    limit_s: float = 600.0


def begin(recipe: Recipe, model: str, clients: tuple[str, ...], blobs: Blobs, algorithms: Algorithms) -> Start:
    """Let the algorithm plan round 1. model: blob of the initial model. clients: all approved ones.

    Raises OperatorError if the algorithm is not installed here, or does not support this recipe or model.
    """
    files = installed(algorithms.files)
    file = algorithm_file(recipe, algorithms.files)
    with _within(algorithms.limit_s, recipe.strategy.name), blobs.new() as version, blobs.new() as state:
        strategy, algorithm = resolve_installed(file, recipe.strategy)
        check_server_optimizer(algorithm, strategy)
        recipe = recipe.model_copy(update={"strategy": strategy})
        trains = bool(read_layout(blobs.path(model)).tensors)  # for tasks without a model, the file is empty
        trains &= recipe.run_kind is not RunKind.EVALUATION
        plan = _server(recipe, files, clients, trains=trains).begin(blobs.path(model), version, state)
        size = version.stat().st_size
        return Start(recipe=recipe, sha256=blobs.adopt(version), bytes=size, state=blobs.adopt(state), plan=plan)


class OwnStep:
    """The server's step of an attempt whose run has an installed algorithm."""

    def __init__(self, attempt: Attempt, algorithms: Algorithms) -> None:
        self._attempt = attempt
        self._limit_s = algorithms.limit_s
        files = installed(algorithms.files)
        plan = attempt.plan
        self._server = _server(attempt.recipe, files, attempt.members, trains=plan.trains)
        algorithm = self._server.algorithm
        self.seen = Seen(algorithm=algorithm) if algorithm.sees != "sum" else None  # data on individual clients

    def step(self, found: Mean, blobs: Blobs) -> tuple[str, int, str, RoundPlan]:
        """The new version's blob, its size, the blob of the server's state, and the plan of the next round."""
        attempt = self._attempt
        base = blobs.path(attempt.base)
        before = blobs.path(attempt.optimizer) if attempt.optimizer else None
        asked = tuple(sorted(p.client for p in attempt.uploaded))
        n = attempt.key.round
        with _within(self._limit_s, attempt.recipe.strategy.name), blobs.new() as version, blobs.new() as state:
            files = base, before, version, state
            plan = self._server.step(found, attempt.plan, *files, round=n, asked=asked, seen=self.seen)
            size = version.stat().st_size
            return blobs.adopt(version), size, blobs.adopt(state), plan


def _server(
    recipe: Recipe, files: Mapping[str, str], clients: tuple[str, ...], *, trains: bool = True
) -> AlgorithmServer:
    strategy = recipe.strategy
    if strategy.name not in files:
        raise OperatorError(f"the algorithm {strategy.name!r} is no longer installed at this coordinator")
    algorithm = make(files[strategy.name], strategy.options, sha256=strategy.sha256)
    return AlgorithmServer(
        algorithm=algorithm,
        recipe=recipe,
        clients=clients,
        name=strategy.name,
        sha256=strategy.sha256,
        trains=trains,
    )


class _TooLong(BaseException):
    """Not an Exception, so that an algorithm does not catch it accidentally."""


@contextmanager
def _within(limit_s: float, name: str) -> Generator[None]:
    """Interrupt a block that takes too long, because other algorithms need the same process."""

    def ring(number: int, frame: FrameType | None) -> None:
        _ = number, frame
        raise _TooLong

    before = signal.signal(signal.SIGALRM, ring)
    signal.setitimer(signal.ITIMER_REAL, limit_s)
    try:
        yield
    except _TooLong:
        raise OperatorError(
            f"the algorithm {name!r} took longer than {limit_s:g} s for a step: look for an endless loop, or raise "
            "algorithm_s in murmur.toml"
        ) from None
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)

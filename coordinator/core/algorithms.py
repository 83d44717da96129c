"""Runs installed algorithms at the coordinator: `ask` at a run's start, and `step` after each round.

Everything here runs in a separate process, because algorithms are third-party code and import torch.
"""

import signal
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType

from murmur.aggregation.algorithm.installed import installed, make
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.tensors import read_layout
from murmur.rounds.algorithms import AlgorithmServer, VisibleResults, check_server_optimizer, resolve_installed
from murmur.rounds.steps import Mean

from ..blobs import Blobs
from ..store.attempts import Attempt
from .first_model import Start, algorithm_file
from .new_version import NewVersion


@dataclass(frozen=True, kw_only=True, slots=True)
class Algorithms:
    """The algorithms that the operator has installed in addition to Murmur's own.

    Attributes:
        files: The file of each algorithm, by name.
        limit_s: The time limit for each call of their functions.
    """

    files: Mapping[str, str]
    limit_s: float = 600.0


def begin(recipe: Recipe, model: str, clients: tuple[str, ...], blobs: Blobs, algorithms: Algorithms) -> Start:
    """Let a run's algorithm write version 0 and the server's first state, and plan round 1.

    Args:
        recipe: The run's recipe. The result has it with the strategy as the algorithm has completed it.
        model: The SHA-256 of the initial model's blob.
        clients: All approved clients.
        blobs: Has the model, and gets the new files.
        algorithms: The installed algorithms.

    Raises:
        OperatorError: The algorithm is not installed here, does not support this recipe or model, or takes too long.
    """
    files = installed(algorithms.files)
    file = algorithm_file(recipe, algorithms.files)
    with _time_limit(algorithms.limit_s, recipe.strategy.name), blobs.new() as version_file, blobs.new() as state_file:
        strategy, algorithm = resolve_installed(file, recipe.strategy)
        check_server_optimizer(algorithm, strategy)
        recipe = recipe.model_copy(update={"strategy": strategy})

        has_model = bool(read_layout(blobs.path(model)).tensors)  # for tasks without a model, the file is empty
        trains = has_model and recipe.run_kind not in (RunKind.EVALUATION, RunKind.SHARED)
        server = _load_server(recipe, files, clients, trains_model=trains)
        plan = server.begin(blobs.path(model), version_file, state_file)

        size = version_file.stat().st_size
        return Start(
            recipe=recipe, sha256=blobs.adopt(version_file), bytes=size, state=blobs.adopt(state_file), plan=plan
        )


class CustomStep:
    """The server's step of an attempt whose run has an installed algorithm.

    Attributes:
        seen: Collects the reports and updates of individual clients; None if the algorithm only sees their sum.
    """

    def __init__(self, attempt: Attempt, algorithms: Algorithms) -> None:
        self._attempt = attempt
        self._limit_s = algorithms.limit_s
        files = installed(algorithms.files)
        self._server = _load_server(attempt.recipe, files, attempt.members, trains_model=attempt.plan.trains)
        algorithm = self._server.algorithm
        self.seen = VisibleResults(algorithm=algorithm) if algorithm.sees != "sum" else None

    def step(self, mean: Mean, blobs: Blobs) -> NewVersion:
        """Let the algorithm apply the round's mean and plan the next round, and store its files as blobs."""
        attempt = self._attempt
        base = blobs.path(attempt.base)
        old_state = blobs.path(attempt.optimizer) if attempt.optimizer else None
        clients = tuple(sorted(part.client for part in attempt.uploaded))

        with _time_limit(self._limit_s, attempt.recipe.strategy.name), blobs.new() as version, blobs.new() as state:
            next_plan = self._server.step(
                mean,
                attempt.plan,
                base,
                old_state,
                version,
                state,
                round=attempt.key.round,
                asked=clients,
                seen=self.seen,
            )
            size = version.stat().st_size
            return NewVersion(sha256=blobs.adopt(version), size=size, optimizer=blobs.adopt(state), next_plan=next_plan)


def _load_server(
    recipe: Recipe, files: Mapping[str, str], clients: tuple[str, ...], *, trains_model: bool = True
) -> AlgorithmServer:
    """Load the recipe's algorithm from its file, which must match the recipe's hash, and return its server side.

    `files` has the installed algorithms by name, and `clients` are all approved ones.
    """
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
        trains=trains_model,
    )


class _TooLong(BaseException):
    """Not an Exception, so that an algorithm does not catch it accidentally."""


@contextmanager
def _time_limit(limit_s: float, name: str) -> Generator[None]:
    """Interrupt the block with OperatorError if the algorithm `name` takes longer than `limit_s`.

    Other algorithms need the same process. The limit uses SIGALRM, so it only works in the main thread.
    """

    def on_alarm(number: int, frame: FrameType | None) -> None:
        _ = number, frame
        raise _TooLong

    previous_handler = signal.signal(signal.SIGALRM, on_alarm)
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
        signal.signal(signal.SIGALRM, previous_handler)

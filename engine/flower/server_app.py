"""Runs a ServerApp up to its first message, and hands over its strategy. Imports flwr."""

import inspect
import io
import os
import secrets
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stdout
from dataclasses import dataclass, replace
from functools import wraps
from types import FrameType
from typing import Any, NoReturn
from unittest.mock import patch

from flwr.app import ArrayRecord, Context, Message, RecordDict
from flwr.server import Server, ServerAppComponents, ServerConfig, SimpleClientManager
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.server.workflow.default_workflows import default_fit_workflow
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import Strategy
from flwr.serverapp.strategy.dp_fixed_clipping import DifferentialPrivacyFixedClippingBase

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.callables import signature_of
from murmur.protocol.system.flower import HUB, quiet, set_task_identity

from .call_sites import may_start_again
from .drivers import Driver, LegacyDriver, MessageDriver, Sent, StandInGrid, read_messages

FOLDER_RETRIES = 4
# The arguments of `Strategy.start` that a run follows, or refuses. It names all others, also those of a later flwr.
KNOWN_ARGUMENTS = {"self", "grid", "initial_arrays", "num_rounds", "train_config", "evaluate_config", "should_stop"}


@dataclass(frozen=True, kw_only=True)
class Started:
    """A ServerApp at the beginning of its first round.

    Attributes:
        arrays: The initial model, or None if there is none.
        first: What it sends in that round; None if `driver` has yet to be asked.
        driver: Asks its strategy about rounds; None if the ServerApp sends messages without one.
        rounds: The number of rounds, if it is known.
        own_rounds: What runs the rounds in a way that Murmur can't see, as a clause; empty if the strategy does.
        own_sampling: The name of the app's own class that draws the clients, if any.
        has_masks: Whether it uses Flower's secure aggregation.
        stops_early: Whether it has a function that decides when the run ends.
        not_run: Its functions and arguments, other than its strategy's, that only Flower would use.
    """

    arrays: ArrayRecord | None
    first: Sent | None = None
    driver: Driver | None = None
    rounds: int | None = None
    own_rounds: str = ""
    own_sampling: str = ""
    has_masks: bool = False
    stops_early: bool = False
    not_run: tuple[str, ...] = ()


class _Stop(BaseException):
    """The signal that ends a ServerApp. Not an Exception, because the app might catch it."""

    def __init__(self, started: Started) -> None:
        super().__init__("this is no error")
        self.started = started


def start_server_app(server: ServerApp, run_config: dict[str, Any]) -> Started:
    """Run a ServerApp until its first round begins. No client is involved.

    Raises:
        OperatorError: The ServerApp fails before that, or sends nothing.
    """
    set_task_identity()
    try:
        for _ in range(FOLDER_RETRIES):
            try:
                return _start(server, run_config)
            except FileExistsError:  # it names a folder after the current second, as another start has just done
                time.sleep(1 + secrets.randbelow(100) / 100)
        return _start(server, run_config)
    except OperatorError:
        raise
    except Exception as error:
        remedy = ". Add missing keys of its run_config with --option run_config={...}"
        problem = f"the ServerApp failed before it sent a model: {type(error).__name__}: {error}"
        raise OperatorError(problem + remedy if isinstance(error, KeyError) else problem) from error


def _start(server: ServerApp, run_config: dict[str, Any]) -> Started:
    context = Context(HUB, HUB, {}, RecordDict(), run_config)  # HUB, the server's node id, is also the run's id
    try:
        with standing_in(), redirect_stdout(io.StringIO()):  # it would describe the stand-in's clients
            is_legacy = getattr(server, "_main", True) is None  # made with a server_fn or a strategy
            if is_legacy:
                return _start_components(server, context)
            server(_StoppingGrid(), context)
    except _Stop as stop:
        return stop.started
    raise OperatorError("the ServerApp ended without sending a model")


@contextmanager
def standing_in() -> Generator[None]:
    """Change those parts of flwr inside the block that need real clients or the server's data."""
    with ExitStack() as stack:
        stack.enter_context(quiet())
        stack.enter_context(patch.dict(os.environ, WANDB_MODE="disabled"))  # many ServerApps open a run there
        stack.enter_context(patch.object(Strategy, "start", _without_central_evaluation(Strategy.start)))
        stack.enter_context(patch.object(DefaultWorkflow, "__call__", _stop_workflow))
        # Its accountant would refuse the stand-in's number of nodes.
        accounting = patch.object(DifferentialPrivacyFixedClippingBase, "_prepare_accounting", _pass_on, create=True)
        stack.enter_context(accounting)
        yield


def _pass_on(strategy: Any, server_round: int, messages: Any) -> Any:
    return messages


def _without_central_evaluation(start: Callable[..., Any]) -> Callable[..., Any]:
    """Return a `Strategy.start` that replaces its `evaluate_fn` with one that does nothing."""

    @wraps(start)
    def start_without_evaluation(*args: Any, **kwargs: Any) -> Any:
        call = signature_of(start).bind(*args, **kwargs)
        if call.arguments.get("evaluate_fn"):
            call.arguments["evaluate_fn"] = lambda *_: None
        return start(*call.args, **call.kwargs)

    return start_without_evaluation


# Flower's Message API


class _StoppingGrid(StandInGrid):
    def push_messages(self, messages: Any) -> list[str]:
        if outgoing := [*messages]:
            raise _Stop(_find_strategy(outgoing, self.nodes))
        return []


def _find_strategy(messages: Sequence[Message], nodes: int) -> Started:
    """Look up the stack for the `start` of a strategy that is sending these messages, and take its arguments."""
    first = read_messages(messages)
    frames = [*_frames_of_server_app()]
    starts = [frame for frame in frames if _is_start(frame)]
    if not starts:
        return Started(arrays=first.arrays, first=first, own_rounds="its ServerApp sends the messages itself")

    # An app's own `start` may call Flower's, whose arguments then count.
    arguments = starts[0].f_locals
    strategy = arguments["self"]
    arrays = arguments.get("initial_arrays", first.arrays)
    driver = MessageDriver(strategy, arrays, arguments.get("train_config"), arguments.get("evaluate_config"), nodes)

    rounds = arguments.get("num_rounds")
    own_rounds = ""
    if not isinstance(rounds, int):
        rounds = None
        own_rounds = f"{type(strategy).__name__}.start runs the rounds in its own way"
    elif any(may_start_again(frame) for frame in frames[frames.index(starts[0]) + 1 :]):
        rounds = None
        own_rounds = f"its ServerApp starts {type(strategy).__name__} in a loop, or another strategy after it"

    return Started(
        arrays=arrays,
        first=first,
        driver=driver,
        rounds=rounds,
        own_rounds=own_rounds,
        stops_early=arguments.get("should_stop") is not None,
        not_run=tuple(_unused_arguments(arguments)),
    )


def _unused_arguments(arguments: Mapping[str, Any]) -> Iterator[str]:
    """Yield the names of the arguments of `Strategy.start` that the app has set, and that a run doesn't follow."""
    for name, parameter in signature_of(Strategy.start).parameters.items():
        if name not in KNOWN_ARGUMENTS and arguments.get(name, parameter.default) is not parameter.default:
            yield name


def _frames_of_server_app() -> Iterator[FrameType]:
    """Yield the frames of the calls below `_start`, from the inside out."""
    frame = inspect.currentframe()
    while frame and frame.f_code is not _start.__code__:
        yield frame
        frame = frame.f_back


def _is_start(frame: FrameType) -> bool:
    return frame.f_code.co_name == "start" and isinstance(frame.f_locals.get("self"), Strategy)


# Flower's legacy API


def _start_components(server: Any, context: Context) -> Started:
    """Start a ServerApp that has a server_fn, or the parts that such a function returns."""
    if server._server_fn:
        parts = server._server_fn(context)
    else:
        parts = ServerAppComponents(
            server=server._server,
            config=server._config,
            strategy=server._strategy,
            client_manager=server._client_manager,
        )

    strategy = parts.strategy
    manager = parts.client_manager
    own_rounds = ""
    not_run: tuple[str, ...] = ()
    if parts.server is not None:
        strategy = parts.server.strategy
        manager = parts.server.client_manager()
        server_class = type(parts.server)
        if server_class.fit_round is not Server.fit_round:
            own_rounds = f"{server_class.__name__}.fit_round runs the rounds in its own way"
        elif server_class.fit is not Server.fit:
            not_run = (f"{server_class.__name__}.fit",)
    return _start_legacy(strategy or LegacyFedAvg(), parts.config or ServerConfig(), manager, own_rounds, not_run)


def _stop_workflow(workflow: Any, grid: Any, context: Any) -> NoReturn:
    """Stand in for a call of Flower's `DefaultWorkflow`. Murmur's masks replace a workflow for SecAgg or SecAgg+."""
    fit = workflow.fit_workflow
    has_masks = isinstance(fit, SecAggPlusWorkflow)
    own_rounds = ""
    if fit is not default_fit_workflow and not has_masks:
        own_rounds = f"the workflow {getattr(fit, '__name__', type(fit).__name__)} runs the rounds in its own way"
    started = _start_legacy(context.strategy, context.config, context.client_manager, own_rounds, not_run=())
    raise _Stop(replace(started, has_masks=has_masks))


def _start_legacy(strategy: Any, config: Any, manager: Any, own_rounds: str, not_run: tuple[str, ...]) -> Started:
    driver = LegacyDriver(strategy)
    has_own_manager = manager is not None and type(manager).sample is not SimpleClientManager.sample
    return Started(
        arrays=driver.arrays,
        driver=driver,
        rounds=config.num_rounds,
        own_rounds=own_rounds,
        own_sampling=type(manager).__name__ if has_own_manager else "",
        not_run=not_run,
    )

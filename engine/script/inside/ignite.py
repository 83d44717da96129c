"""Makes the epochs of an Ignite engine, such as MONAI's SupervisedTrainer, a script's loop, through its events."""

import math
from collections.abc import Iterator
from importlib import import_module
from itertools import chain
from typing import TYPE_CHECKING, Any

from torch import nn
from torch.optim import Optimizer

from murmur.protocol.errors import OperatorError

from ..host import Host, Loop
from .frames import script_frames
from .variables import Variables

if TYPE_CHECKING:
    from ignite.engine import Engine


def join_trainer(engine: Engine, host: Host) -> None:
    events = import_module("ignite.engine").Events
    rounds = _Rounds(engine, host)

    def add_last_handlers() -> None:
        """Let the script's own handlers come first, also those that it has added after `murmur.join`."""
        engine.add_event_handler(events.STARTED, rounds.enter)
        engine.add_event_handler(events.ITERATION_COMPLETED, rounds.end_iteration)
        engine.add_event_handler(events.DATALOADER_STOP_ITERATION, rounds.end_loader)
        engine.add_event_handler(events.EPOCH_COMPLETED, rounds.begin_epoch)
        engine.add_event_handler(events.TERMINATE, lambda: host.leave())

    engine.add_event_handler(events.STARTED, add_last_handlers)


class _Rounds:
    """Ends a round with an epoch's last iteration, so that the handlers of the epoch's end have the shared model."""

    def __init__(self, engine: Engine, host: Host) -> None:
        self._engine = engine
        self._host = host
        self._numbers: Iterator[int] = iter(())
        self._epoch_length = 0
        self._follows_loader = False
        self._iterations = 0  # of the current epoch

    def enter(self) -> None:
        state = self._engine.state
        if state.dataloader is None or not state.epoch_length:
            raise OperatorError("murmur.join needs an engine that runs over a loader with a length").without_data()
        self._epoch_length = state.epoch_length
        self._follows_loader = state.epoch_length == len(state.dataloader)  # pyright: ignore[reportArgumentType]
        epochs = state.max_epochs or math.ceil((state.max_iters or 0) / state.epoch_length)

        frames = [*script_frames()]
        in_frames = (Variables(frame).training_objects().values() for frame in frames[1:])
        loop = Loop(
            numbers=range(state.epoch, epochs),
            model=_trained_modules(self._engine),
            data=state.dataloader,
            keep=(*chain.from_iterable(in_frames), getattr(self._engine, "optimizer", None)),
            evaluate=None,
            frame=frames[0],
            whole_epochs=not self._follows_loader or state.max_iters is not None,
            synchronizes=True,
        )
        self._numbers = self._host.enter(loop)
        self.begin_epoch()

    def begin_epoch(self) -> None:
        """Give the engine the counters of the run's next epoch, which differ after a restart or a missed round."""
        engine = self._engine
        state = engine.state
        if engine.should_terminate:  # as after early stopping
            return

        number = next(self._numbers, None)
        self._iterations = 0
        if number is None:
            if state.epoch != state.max_epochs:
                engine.terminate()
            return

        state.epoch = number
        state.iteration = number * self._epoch_length
        if state.max_epochs is not None:  # the run may have got more rounds
            state.max_epochs = max(state.max_epochs, number + 1)

    def end_iteration(self) -> None:
        self._iterations += 1
        state = self._engine.state
        if self._iterations == self._epoch_length or state.iteration == state.max_iters:
            self._host.synchronize()

    def end_loader(self) -> None:
        """End an epoch in which the site has skipped batches. The engine would read the loader again."""
        if self._follows_loader and self._iterations:
            self._host.synchronize()
            self._engine.terminate_epoch()


def _trained_modules(engine: Engine) -> nn.Module | dict[str, nn.Module]:
    """Return the outermost modules in the engine's attributes or the script's variables that an optimizer trains."""
    variables: dict[str, Any] = {}
    for namespace in (vars(engine), *(frame.f_locals for frame in script_frames())):
        variables = dict(namespace) | variables
    optimizers = [value for value in variables.values() if issubclass(type(value), Optimizer)]
    trained = {weight for optimizer in optimizers for group in optimizer.param_groups for weight in group["params"]}

    names = {
        value: name
        for name, value in variables.items()
        if issubclass(type(value), nn.Module) and not trained.isdisjoint(value.parameters())
    }
    inner = {layer for module in names for child in module.children() for layer in child.modules()}
    outermost = {name: module for module, name in names.items() if module not in inner}
    if not outermost:
        raise OperatorError(
            "murmur.join can't find the engine's model: keep it and its optimizer in variables of the function that "
            "calls run"
        ).without_data()
    return outermost if len(outermost) > 1 else next(iter(outermost.values()))

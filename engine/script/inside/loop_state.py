"""Everything besides the weights with which a new start of a script continues the same training."""

from collections.abc import Mapping, Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from murmur.protocol.errors import OperatorError

from ...compute.ranks import Ranks
from ...data.stream_reader import is_stateful
from ...local.optimizer_kinds import distance_of_sgd
from ...parallel.gather import gather
from ..host import Loop
from .changed_plan import FirstPlan
from .variables import Variables, is_scheduler


class LoopState:
    """The state of a script's optimizers, schedulers and counters.

    Attributes:
        numbers: The epochs of the whole run. A script that resumes from a file of its own would skip some.
    """

    def __init__(self, loop: Loop, numbers: Sequence[Any], model: nn.Module, rank: int) -> None:
        self._named = [kept for kept in loop.keep if kept is not None]
        if stateless := [kept for kept in self._named if not is_stateful(kept)]:
            raise OperatorError(
                f"murmur.epochs can't keep a {type(stateless[0]).__name__}: give it state_dict() and "
                "load_state_dict(state), name the module in it instead, or remove it from `keep`"
            ).without_data()
        self._model = model
        self._variables = Variables(loop.frame)
        self._variables_by_rank: list[Any] = []
        self._rank = rank
        self.numbers = numbers
        self._own_numbers = numbers
        self._plan = FirstPlan(self._objects(), self.schedulers())

    def trains_other_parameters(self) -> bool:
        """Return whether an optimizer has parameters that are neither in the model nor kept."""
        objects = self._objects().values()
        modules = [self._model, *(kept for kept in objects if isinstance(kept, nn.Module))]
        known = {parameter for module in modules for parameter in module.parameters()}
        trained = (weight for group in self._groups() for weight in group["params"] if weight.requires_grad)
        return any(weight not in known for weight in trained)

    def has_integer(self, number: int) -> bool:
        """Return whether one of the loop's variables has this value."""
        return self._variables.has_integer(number)

    def has_optimizer(self) -> bool:
        return bool(self._groups())

    def has_only_sgd(self) -> bool:
        groups = self._groups()
        return bool(groups) and all(distance_of_sgd(group) is not None for group in groups)

    def schedulers(self) -> list[Any]:
        """Return those that change an optimizer's rates step by step, unlike a diffusion model's or a plateau's."""
        return [*filter(_counts_steps, self._objects().values())]

    def collect(self, ranks: Ranks) -> None:
        """Collect the variables of all processes that train. Each has its own, such as a generator."""
        self._variables_by_rank = [state for (state,) in gather([self._variables.state_dict()], ranks)]

    def state_dict(self) -> dict[str, Any]:
        objects = self._objects()
        numbers = self.numbers
        return {
            "range": (numbers.start, numbers.stop, numbers.step) if isinstance(numbers, range) else None,
            "settings": self._plan.settings,
            "objects": {name: kept.state_dict() for name, kept in objects.items()},
            "layouts": {name: self._layout(kept) for name, kept in objects.items()},
            "variables": self._variables_by_rank,
            "results": self._variables.results(self._model),
            "trained": [parameter.requires_grad for parameter in self._model.parameters()],
        }

    def load_numbers(self, state: Mapping[str, Any]) -> None:
        """Take the earlier start's epochs, unless this one has more."""
        if state["range"] is not None and not self._has_more_epochs(state):
            self.numbers = range(*state["range"])

    def extend(self, length: int) -> bool:
        """Continue the loop's numbers up to this length. Return False if a schedule may be planned for the old one."""
        numbers = self.numbers
        if not isinstance(numbers, range) or self.schedulers() or not self._plan.has_first_rates:
            return False
        self.numbers = range(numbers.start, numbers.start + length * numbers.step, numbers.step)
        return True

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for name, kept in self._objects().items():
            if name in state["objects"]:
                self._adopt_layout(kept, state["layouts"][name])
                kept.load_state_dict(state["objects"][name])
        variables_by_rank = state["variables"]  # the site may have had fewer processes
        own_variables = variables_by_rank[self._rank % len(variables_by_rank)]
        self._variables.load_state_dict(own_variables, has_stopped=state.get("has_ended", False))
        self._variables.load_results(state.get("results", {}), self._model)
        for parameter, is_trained in zip(self._model.parameters(), state["trained"], strict=True):
            parameter.requires_grad_(is_trained)

        earlier_settings = state.get("settings", self._plan.settings)  # release 0.6.0 stored none
        has_other_settings = earlier_settings != self._plan.settings and self._has_same_start(state)
        if (has_other_settings or self._has_more_epochs(state)) and not self._plan.has_resumed:
            self._plan.replace(earlier_settings)

    def _has_same_start(self, state: Mapping[str, Any]) -> bool:
        return state["range"] is None or self._own_numbers[0] == state["range"][0]

    def _has_more_epochs(self, state: Mapping[str, Any]) -> bool:
        if state["range"] is None or not self._has_same_start(state):
            return False
        return len(self._own_numbers) > len(range(*state["range"]))

    def _layout(self, kept: Any) -> dict[str, Any]:
        """Return an object's class, and for an optimizer, the places of each group's parameters in the model."""
        place_of = {parameter: place for place, parameter in enumerate(self._model.parameters())}
        groups = kept.param_groups if isinstance(kept, Optimizer) else []
        places = [[place_of.get(parameter) for parameter in group["params"]] for group in groups]
        return {"class": type(kept).__name__, "places": places}

    def _adopt_layout(self, kept: Any, layout: Mapping[str, Any]) -> None:
        """Give an optimizer the groups that it had, because fine-tuning adds parameters in the loop."""
        if layout == self._layout(kept):
            return
        if layout["class"] != type(kept).__name__ or any(None in places for places in layout["places"]):
            raise OperatorError(
                f"the script has replaced its {type(kept).__name__} in its loop, so it can't continue after a restart: "
                "create all optimizers and schedulers before the loop, each in its own variable"
            ).without_data()
        parameters = [*self._model.parameters()]
        kept.param_groups = [{"params": [parameters[place] for place in places]} for places in layout["places"]]

    def _groups(self) -> list[dict[str, Any]]:
        optimizers = (kept for kept in self._objects().values() if isinstance(kept, Optimizer))
        return [group for optimizer in optimizers for group in optimizer.param_groups]

    def _objects(self) -> dict[str, Any]:
        objects = {str(place): kept for place, kept in enumerate(self._named)}
        named_ids = {*map(id, self._named)}
        in_variables = self._variables.training_objects()
        return objects | {name: kept for name, kept in in_variables.items() if id(kept) not in named_ids}


def _counts_steps(kept: Any) -> bool:
    if not is_scheduler(kept) or not hasattr(type(kept), "step"):
        return False
    inner = getattr(kept, "scheduler", kept)  # Accelerate wraps it
    has_optimizer = any(hasattr(value, "param_groups") for value in vars(inner).values())
    return has_optimizer and not isinstance(inner, ReduceLROnPlateau)

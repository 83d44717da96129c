"""Sets back the counters by which a script trains, when `auto` repeats its data. All other counters count every batch.

step += 1
set_learning_rate(optimizer, step)      # `step` is set back, so that each pass has the schedule of the first
batches += 1
print(loss_sum / batches)               # `batches` counts on
"""

import ast
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from types import FrameType
from typing import Any

from ...task.check_result import Report, yellow
from .batch_loops import index_of, names_that_end
from .own_rates import SCHEDULED
from .progress import Progress
from .syntax import functions_in, key_of, name_of, names_in, statements_at, tree_of, with_called_functions
from .variables import Variables


class Counters:
    """The integers in the frames of a training loop, as they were when it began."""

    def __init__(self, frames: Sequence[FrameType], progress: Progress, findings: Report) -> None:
        self._frames = frames
        self._variables = [Variables(frame) for frame in frames]
        self._progress = progress
        self._findings = findings
        self._first_values = [variables.integers() for variables in self._variables]
        self._last_values: list[dict[str, int]] = [{} for _ in frames]  # which the first pass has given the counters
        self._steps_before = progress.all_steps
        self._batches_before = progress.backward_passes
        loops = (node for frame in frames for node in reversed(statements_at(frame)))
        self._loops = [node for node in loops if isinstance(node, ast.For | ast.While)]  # the innermost first
        self._loop = next(iter(self._loops), None)

    @property
    def batches_per_step(self) -> int:
        steps, batches = self._steps_and_batches()
        return max(1, round(batches / max(1, steps)))

    @cached_property
    def trains_by_index(self) -> bool:
        """Whether the index of an `enumerate` sets a rate, for example. Only its batches can restore that.

        The innermost loop may be that of a logger, which yields the batches.
        """
        return any(index_of(loop) in self._names_that_train_in(loop) for loop in self._loops if index_of(loop))

    def rewind(self, *, in_first_pass: bool) -> None:
        """Give the counters on which the training depends the values with which the loop began."""
        if self._loop is not None:
            loop_variables = names_in(self._loop.target) if isinstance(self._loop, ast.For) else set[str]()
            self._rewind(self._names_that_train - loop_variables, in_first_pass)

    def rewind_limits(self, *, in_first_pass: bool) -> bool:
        """Do that only for those in a line such as `if step >= max_steps: break`. Return whether there are any."""
        return self._loop is not None and self._rewind(self._names_that_end, in_first_pass)

    def finish(self, *, in_first_pass: bool) -> None:
        """Leave the counters as a single pass would."""
        if not any(self._last_values):
            return
        self.rewind(in_first_pass=in_first_pass)
        for variables, last_values in zip(self._variables, self._last_values, strict=True):
            variables.assign(last_values)

    def state_dict(self) -> dict[str, Any]:
        """Return the counters' values, with all other numbers of the loop, such as its sum of losses."""
        return {
            "variables": [variables.state_dict() for variables in self._variables],
            "first": self._first_values,
            "last": self._last_values,
            "steps_and_batches": self._steps_and_batches(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for variables, stored in zip(self._variables, state["variables"], strict=True):
            variables.assign(stored["numbers"])
        self._first_values = state["first"]
        self._last_values = state["last"]
        steps, batches = state["steps_and_batches"]
        self._steps_before = self._progress.all_steps - steps
        self._batches_before = self._progress.backward_passes - batches

    def _steps_and_batches(self) -> tuple[int, int]:
        return self._progress.all_steps - self._steps_before, self._progress.backward_passes - self._batches_before

    def _rewind(self, wanted: Container[str], in_first_pass: bool) -> bool:
        steps, batches = self._steps_and_batches()
        accumulates = 2 * steps <= batches + 1  # then a counter of batches may time the steps
        most_growth = steps if accumulates else batches
        has_rewound = False
        for variables, first_values, last_values in zip(
            self._variables, self._first_values, self._last_values, strict=True
        ):
            for name, value in variables.integers().items():
                growth = value - first_values.get(name, value)
                is_counter = in_first_pass or name in last_values
                if is_counter and 0 < growth <= most_growth and _key_of_variable(name) in wanted:
                    if in_first_pass:
                        last_values[name] = last_values.get(name, first_values[name]) + growth
                    variables.assign({name: first_values[name]})
                    self._warn(name)
                    has_rewound = True
        return has_rewound

    def _warn(self, full_name: str) -> None:
        name = full_name.partition(".")[2]
        problem = f"the training depends on the counter {name}, so auto sets it back before each further pass"
        self._findings.add(yellow("training", problem, "use another counter to compute a mean"))

    @cached_property
    def _names_that_end(self) -> set[str]:
        return names_that_end(self._loop) - {index_of(self._loop)} if self._loop else set()

    @cached_property
    def _names_that_train(self) -> set[str]:
        return self._names_that_train_in(self._loop) if self._loop else set()

    def _names_that_train_in(self, loop: ast.For | ast.While) -> set[str]:
        trees = [tree_of(frame) for frame in self._frames]
        trained = {name for variables in self._variables for name in variables.names_of_training_objects()}
        return names_that_train(loop, trees, trained)


def _key_of_variable(full_name: str) -> str:
    """Turn "local.step" into "step", and "local.self.step" into ".step"."""
    owner, dot, name = full_name.partition(".")[2].rpartition(".")
    return dot + name if owner else name


def names_that_train(loop: ast.For | ast.While, trees: Iterable[ast.Module], trained: set[str]) -> set[str]:
    """Return the names whose values reach the loss, a setting of the optimizer or the loop's end, within that loop.

    Args:
        trees: The files whose functions the loop may call.
        trained: The variables with the model, its optimizers and their schedulers.
    """
    blocks = with_called_functions([loop], functions_in(trees))
    names = set[str]()
    while True:
        found = {name for block in blocks for name in _Reads(trained, names).within(block)}
        if found <= names:
            return names
        names |= found


class _Reads:
    """Finds what the statements read that train, or that compute one of the names which are known to train."""

    def __init__(self, trained: set[str], known: set[str]) -> None:
        self._trained = trained
        self._known = known

    def within(self, block: ast.AST) -> Iterator[str]:
        is_wanted_function = isinstance(block, ast.FunctionDef) and f"{block.name}()" in self._known
        for node in ast.walk(block):
            match node:
                case ast.Call() if self._is_training_call(node):
                    yield from names_in(node)
                case ast.Assign(targets=targets, value=value) if any(map(self._is_training_target, targets)):
                    yield from names_in(value)
                case ast.AugAssign(target=target, value=value) if self._is_training_target(target):
                    yield from names_in(value)
                case ast.If(test=test) | ast.While(test=test) if self._decides_training(node):
                    yield from names_in(test)
                case ast.Return(value=ast.expr() as value) if is_wanted_function:
                    yield from names_in(value)
                case _:
                    pass

    def _is_training_call(self, call: ast.Call) -> bool:
        owner = call.func.value if isinstance(call.func, ast.Attribute) else call.func
        arguments = (*call.args, *(keyword.value for keyword in call.keywords))
        return name_of(call.func) == "backward" or not self._trained.isdisjoint(map(name_of, (owner, *arguments)))

    def _is_training_target(self, target: ast.expr) -> bool:
        match target:
            case ast.Tuple(elts=members):
                return any(map(self._is_training_target, members))
            case ast.Subscript(slice=ast.Constant(value=key)) if key in SCHEDULED:
                return True
            case ast.Attribute(value=owner) if name_of(owner) in self._trained:
                return True
            case _:
                return key_of(target) in self._known

    def _decides_training(self, branch: ast.If | ast.While) -> bool:
        statements = (*branch.body, *branch.orelse)
        nodes = (node for statement in statements for node in ast.walk(statement))
        may_leave = any(isinstance(node, ast.Break | ast.Return) for node in nodes)
        return may_leave or any(set(self.within(statement)) for statement in statements)

"""The kinds of tasks, which differ in how much of a job the engine does for them."""

from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeGuard

from murmur.protocol.partitions import RANDOM, Partitioning
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.model_use import ModelUse
from murmur.protocol.recipes.pace import Pace
from murmur.protocol.recipes.profile import OwnLoop
from murmur.protocol.row_hashes import Rows
from murmur.protocol.task_references import GROUP

from .check_result import CheckResult
from .job import Result
from .task import Task, optional

if TYPE_CHECKING:  # an agent imports neither torch nor numpy
    from torch import nn

    from murmur.protocol.tensors import Layout


class TaskKind(StrEnum):
    PLAIN = "plain"  # it has a model, data and a loss, and the engine trains
    CUSTOM_LOOP = "custom_loop"  # the engine loads the version into its model, and its `train(context)` trains
    WORKER = "worker"  # its `work` does whole jobs, as a Flower app's does
    DATA_ONLY = "data_only"  # it has no model, and an algorithm computes from its data

    @property
    def has_module(self) -> bool:
        """Whether the engine builds the task's model."""
        return self in (TaskKind.PLAIN, TaskKind.CUSTOM_LOOP)


class GpuMemory(NamedTuple):
    """The most that a script's tensors have taken of its GPU, and that GPU's free and total memory, in bytes."""

    peak: int
    free: int
    total: int


class ScriptMemory(NamedTuple):
    """The most main memory that a script's process has had for itself, in bytes, and its GPU's if it has used one."""

    own_peak: int
    gpu: GpuMemory | None


class ScriptTask(Task, Protocol):
    """The custom loop of a training script, which loads its data and builds its model itself. See `murmur.Script`."""

    def describe_use(self) -> tuple[ModelUse | None, str]: ...

    def with_options(self, options: Mapping[str, Any]) -> ScriptTask: ...
    def model_for(self, version: Layout | None, *, with_base: bool = False) -> nn.Module: ...
    def loop(self) -> OwnLoop: ...
    def prepare(self, *, min_people: int, waits_for_count: bool, columns: str = "") -> int: ...
    def use_pace(self, pace: Pace | None) -> None: ...
    def compare_weights(self, compares: bool) -> None: ...
    def length(self) -> tuple[int, str]: ...
    def metric_names(self) -> tuple[str, ...]: ...
    def warnings(self) -> list[CheckResult]: ...
    def is_at_loop(self) -> bool: ...
    def loaded_files(self) -> tuple[Path, ...]: ...
    def with_observations(self, result: Result) -> Result: ...
    def continue_for(self, rounds: int, per_round: int) -> None: ...
    def take_share(self, place: int, sites: int, partitioning: Partitioning = RANDOM) -> None: ...
    def share_of_test(self) -> Any: ...
    def for_baseline(self, *, is_whole: bool = False) -> ScriptTask: ...
    def share_start(self, start: Any) -> None: ...
    def show_output(self) -> None: ...
    def serve_rank(self, *, gpu: int | None, code: str) -> None: ...
    def end_if_idle(self) -> None: ...
    def peak_bytes(self) -> int: ...
    def memory(self) -> ScriptMemory | None: ...
    def watch_memory(self) -> None: ...
    def limit_examples(self, examples: int) -> None: ...
    def rehearse(self, is_rehearsal: bool = True) -> None: ...
    def end(self, context: Any) -> None: ...
    def predict(self, model: Any) -> Any: ...
    def export_onnx(self, model: Any, to: Path, facts: dict[str, str]) -> dict[str, Any]: ...
    def hash_rows(self, split: str, key: str, expected: Rows | None = None) -> Rows: ...
    def held_out_splits(self) -> list[str]: ...
    def leave_out(self, left_out: Mapping[str, tuple[int, ...]]) -> None: ...

    def close(self) -> None: ...


def kind_of(task: Task) -> TaskKind:
    if optional(task, "work") is not None:
        return TaskKind.WORKER
    if optional(task, "model") is None:
        return TaskKind.DATA_ONLY
    if optional(task, "train") is not None and not _is_torch_module(task):
        return TaskKind.CUSTOM_LOOP
    return TaskKind.PLAIN


def input_kind_of(task: Task) -> InputKind:
    """Return the kind under which a task declares what it supports."""
    if is_script(task):
        return InputKind.SCRIPT
    if optional(task, "app_run"):
        return InputKind.FLOWER
    if kind_of(task) is TaskKind.CUSTOM_LOOP:
        return InputKind.CUSTOM_LOOP
    module = getattr(optional(task, "recipe_defaults"), "__module__", "")  # also through a wrapper
    return InputKind.BUILT_IN if module.startswith(f"{GROUP}.") else InputKind.TASK


def is_script(task: object) -> TypeGuard[ScriptTask]:
    return getattr(task, "runs_script", False) is True


def _is_torch_module(task: Task) -> bool:
    """Return whether the task is an nn.Module, whose `train` only sets its mode."""
    from torch import nn

    return isinstance(task, nn.Module)

"""The default metrics of a simulation: those that the task measures."""

import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from pydantic import TypeAdapter, ValidationError

from murmur.protocol.metrics import Totals
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.base import Name
from murmur.protocol.recipes.training import Train

from ..compute.cuda_rules import caller_keeps_rules
from ..compute.devices import CPU, default_device, move
from ..compute.lending import returning_lent_modules
from ..compute.placement import on_device
from ..compute.randomness import seeded
from ..compute.skipping import without_warnings
from ..compute.trees import change_tensors
from ..compute.undo import untraced
from ..data.batches import load
from ..data.collating import collate_for
from ..data.sources import Sets, Stream, example_count
from ..loaded_task import LoadedTask
from ..loss.state import set_evaluation_mode
from ..model.files import build_model
from ..parallel.whole_batch import join_pairs
from ..session import Session
from ..task.check_result import Report
from ..task.job import Job
from ..task.kind import TaskKind, kind_of
from ..task.task import Task, optional, task_imports
from ..training.custom_loop import custom_evaluate_of, run_custom_evaluate
from .extra_calls import StateBeforeReading, TasksState

log = logging.getLogger(__name__)

FALLBACK_BATCH = 8
MAX_TRAINING_EXAMPLES = 10_000  # that `evaluate` gets instead of test data; it can't be given a part of a data set
_NAME: TypeAdapter[str] = TypeAdapter(Name)


def metric_names(task: Task) -> tuple[str, ...]:
    """Return the names that the task's `metrics`, `scores` and `evaluate` return for an untrained model.

    Errors in the task are ignored here, because the first round reports them with the client's name.
    """
    declared_names = optional(task, "metric_names")
    if declared_names is not None:
        return declared_names()

    kind = kind_of(task)
    if not kind.has_module:
        return ()
    if custom_evaluate_of(task) is None:
        return _names_of_engine(task)
    if kind is TaskKind.CUSTOM_LOOP:  # its `evaluate` replaces the engine's
        return _names_of_evaluate(task)

    engine_names = _names_of_engine(task)
    if optional(task, "metrics") and not engine_names:  # as for a stream; a recipe's default then still applies
        engine_names = Recipe.model_fields["metrics"].default
    return tuple(dict.fromkeys((*engine_names, *_names_of_evaluate(task))))


def _names_of_engine(task: Task) -> tuple[str, ...]:
    """Return the names that the task's `metrics` and `scores` return for a few examples."""
    # Scores such as the AUC need several classes.
    score_names = _probe_names(task, optional(task, "scores"), examples=256, measure_on=CPU)
    if optional(task, "scores") and not score_names:
        log.warning("the names of the task's scores are not known in advance: list them in the recipe's metrics")
    return (*_probe_names(task, optional(task, "metrics"), examples=1, measure_on=default_device()), *score_names)


def _names_of_evaluate(task: Task) -> tuple[str, ...]:
    """Call the task's `evaluate(context)` once, undo what it changes, and return the valid names in its result."""
    try:
        with (
            task_imports(task),
            seeded(seed=0, device=default_device()),
            untraced(StateBeforeReading(task)),
            returning_lent_modules(),
            caller_keeps_rules(),
            without_warnings(),
        ):
            totals = _evaluate_untrained(task)
    except Exception as error:
        log.debug("the task's metrics are not known before its first round", extra={"why": str(error)})
        return ()
    return tuple(filter(_is_valid_name, totals))


def _evaluate_untrained(task: Task) -> Totals:
    """Return the result of `evaluate(context)` for an untrained model, on the test data or else the training data."""
    job = Job(
        id="metric names",
        kind="evaluate",
        model=Path(),
        update=Path(),
        train=Train(batch_size=FALLBACK_BATCH),
        mu=0.0,
        metrics=(),
        seed=0,
        round=1,
        rounds=1,
        client="",
    )
    session = Session(findings=Report())
    session.set_task(task)

    split = "train" if session.data("test") is None else "test"
    dataset = session.data(split)
    if dataset is None or (split == "train" and example_count(dataset) > MAX_TRAINING_EXAMPLES):
        return {}

    try:
        session.open(task, job)
        with untraced(TasksState([task])):
            return run_custom_evaluate(session, job, split=split)
    finally:
        session.release_model()


def _probe_names(
    task: Task, measure: Callable[..., Any] | None, examples: int, measure_on: torch.device
) -> tuple[str, ...]:
    """Call `measure(outputs, targets)` for an untrained model, and return the valid names in its result.

    It gets at most `examples` examples, spread evenly over the task's test data, or else over its training data, on
    the device `measure_on`. If anything fails, there are no names.
    """
    if measure is None:
        return ()

    device = default_device()
    # Single examples need little memory and may differ in shape. Some tasks only take batches, or need gradients.
    for batch_size, gradients in ((1, torch.no_grad), (FALLBACK_BATCH, torch.enable_grad)):
        try:
            with gradients(), task_imports(task), seeded(seed=0, device=device), untraced(StateBeforeReading(task)):
                measured = _measure_sample(task, measure, max(examples, batch_size), batch_size, measure_on)
        except Exception as error:
            log.debug("the task's metrics are not known before its first round", extra={"why": str(error)})
        else:
            return tuple(filter(_is_valid_name, measured)) if isinstance(measured, Mapping) else ()
    return ()


def _measure_sample(
    task: Task, measure: Callable[..., Any], examples: int, batch_size: int, measure_on: torch.device
) -> Any:
    """Return the result of `measure` for an untrained model and some examples, or None if they can't be selected."""
    device = default_device()
    loaded = LoadedTask(task, device)
    dataset = loaded.data("test") or loaded.data("train")
    if dataset is None or isinstance(dataset, Stream | Sets):
        return None
    size = example_count(dataset)
    rows = torch.linspace(0, size - 1, min(size, examples)).long()

    model = build_model(task, device)
    with on_device(model, device), untraced(loaded.state(model, evaluation=True)), without_warnings():
        model.eval()
        set_evaluation_mode(loaded.objective.mutable_parts())
        batches = load(dataset, rows.split(batch_size), collate=collate_for(task, "test"))
        pairs = [move((model(move(inputs, device)), target), measure_on) for inputs, target in batches]
        # Scalars get a dimension, along which they can be joined.
        return measure(*join_pairs(change_tensors(pairs, lambda tensor: torch.atleast_1d(tensor.detach()))))


def _is_valid_name(name: object) -> bool:
    """Return whether a recipe accepts this name for a metric, and warn if it does not."""
    try:
        _NAME.validate_python(name)
    except ValidationError:
        log.warning(
            f"the metric {name!r} is not reported: a name has lower-case letters, digits, '.', '-' and '_', and begins "
            "with a letter or a digit"
        )
        return False
    return True

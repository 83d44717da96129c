"""Finds examples that are dicts with several inputs, of which the model takes only one."""

from collections.abc import Mapping

from ..data.examples import TARGETS, dict_collate_to_paste
from ..data.sources import as_tensors, first_rows
from ..model.dict_inputs import accepts
from ..task.kind import TaskKind, kind_of
from ..task.script_members import collate_of
from .task_trial import TaskTrial


def may_have_dict_inputs(trial: TaskTrial) -> bool:
    if kind_of(trial.task) is not TaskKind.PLAIN or collate_of(trial.task) or trial.session.mesh.splits_model:
        return False
    return trial.job.kind == "train" and trial.training_data is not None and as_tensors(trial.dataset) is None


def check_dict_inputs(trial: TaskTrial) -> None:
    """Raise OperatorError, with a `collate`, if the model fails for the dict but not for one of its values."""
    rows = first_rows(trial.examples, 1)[0]
    inputs, _ = next(trial.session.loaded.batches(trial.examples, iter([rows])))
    model = trial.session.module
    if not isinstance(inputs, Mapping) or not inputs.keys() & TARGETS or accepts(model, inputs):
        return

    [target_key] = inputs.keys() & TARGETS
    for key, value in inputs.items():
        if key != target_key and accepts(model, value):
            problem = f"the model can't take the task's dicts with the keys {', '.join(map(str, inputs))}"
            raise dict_collate_to_paste(problem, [key], target_key)

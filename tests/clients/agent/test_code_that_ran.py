"""A site reports the code that its trainer had loaded, which may no longer be that of its files."""

import os
import threading
from pathlib import Path

import pytest
from safetensors.torch import load_file

from murmur.clients.settings import TaskEntry
from murmur.engine.compute.ranks import Ranks
from murmur.engine.processes.task_runner import TaskRunner
from murmur.engine.task.job import Job
from murmur.engine.task.task_code import task_code, unhashed_files
from murmur.protocol.errors import OperatorError
from murmur.protocol.offers import Offer
from murmur.protocol.recipes.training import Train

from ..coordinator_double import CoordinatorDouble

TASK = """
import torch
{imports}
class Task:
    def model(self): return torch.nn.Linear({width}, 2)
    def data(self, split): return None
    def loss(self, model, batch): return None
"""


def create(runner: TaskRunner, folder: Path) -> str:
    job = Job(id="a", kind="create", model=folder / "m", update=folder / "m", train=Train(), mu=0.0, metrics=(), seed=0,
              round=0, client="a", may_compare=True)  # fmt: skip
    return runner.run(job, None, None).code


def test_a_result_names_the_code_that_was_loaded(tmp_path):
    file = tmp_path / "loaded.py"
    reference = f"{file}:Task"
    file.write_text(TASK.format(imports="", width=3))
    loaded_code = task_code(reference)
    runner = TaskRunner(Ranks.alone("cpu"), reference, {}, {})

    file.write_text(TASK.format(imports="", width=30))
    assert create(runner, tmp_path) == loaded_code != task_code(reference)
    assert create(TaskRunner(Ranks.alone("cpu"), reference, {}, {}), tmp_path) == task_code(reference)


def test_a_changed_module_needs_new_processes(tmp_path):
    (tmp_path / "widths_of_task.py").write_text("WIDTH = 3")
    (tmp_path / "two.py").write_text(TASK.format(imports="from widths_of_task import WIDTH", width="WIDTH"))
    TaskRunner(Ranks.alone("cpu"), f"{tmp_path}/two.py:Task", {}, {})

    (tmp_path / "widths_of_task.py").write_text("WIDTH = 30")
    with pytest.raises(OperatorError, match="starts them again"):
        TaskRunner(Ranks.alone("cpu"), f"{tmp_path}/two.py:Task", {}, {})


def test_a_module_that_changes_before_its_first_import_needs_new_processes(tmp_path):
    (tmp_path / "late_widths.py").write_text("WIDTH = 3")
    (tmp_path / "late.py").write_text(TASK.format(imports="", width='__import__("late_widths").WIDTH'))
    runner = TaskRunner(Ranks.alone("cpu"), f"{tmp_path}/late.py:Task", {}, {})

    (tmp_path / "late_widths.py").write_text("WIDTH = 30")
    with pytest.raises(OperatorError, match="starts them again"):
        create(runner, tmp_path)


def test_a_change_of_the_same_size_and_time_runs(tmp_path):
    file = tmp_path / "same_time.py"
    for width in (3, 4):
        file.write_text(TASK.format(imports="", width=width))
        os.utime(file, (0, 0))
        create(TaskRunner(Ranks.alone("cpu"), f"{file}:Task", {}, {}), tmp_path)
        assert load_file(tmp_path / "m")["weight"].shape == (2, width)


@pytest.mark.parametrize(("name", "unhashed"), [('"by_name"', []), ('"by_" + "sum"', ["by_sum.py"])])
def test_a_file_that_a_call_imports_is_hashed_or_named(tmp_path, name, unhashed):
    for module in ("by_name", "by_sum"):
        (tmp_path / f"{module}.py").touch()
    (tmp_path / "call.py").write_text(
        TASK.format(imports=f"import importlib; importlib.import_module({name})", width=3)
    )
    TaskRunner(Ranks.alone("cpu"), f"{tmp_path}/call.py:Task", {}, {})
    assert unhashed_files(f"{tmp_path}/call.py:Task") == unhashed
    assert unhashed_files("installed_package:Task") == []  # these files belong to the other task


def test_a_denial_cancels_the_job_of_offered_code(tmp_path, identities, party):
    offer = Offer(task="digits", reference="task.py:Task", files={"task.py": ""})
    coordinator = CoordinatorDouble(tmp_path / "coordinator", identities, masked=False, task_sha256=offer.sha256)
    assignment = coordinator.assignments["alpha"]
    party.policies["alpha"] = {"require_secure": False}
    site, trainer = party.site("alpha"), party.trainers["alpha"]
    site.settings = site.settings.model_copy(update={"tasks": {assignment.task: TaskEntry(reference="offers:/data")}})
    site.offers.add(offer, "ada", "")
    site.offers.decide(assignment.task_sha256, "accepted")
    trainer.hold.clear()

    conversation = party.conversation(coordinator, "alpha")
    thread = threading.Thread(target=conversation.run)
    thread.start()
    assert trainer.started.wait(30)
    site.offers.decide(assignment.task_sha256, "denied")
    conversation.cancel_if_code_is_denied()
    thread.join(30)
    assert "denied the offered code" in coordinator.parts["alpha"].failure.detail and trainer.cancelled.is_set()


def test_the_coordinator_learns_the_code_before_the_update(tmp_path, identities, party):
    coordinator = CoordinatorDouble(tmp_path / "coordinator", identities, masked=False)
    party.policies["alpha"] = {"require_secure": False}
    party.trainers["alpha"].code = "a" * 64 + ":Task"
    party.talk(coordinator, "alpha")
    assert coordinator.parts["alpha"].complete and coordinator.parts["alpha"].code == ["a" * 64 + ":Task"]

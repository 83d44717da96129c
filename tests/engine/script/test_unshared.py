"""A warning names the line where a script derives a meaning from one site's data."""

import ast
from contextlib import closing
from pathlib import Path

import pytest

from murmur import Script
from murmur.engine.compute.ranks import Ranks
from murmur.engine.processes.task_runner import TaskRunner
from murmur.engine.script.unshared import unshared_values
from murmur.engine.task.job import Job
from murmur.engine.task.task import load_task
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Train
from tests.scripts import WHOLE_JOB, write, write_patients


def test_a_scale_is_named_until_it_is_shared():
    code = "sd = {}\nx = (x - mean) / (sd + 1e-8)"
    (warning,) = unshared_values("train.py", ast.parse(code.format("x.std(0)")))
    assert warning.said.startswith("train.py, line 2: each site scales")
    assert not [*unshared_values("train.py", ast.parse(code.format("murmur.shared(x.std(0))")))]


@pytest.mark.parametrize(
    "code", ["def __getitem__(self, row): return (image - image.mean()) / image.std()", "x = (x - 0.5) / 0.25"]
)
def test_constants_and_single_examples_need_no_sharing(code: str):
    assert not [*unshared_values("train.py", ast.parse(code))]


@pytest.mark.release
def test_an_unshared_estimator_is_named_with_its_line(tmp_path: Path):
    source = WHOLE_JOB.replace("murmur.shared(StandardScaler())", "StandardScaler()")
    with closing(Script(write(tmp_path, source), write_patients(tmp_path)[:1])) as script:
        (warning,) = script.warnings()
    assert warning.said.startswith("train.py, line 15: each site fits its own StandardScaler")
    assert warning.todo == "create it as murmur.shared(StandardScaler(…))"


def test_a_notebook_gets_the_command_that_converts_it():
    with pytest.raises(OperatorError, match=r"jupyter nbconvert --to script 'my heart\.ipynb'"):
        load_task("my heart.ipynb", {})


@pytest.mark.slow
def test_a_site_creates_no_first_model_with_its_own_values(tmp_path: Path):
    runner = TaskRunner(Ranks.alone(), str(write(tmp_path, WHOLE_JOB)), {"args": write_patients(tmp_path)[:1]}, {})
    settings = {"train": Train(), "mu": 0.0, "metrics": (), "seed": 0, "client": "a", "round": 0}
    job = Job(id="", kind="create", model=tmp_path / "m", update=tmp_path / "m", random_only=False, **settings)
    with pytest.raises(OperatorError, match="has no value for murmur"):
        runner.run(job, report=None, stop=None)
    assert not job.update.exists()


SPLIT_FIRST = """
import sys, torch, murmur
torch.manual_seed(7)
rows = torch.utils.data.random_split(torch.ones(int(sys.argv[1]), 2), [0.5, 0.5])[0]
model = torch.nn.Linear(2, 1)
print(torch.rand(1).item(), file=open(__file__ + ".draws", "a"))
for epoch in murmur.epochs(range(1), model, rows):
    pass
"""


@pytest.mark.slow
def test_sites_of_different_sizes_compare_the_same_weights_and_train_with_their_own_draws(tmp_path: Path):
    file = write(tmp_path, SPLIT_FIRST)
    with closing(Script(file, "10")) as small, closing(Script(file, "30")) as large:
        for script in (small, large):
            script.compare_weights(True)
        assert next(small.model().parameters()).equal(next(large.model().parameters()))

        small.compare_weights(False)
        small.model()
    compared, _, trained = Path(f"{file}.draws").read_text().split()
    assert compared != trained

"""Pipeline stages are divided again between rounds, based on measured times."""

from pathlib import Path

import pytest
import torch
from torch import nn

from murmur.clients.trainer.trainer import Trainer
from murmur.engine.model.files import initial_model
from murmur.engine.parallel import rebalancing
from murmur.engine.parallel.rebalancing import Stopwatch, find_better_cuts, layer_costs
from murmur.engine.task.job import Job
from murmur.engine.task.task import load_task
from murmur.engine.training.loop import run_job
from murmur.protocol.recipes.training import Parallel, Train

from ..conftest import tensors

LOPSIDED = f"{(Path(__file__).parents[1] / 'plan_tasks.py')}:Lopsided"


@pytest.mark.parametrize(
    ("costs", "cuts", "found"),
    [
        ([1, 1, 1, 1], [0, 1, 4], [0, 2, 4]),  # the second stage has 3 of 4: 1.5 times the mean, and 2 is better
        ([4, 1, 1, 1], [0, 1, 4], None),  # 4 of 7 is 1.14 times the mean
        ([2, 1], [0, 1, 2], None),  # 1.33 times the mean, but there is no other division
        ([9, 8, 1, 1], [0, 1, 3, 4], None),  # 1.42 times the mean, but 9 remains the longest in any division
        ([1e-4, 1e-4, 1e-4, 1e-4], [0, 1, 4], None),  # like the first one, but the wait is short
    ],
)
def test_layers_move_where_a_stage_is_much_too_long_and_another_cut_is_better(costs, cuts, found):
    assert find_better_cuts(costs, cuts) == found


def test_a_layers_cost_is_its_share_of_the_stages_forward_pass():
    medians = {("layer", 0): 1.0, ("layer", 1): 3.0, ("forward", 0): 4.5, ("backward", 0): 9.0, ("weights", 0): 2.5}
    # 16 s in proportion 1 : 3; the last layer is on another rank
    assert layer_costs(medians, [0, 2, 3]) == [4.0, 12.0, 0.0]


def test_a_stopwatch_gives_the_median_of_passes_that_are_differentiated(monkeypatch):
    slept = []
    monkeypatch.setattr(rebalancing, "perf_counter", lambda: sum(slept))

    class Sleeps(nn.Module):
        def forward(self, seconds):
            slept.append(seconds)
            return seconds

    watch, layer = Stopwatch(torch.device("cpu")), Sleeps()
    watch.watch("layer", layer)
    with torch.no_grad():
        layer(0.0)
    for seconds in (20.0, 1.0, 2.0):
        layer(seconds)
    assert watch.medians() == {"layer": 2.0}
    watch.forget()
    assert watch.medians() == {}


@pytest.mark.release
@pytest.mark.parametrize("schedule", ["1f1b", "gpipe", "zero-bubble", "interleaved"])
def test_an_unbalanced_model_is_divided_again_once_and_trains_as_in_one_process(schedule, tmp_path):
    task = load_task(LOPSIDED, {})
    initial_model(task, 7, tmp_path / "model")
    job = Job(
        id="job", kind="train", model=tmp_path / "model", update=tmp_path / "update", mu=0.5, metrics=("loss",),
        train=Train(batch_size=32, lr=0.1), seed=3, round=1, client="north",
        parallel=Parallel(pipeline=2, schedule=schedule),
    )  # fmt: skip
    run_job(task, job)
    alone, logged = tensors(job.update), tmp_path / "log"
    moved = []
    with Trainer(LOPSIDED, {}, processes=2, workdir=tmp_path, log_file=logged) as trainer:
        for _ in range(3):
            trainer.run(job)
            moved.append(logged.read_text().count("pipeline stages move"))
            ours = tensors(job.update)
            assert max(float((ours[n] - alone[n]).abs().max()) for n in alone) <= 1e-6
    print(logged.read_text())
    if schedule in ("interleaved", "zero-bubble"):  # four stages, two of which are already on the right rank
        assert moved[-1] <= 1
    else:
        assert moved == [1, 1, 1]
        assert "cut_before='[0, 1, 6]' cut_after='[0, 3, 6]'" in logged.read_text()

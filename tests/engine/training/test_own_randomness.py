"""Code that trains by itself gets secret random numbers at a real site, and reproducible ones in a simulation."""

import os
import random
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"

from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod, message_size_mod

from murmur import FlowerTask, simulate
from murmur.aggregation.algorithm.installed import digest
from murmur.clients.trainer.trainer import Trainer
from murmur.engine.compute.randomness import SecureRandom, secretly_seeded
from murmur.engine.model.files import initial_model
from murmur.engine.session import Session
from murmur.engine.task.job import Job
from murmur.engine.training.loop import run_job
from murmur.engine.training.own_randomness import NOISE_IS_SIMULATED
from murmur.protocol.algorithms import CustomAlgorithm
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Train

sys.path.insert(0, str(Path(__file__).parents[1]))
from noisy_tasks import Drawing, KeepsOpacus, Plain, WithOpacus

FILE = Path(__file__).parents[1] / "noisy_tasks.py"
SECRET = "1" * 64
OTHER_SECRET = "2" * 64
CPU = torch.device("cpu")


@pytest.fixture
def job(tmp_path: Path) -> Job:
    initial_model(Drawing(), 0, tmp_path / "model")
    paths = {"model": tmp_path / "model", "update": tmp_path / "update"}
    values = {"mu": 0.0, "metrics": ("loss",), "seed": 0, "round": 1, "client": "north", "secret": SECRET}
    return Job(id="job", kind="train", train=Train(), **paths, **values)


def update_of(job: Job) -> list[float]:
    return load_file(job.update)["weight"].flatten().tolist()


def trained(task, job: Job, **changes) -> list[float]:
    run_job(task, replace(job, **changes))
    return update_of(job)


def flower_task(*mods, own_seed: int | None = None) -> FlowerTask:
    app = ClientApp()

    @app.train(mods=[*mods])
    def train(message, context):
        if own_seed is not None:
            np.random.seed(own_seed)
        arrays = ArrayRecord({"weight": Array(message.content["arrays"]["weight"].numpy() + 0.01)})
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    return FlowerTask(app, initial=f"{FILE}:first_model")


def local_dp_mod() -> LocalDpMod:
    return LocalDpMod(1.0, 1.0, 1.0, 1e-5)


def warnings_of(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if "privacy noise" in record.message]


@pytest.mark.also_on_gpu
@pytest.mark.parametrize("make_task", [Drawing, WithOpacus, lambda: flower_task(local_dp_mod())])
def test_only_the_same_secret_gives_the_same_numbers(job, make_task, caplog):
    numbers = trained(make_task(), job)
    assert trained(make_task(), job) == numbers
    assert not {*numbers} & {*trained(make_task(), job, secret=OTHER_SECRET)}
    assert not warnings_of(caplog)
    assert not {*numbers} & {*trained(make_task(), job, secret="")}


@pytest.mark.parametrize("once", [False, True])
def test_opacus_trains_in_every_round(job, once):
    """Each input is 1, so each weight's gradient is 1. The hooks of two rounds would double it."""
    task = KeepsOpacus(once)
    session = Session()
    for number in (1, 2, 3):
        run_job(task, replace(job, round=number), session=session)
        assert update_of(job) == pytest.approx([-1.0] * 6)


def test_a_users_algorithm_gets_secret_numbers(job):
    custom = CustomAlgorithm(name="noisy", sha256=digest(str(FILE)))
    job = replace(job, custom=custom, code=f"{FILE}:AddsNoise")
    numbers = trained(Plain(), job)
    assert trained(Plain(), job) == numbers
    assert not {*numbers} & {*trained(Plain(), job, secret=OTHER_SECRET)}


def test_the_engines_loop_trains_as_in_a_simulation(job):
    class WithDropout(Plain):
        def model(self):
            model = super().model()
            model.register_forward_pre_hook(lambda module, inputs: torch.dropout(inputs[0], 0.5, module.training))
            return model

    assert trained(WithDropout(), job) == trained(WithDropout(), job, secret="")


def test_evaluation_and_training_share_no_numbers(job):
    metrics = run_job(Drawing(), job).metrics
    assert not {metrics["loss"][0], metrics["of_seed"][0]} & {*update_of(job)}


def test_a_repeated_job_gets_other_numbers_if_the_site_has_more_examples(job):
    assert not {*trained(Drawing(), job)} & {*trained(Drawing(examples=17), job)}


@pytest.mark.slow
def test_each_rank_and_loader_process_has_its_own_secret_numbers(job, tmp_path):
    updates = []
    with Trainer(f"{FILE}:Drawing", {"workers": 1}, processes=2, workdir=tmp_path) as trainer:
        for secret in (SECRET, SECRET, OTHER_SECRET):
            trainer.run(replace(job, secret=secret))
            updates.append(update_of(job))
    assert updates[0] == updates[1]
    assert len({*updates[0], *updates[2]}) == 12


def test_a_loop_that_continues_from_its_checkpoint_gets_new_noise(job, tmp_path):
    job = replace(job, checkpoint=tmp_path / "checkpoint", checkpoint_s=1.0)
    first_noise = trained(Drawing(), job)[0]
    assert trained(Drawing(), job)[0] == first_noise

    (folder,) = job.checkpoint.iterdir()
    (folder / "step-5").touch()
    assert trained(Drawing(), job)[0] != first_noise


def test_the_whole_state_of_torchs_generator_is_secret():
    """Its numbers are those of NumPy's Mersenne Twister with the same 624 words, of which a seed would set only one."""
    key = bytes(32)
    stream = SecureRandom(key)
    stream.words(5)
    twister = np.random.MT19937()
    words = (stream.words(624) >> np.uint64(32)).astype(np.uint32)
    twister.state = {"bit_generator": "MT19937", "state": {"key": words, "pos": 624}}

    with secretly_seeded(key, CPU):
        drawn = torch.rand(1000)
    assert (drawn * 2**24).tolist() == (twister.random_raw(1000) % 2**24).tolist()


def test_secret_numbers_leave_no_trace():
    def states():
        return torch.get_rng_state().tolist(), np.random.get_state()[1].tolist(), random.getstate()

    before = states()
    with secretly_seeded(bytes(32), CPU):
        torch.rand(1), np.random.random(), random.random()
    assert states() == before


@pytest.mark.parametrize(
    ("task", "library"),
    [(WithOpacus(own_seed=42), "torch"), (flower_task(local_dp_mod(), message_size_mod, own_seed=42), "numpy")],
)
def test_a_site_refuses_noise_from_the_tasks_own_seed(job, task, library):
    with pytest.raises(OperatorError, match=f"sets the seed of {library}'s global generator"):
        run_job(task, job)


def test_a_seed_without_noise_gets_no_warning(job, caplog):
    run_job(flower_task(message_size_mod, own_seed=42), job)
    assert not warnings_of(caplog)


@pytest.mark.parametrize(
    ("make_task", "expected"),
    [
        (WithOpacus, [str(NOISE_IS_SIMULATED)]),
        (lambda: flower_task(message_size_mod, local_dp_mod()), [str(NOISE_IS_SIMULATED)]),
        (Drawing, []),
    ],
)
def test_a_simulation_is_reproducible_and_says_once_that_its_noise_is_public(make_task, expected, caplog):
    def simulated() -> list[float]:
        clients = {name: make_task() for name in "abc"}
        return simulate(clients, rounds=2, secure=False).state_dict()["weight"].flatten().tolist()

    weights = simulated()
    assert warnings_of(caplog) == expected
    assert simulated() == weights

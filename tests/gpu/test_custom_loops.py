"""The manual's tasks with custom loops and a Flower app on GPUs, for two rounds with the same model."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from murmur.clients.trainer.trainer import Trainer
from murmur.engine.compute.ranks import Ranks
from murmur.engine.model.files import initial_model
from murmur.engine.session import Session
from murmur.engine.task.job import Job
from murmur.engine.task.task import load_task
from murmur.engine.training.loop import run_job
from murmur.protocol.recipes.training import Train
from tests.docs.custom_loops import source_of
from tests.docs.examples import ROOT
from tests.gpu.training import train
from tests.gpu.usage import using_gpu, without_gpu
from tests.mock_hub import TASKS, mock_hub
from tests.tasks.rounds import Outcome, outcome_of

pytestmark = [pytest.mark.gpu, pytest.mark.filterwarnings("ignore")]  # other libraries' own warnings

FLOWER_APP = f"flower:{ROOT / 'examples' / 'flower'}"
EXAMPLES = {"Classifier": 40, "Blobs": 100, "Linear": 100}  # a batch has all, so that their order doesn't matter
PRECISIONS = [("fp32", 0.01), ("bf16", 0.3), ("fp16", 0.3)]  # with tolerances; Adam magnifies errors of small gradients
CHECKED = '''

class Checked({name}):
    """The task without dropout. It fails on a model that an earlier round has changed, or in another precision."""

    def model(self):
        model = super().model()
        for layer in model.modules():
            if isinstance(layer, torch.nn.Dropout):
                layer.p = 0.0
        return model

    def train(self, context):
        assert {{parameter.device for parameter in context.model.parameters()}} == {{context.device}}
        assert "forward" not in vars(context.model)
        layer = next(layer for layer in context.model.modules() if isinstance(layer, torch.nn.Linear))
        dtypes = set()
        with layer.register_forward_hook(lambda layer, inputs, output: dtypes.add(output.dtype)):
            super().train(context)
        expected = {{"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}}[context.settings.precision]
        assert dtypes <= {{expected}}
'''


def write_task(name: str, folder: Path) -> str:
    """Write a task of the manual to a file, and return its reference."""
    file = folder / f"{name}.py"
    file.write_text(source_of(name) + CHECKED.format(name=name))
    return f"{file}:Checked"


def make_job(reference: str, folder: Path, **train: object) -> Job:
    initial_model(load_task(reference, {}), 0, folder / "first")
    return Job(
        id="job",
        kind="train",
        model=folder / "first",
        update=folder / "update",
        train=Train.model_validate({"lr": 0.01, "epochs": 3} | train),
        mu=0.0,
        metrics=("accuracy",),
        seed=0,
        round=1,
        client="a",
    )


def on_cpu(reference: str, job: Job, **options: object) -> Outcome:
    with without_gpu():
        result = run_job(load_task(reference, options), job, session=Session(Ranks.alone("cpu")))
    return outcome_of(result, "train_loss")


def with_precision(job: Job, precision: str) -> Job:
    return replace(job, train=job.train.model_copy(update={"precision": precision}))


@pytest.mark.release
@pytest.mark.parametrize("name", EXAMPLES)
def test_a_loop_in_this_process_gives_the_update_of_the_cpu(name: str, tmp_path: Path):
    reference = write_task(name, tmp_path)
    job = make_job(reference, tmp_path, batch_size=EXAMPLES[name])
    expected = on_cpu(reference, job)
    task, session = load_task(reference, {}), Session()
    for precision, tolerance in PRECISIONS:
        with using_gpu():
            result = run_job(task, with_precision(job, precision), session=session)
        assert outcome_of(result, "train_loss").error(expected) < tolerance, precision


def test_a_plain_loop_trains(tmp_path: Path):
    """The GAN draws its noise on the device, so its update is not the CPU's."""
    reference = write_task("Gan", tmp_path)
    job = make_job(reference, tmp_path, batch_size=100, epochs=1)
    expected = on_cpu(reference, job)
    with using_gpu():
        outcome = outcome_of(run_job(load_task(reference, {}), job), "train_loss")
    assert float(outcome.update.norm()) == pytest.approx(float(expected.update.norm()), rel=0.1)
    assert outcome.loss == pytest.approx(expected.loss, rel=0.1)


@pytest.mark.release
def test_ranks_of_lightning_and_the_hugging_face_trainer_give_the_update_of_the_cpu(tmp_path: Path):
    processes = min(2, torch.cuda.device_count())
    with mock_hub(tmp_path) as hub, Trainer(f"{TASKS}:any_task", {}, processes=processes, workdir=tmp_path) as trainer:
        for name in ("Classifier", "Blobs"):
            reference = write_task(name, tmp_path)
            job = make_job(reference, tmp_path, batch_size=EXAMPLES[name])
            expected = on_cpu(reference, job)
            for precision, tolerance in PRECISIONS:
                result = trainer.run(replace(with_precision(job, precision), task_options={"reference": reference}))
                assert outcome_of(result, "train_loss").error(expected) < tolerance, (name, precision)
                assert result.metrics["train_loss"][1] == 3 * EXAMPLES[name]  # the ranks have shared the examples
    assert not hub.requests


@pytest.mark.release
def test_a_flower_app_gives_the_update_of_the_cpu(tmp_path: Path):
    job = make_job(FLOWER_APP, tmp_path, batch_size=8)
    options = {"node_config": {"partition-id": 0, "num-partitions": 2}}
    expected = on_cpu(FLOWER_APP, job, **options)
    with using_gpu():
        result = run_job(load_task(FLOWER_APP, options), job)
    assert outcome_of(result, "train_loss").error(expected) < 1e-3

    with Trainer(FLOWER_APP, options, processes="auto", workdir=tmp_path) as trainer:
        assert outcome_of(trainer.run(job), "train_loss").error(expected) < 1e-3


def test_a_loop_that_converts_the_model_gets_it_back_in_its_own_dtype():
    """Lightning does that for precision="64-true"."""

    def train_in_float64(context):
        assert context.model.weight.dtype == torch.float32
        context.model.double().weight.data += 1

    data = [(torch.ones(1), torch.ones(1))]
    task = SimpleNamespace(model=lambda: torch.nn.Linear(1, 1), data=lambda split: data, train=train_in_float64)
    session = Session()
    for _ in range(2):
        assert train(task, session).update.sum() == pytest.approx(1)

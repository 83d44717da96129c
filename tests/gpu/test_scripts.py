"""Scripts train on a site's own GPUs, with DDP and mixed precision, as they do in one process on the CPU."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from murmur import Script, simulate
from murmur.clients.trainer.trainer import Trainer
from murmur.engine.model.files import write_tensors
from murmur.engine.task.job import Job
from murmur.protocol.recipes.timetable import Timetable
from murmur.protocol.recipes.training import Train
from murmur.protocol.tensors import read_layout
from tests.gpu.usage import without_gpu
from tests.scripts import TRAIN, largest_difference, plain_fedavg, without_shuffling, write

pytestmark = [pytest.mark.gpu, pytest.mark.filterwarnings("ignore")]  # other libraries' own warnings

POOLED_EXAMPLES = 512
ARGUMENTS = ["--epochs", "2", "--batch-size"]


def two_rounds(
    file: Path, arguments: list[str], processes: int, folder: Path, algorithm: str = "plain", parts: int = 1
) -> dict[str, torch.Tensor]:
    """Create the first model at the site, train it twice, and return it. With auto, an epoch has `parts` rounds."""
    version = folder / "version"
    settings = {"train": Train(), "mu": 0.0, "metrics": ("accuracy",), "seed": 0, "client": "a", "rounds": 2}
    job = Job(id="first", kind="create", model=version, update=version, round=0, random_only=False, **settings)
    paced = {"timetable": Timetable(rounds_per_epoch=parts), "pooled_examples": POOLED_EXAMPLES}
    with Trainer(str(file), {"args": arguments}, processes=processes, workdir=folder) as trainer:
        trainer.run(job)
        for round in (1, 2):
            own = job.own_after.replace(folder / "state") if round > 1 else None
            job = replace(job, id=str(round), kind="train", update=folder / "update", round=round, own=own)
            result = trainer.run(replace(job, algorithm=algorithm, **paced))
            assert "accuracy" in result.metrics
            update = load_file(job.update)
            if algorithm == "auto":
                assert result.steps * parts == POOLED_EXAMPLES // 128
                controls = {name: mean / 2 for name, mean in update.items() if name.startswith("control/")}
                write_tensors(controls | {"pooled_examples": torch.tensor(2 * result.examples)}, folder / "controls")
                job = replace(job, controls=folder / "controls")
            model = {name: tensor + update.get(name, 0) for name, tensor in load_file(version).items()}
            write_tensors(model, version, read_layout(version).buffers)
    return model


def with_long_loader(folder: Path) -> Path:
    source = without_shuffling("with_torchrun.py", folder).read_text()
    return write(folder, source.replace("network = ", "loader = murmur.loader(loader)\nnetwork = "))


def test_a_script_for_torchrun_equals_its_plain_loop(tmp_path: Path):
    file = without_shuffling("with_torchrun.py", tmp_path)
    lines = [line for line in file.read_text().splitlines() if "_process_group" not in line]
    plain = "\n".join(lines).replace("DistributedDataParallel(network)", "network")
    plain = plain.replace("set, shuffle", "set, 1, 0, shuffle")
    with without_gpu():
        expected = plain_fedavg(write(tmp_path, plain, "plain.py"), [[*ARGUMENTS, "32"]])

    processes = min(2, torch.cuda.device_count())
    file.write_text(file.read_text().replace("scheduler.step()", "scheduler.step(); assert scaler.is_enabled()"))
    model = two_rounds(file, [*ARGUMENTS, str(32 // processes)], processes, tmp_path)
    assert largest_difference(model, expected) < 2e-3


@pytest.mark.release
@pytest.mark.parametrize("name", ["with_lightning.py", "with_hugging_face.py", "with_torchrun.py", "murmur.loader"])
@pytest.mark.parametrize("parts", [1, 2], ids=["two epochs", "half epochs"])
def test_auto_gives_the_same_model_on_two_gpus_as_on_one(name: str, parts: int, tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    file = with_long_loader(tmp_path) if name == "murmur.loader" else without_shuffling(name, tmp_path)
    processes = min(2, torch.cuda.device_count())
    on_one = two_rounds(file, [*ARGUMENTS, "128"], 1, tmp_path, "auto", parts)
    on_two = two_rounds(file, [*ARGUMENTS, str(128 // processes)], processes, tmp_path, "auto", parts)
    assert largest_difference(on_two, on_one) < 1e-4


@pytest.mark.release
def test_a_script_for_the_cpu_stays_there_and_only_its_first_process_trains(tmp_path: Path):
    source = TRAIN.replace("range(1, 5)", "range(1, 3)")
    expected = plain_fedavg(write(tmp_path, source), [[]])
    only_first = source.replace("steps += 1", "steps += 1; assert os.getenv('RANK', '0') == '0'")
    model = two_rounds(write(tmp_path, "import os\n" + only_first), [], torch.cuda.device_count(), tmp_path)
    assert largest_difference(model, expected) < 1e-5


STEPS_WITHOUT_WAITS = """
import torch, murmur

model = torch.nn.Linear(1, 1, bias=False).cuda()
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
for epoch in murmur.epochs(range(1), model, 10):
    assert torch.backends.cudnn.allow_tf32
    torch.cuda.set_sync_debug_mode(2)  # a wait is an error
    for _ in range(301):
        optimizer.zero_grad()
        (-model.weight.sum()).backward()
        optimizer.step()
    torch.cuda.set_sync_debug_mode(0)
"""


@pytest.mark.release
def test_a_script_keeps_tf32_and_its_steps_do_not_wait_for_the_gpu(tmp_path: Path):
    file = write(tmp_path, STEPS_WITHOUT_WAITS)
    assert simulate([Script(file)]).rounds[0].train_loss == -150

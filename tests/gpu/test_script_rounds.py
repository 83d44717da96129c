"""On two GPUs, a script's round ends in the right place, whatever its library and its loop."""

import os
from collections import Counter
from pathlib import Path

import psutil
import pytest
import torch

from murmur.protocol.errors import OperatorError
from tests.gpu.usage import skip_on_one_gpu
from tests.script_sites import SMALL_LOOP, ScriptSite

pytestmark = [pytest.mark.gpu, pytest.mark.filterwarnings("ignore")]  # other libraries' own warnings

# Each process has five batches. With UNEVEN, the second has fewer, or in a trainer a smaller last one.
SET_UP = """
ROWS = {"ddp": 32, "accelerate": 36}.get(LIBRARY, 38) if UNEVEN else 40
ACCUMULATED = 2 if ACCUMULATION else 1
torch.manual_seed(0)
dataset = TensorDataset(torch.randn(ROWS, 2), torch.arange(ROWS))

class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(2, 1)
        self.batches = 0

    def forward(self, x, labels):
        if not torch.is_grad_enabled():
            note(validated=fingerprint(self))
            return {"loss": self.layer(x).float().square().mean()}
        note(rows=labels.tolist())
        self.batches += 1
        overflows = OVERFLOW and self.batches % 5 == 0  # in an epoch's last step
        return {"loss": self.layer(x).float().square().mean() * (float("inf") if overflows else 1)}

network = Network()

def validate(device):
    if not FIRST_VALIDATES or dist.get_rank() == 0:
        with torch.no_grad():
            for x, rows in DataLoader(dataset, 20):
                network(x.to(device), rows)
    dist.barrier()
"""
LOOPS = {
    "ddp": """
dist.init_process_group("nccl")
rank = dist.get_rank()
model = nn.parallel.DistributedDataParallel(network.cuda())
optimizer = torch.optim.SGD(model.parameters(), 0.1)
scaler = torch.amp.GradScaler(init_scale=4.0, enabled=OVERFLOW)
loader = DataLoader(dataset, 4, sampler=[*range(ROWS)][20 * rank : 20 * rank + 20])
for epoch in murmur.epochs(range(2), model, loader):
    with model.join(enable=UNEVEN):
        for i, (x, rows) in enumerate(loader):
            with torch.autocast("cuda", torch.float16, enabled=OVERFLOW):
                scaler.scale(model(x.cuda(), rows)["loss"]).backward()
            if (i + 1) % ACCUMULATED == 0:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
    validate("cuda")
""",
    "accelerate": """
from accelerate import Accelerator
from accelerate.utils import GradScalerKwargs

accelerator = Accelerator(
    mixed_precision="fp16" if OVERFLOW else "no",
    gradient_accumulation_steps=ACCUMULATED,
    kwargs_handlers=[GradScalerKwargs(init_scale=4.0)],
)
accelerator.even_batches = not UNEVEN
optimizer = torch.optim.SGD(network.parameters(), 0.1)
model, optimizer, loader = accelerator.prepare(network, optimizer, DataLoader(dataset, 4))
for epoch in murmur.epochs(range(2), model, loader):
    with accelerator.join_uneven_inputs([model]) if UNEVEN else torch.enable_grad():
        for x, rows in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(x, rows)["loss"])
                optimizer.step()
                optimizer.zero_grad()
    validate(accelerator.device)
""",
    "lightning": """
import lightning
from lightning.pytorch.plugins import MixedPrecision

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = network

    def training_step(self, batch, index):
        return self.network(*batch)["loss"]

    def on_train_epoch_end(self):
        validate(self.device)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

quiet = dict(logger=False, enable_progress_bar=False, enable_checkpointing=False, enable_model_summary=False)
plugins = [MixedPrecision("16-mixed", "cuda", torch.amp.GradScaler(init_scale=4.0))] if OVERFLOW else []
trainer = lightning.Trainer(max_epochs=2, accumulate_grad_batches=ACCUMULATED, plugins=plugins, **quiet)
murmur.join(trainer).fit(Module(), DataLoader(dataset, 4))
""",
    "trainer": """
import transformers

class Validation(transformers.TrainerCallback):
    def on_epoch_end(self, arguments, *_, **__):
        validate(arguments.device)

arguments = transformers.TrainingArguments(
    os.path.dirname(__file__), num_train_epochs=2, per_device_train_batch_size=4, fp16=OVERFLOW, optim="sgd",
    learning_rate=0.1, gradient_accumulation_steps=ACCUMULATED, save_strategy="no", report_to=[], disable_tqdm=True,
    accelerator_config={"even_batches": not UNEVEN},
)
rows = [{"x": x, "labels": row} for x, row in dataset]
trainer = transformers.Trainer(network, arguments, train_dataset=rows, callbacks=[Validation()])
if scaler := trainer.accelerator.scaler:
    scaler.load_state_dict(torch.amp.GradScaler(init_scale=4.0).state_dict())
murmur.join(trainer).train()
""",
}
HABITS = ("OVERFLOW", "ACCUMULATION", "UNEVEN", "FIRST_VALIDATES")


@pytest.fixture(autouse=True)
def two_gpus() -> None:
    skip_on_one_gpu()


@pytest.mark.slow
@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.parametrize("library", LOOPS)
def test_every_row_is_trained_once_and_validation_sees_the_shared_model(library: str, habit: str, tmp_path: Path):
    switches = f"LIBRARY = {library!r}\n" + "".join(f"{name} = {name == habit}\n" for name in HABITS)
    with ScriptSite(tmp_path, switches + SET_UP + LOOPS[library], processes=2, rounds=2) as site:
        site.train()
        first_pass = Counter(row for note in site.notes("rows") for row in note["rows"])
        site.train()
        result = site.finish()

    both_passes = Counter(row for note in site.notes("rows") for row in note["rows"])
    assert len(first_pass) >= 32
    assert first_pass == Counter(range(len(first_pass)))
    assert both_passes == first_pass + first_pass

    assert site.shared[0] != site.shared[1]
    for rank in (0,) if habit == "FIRST_VALIDATES" else (0, 1):
        seen = [note["validated"] for note in site.notes("validated") if note["rank"] == rank]
        assert seen == pytest.approx([site.shared[0]] * 2 + [site.shared[1]] * 2, abs=1e-6)
    assert not result.findings


@pytest.fixture
def contexts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Returns how many living processes have a context on each GPU."""
    if not hasattr(torch, "stand_in"):
        pytest.skip("only the stand-in records contexts")
    folder = tmp_path / "contexts"
    folder.mkdir()
    monkeypatch.setenv("STAND_IN_CONTEXTS", str(folder))
    monkeypatch.setattr("murmur.engine.machine.fork_server._fork_server", None)  # a new one, which records them

    def count() -> Counter[str]:
        entries = (name.split(".") for name in os.listdir(folder))
        return Counter(gpu for gpu, pid in entries if psutil.pid_exists(int(pid)))

    return count


ON_GPU = SMALL_LOOP.replace("nn.Linear(1, 1)", "nn.Linear(1, 1).to(DEVICE)").replace("model(x)", "model(x.to(DEVICE))")


@pytest.mark.release
def test_each_gpu_has_only_the_context_of_its_script(contexts, tmp_path: Path):
    source = "dist.init_process_group()\nDEVICE = 'cuda'" + ON_GPU
    with ScriptSite(tmp_path, source, processes=2) as site:
        site.train(rounds=2)
        assert contexts() == {"0": 1, "1": 1}


@pytest.mark.release
def test_a_script_without_ddp_has_one_model_on_the_first_gpu(contexts, tmp_path: Path):
    with ScriptSite(tmp_path, "note(started=1)\nDEVICE = 'cuda:0'" + ON_GPU, processes=2) as site:
        site.train(rounds=3)
        assert contexts() == {"0": 1}
    assert sum(note["rank"] == 1 for note in site.notes("started")) <= 2  # not in every round


@pytest.mark.release
def test_a_script_that_chooses_its_gpu_is_told_that_the_site_does(contexts, tmp_path: Path):
    with ScriptSite(tmp_path, "os.environ['CUDA_VISIBLE_DEVICES'] = '1'\nDEVICE = 'cuda'" + ON_GPU) as site:
        (finding,) = site.train().findings
        assert contexts() == {"0": 1}
    assert "set that variable for the site's agent" in str(finding)


@pytest.mark.release
def test_a_waiting_script_keeps_its_gpu_until_the_site_needs_it(tmp_path: Path):
    with ScriptSite(tmp_path, "DEVICE = 'cuda'" + ON_GPU) as site:
        for _ in range(3):
            site.train()
            site.trainer.free_memory()
        assert site.trainer.waiting_script.run == "run"
        site.finish()
        site.trainer.free_memory()
        assert not site.trainer.pids
    assert [note["epoch"] for note in site.notes("epoch")] == [0, 1, 2]

    with ScriptSite(tmp_path, "DEVICE = 'cuda'" + ON_GPU) as site:
        site.train()
        site.trainer.end_script()
        assert not site.trainer.pids


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("fully_shard", "from torch.distributed.fsdp import fully_shard; fully_shard(model)"),
        (
            "ZeroRedundancyOptimizer",
            "from torch.distributed.optim import ZeroRedundancyOptimizer as Zero\n"
            "optimizer = Zero(model.parameters(), torch.optim.SGD, lr=0.1)",
        ),
    ],
)
def test_sharding_is_refused_by_name(name: str, line: str, tmp_path: Path):
    source = "dist.init_process_group()\nDEVICE = 'cuda'" + ON_GPU.replace("loader = ", f"{line}\nloader = ")
    with ScriptSite(tmp_path, source, processes=2) as site, pytest.raises(OperatorError, match=name):
        site.create()

"""The engine on a GPU: effect of half precision and a static graph, utilization of the card, and a bare loop.

The time of a step is computed from the difference between a long and a short job, so that it does not include reading
the model and writing the update.
"""

import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from murmur.engine.compute.ranks import Ranks
from murmur.engine.data.sampling import epoch_order
from murmur.engine.session import Session
from murmur.engine.task.job import Job
from murmur.engine.training.loop import run_job

from .engine_tasks import Gpt2Small, ResNet50
from .report import Figure, note

FEW = 5  # steps of the short job
MANY = 45  # steps of the long job
# Dense bf16 with fp32 accumulation, FLOP/s, from the manufacturers' data sheets.
PEAK = {"H200": 989e12, "H100 PCIe": 756e12, "H100": 989e12, "A100": 312e12, "L40S": 362e12, "L4": 121e12}


def measure(folder: Path, *, quick: bool, make_job: Callable[..., Job]) -> list[Figure]:
    """Measures GPT-2-small and ResNet-50 on this machine's GPU; without one, a single figure says so."""
    if not torch.cuda.is_available():
        note("gpu: left out, torch finds no CUDA device here")
        return [Figure(name="gpu", value=None, unit="", note="torch finds no CUDA device here: not measured")]
    card = torch.cuda.get_device_name()
    figures: list[Figure] = []
    for name, task, batch in (("gpt2", Gpt2Small(256), 32), ("resnet50", ResNet50(512), 128)):
        note(f"{name} on {card} …")
        with tempfile.TemporaryDirectory(dir=folder) as place:
            figures += _model(name, task, card, batch, Path(place), quick=quick, make_job=make_job)
    return figures


def _model(
    name: str, task: Any, card: str, batch: int, folder: Path, *, quick: bool, make_job: Callable[..., Job]
) -> list[Figure]:
    few, many = (1, 3) if quick else (FEW, MANY)
    job = make_job(task, folder, batch_size=batch, steps=few, precision="bf16")
    seconds: dict[str, float] = {}
    torch.backends.cuda.matmul.allow_tf32 = torch.backends.cudnn.allow_tf32 = False
    first_s = 0.0
    for label, settings in (("fp32", {"precision": "fp32"}), ("bf16", {}), ("compiled", {"compile": True})):
        session = Session(Ranks.alone("cuda:0"))

        def took_s(steps: int, settings: dict[str, Any] = settings, session: Session = session) -> float:
            train = job.train.model_copy(update={"steps": steps, **settings})
            start_s = time.perf_counter()
            run_job(task, replace(job, train=train), session=session)
            torch.cuda.synchronize()
            return time.perf_counter() - start_s

        first_s = took_s(few)  # the last one also includes compilation
        torch.cuda.reset_peak_memory_stats()
        seconds[label] = (took_s(many) - took_s(few)) / (many - few)
        seconds[f"{label} memory"] = torch.cuda.max_memory_allocated() / 1e9
        del session
        torch.cuda.empty_cache()
    bare_s = _bare(task, job, few, many)
    flops = _flops(task, batch)
    flops_per_s = flops / seconds["bf16"]
    note = f"{card}, batches of {batch}, bf16 autocast; (a job of {many} steps less one of {few}) / {many - few}"
    peak = next((value for part, value in PEAK.items() if part in card), None)
    return [
        Figure(name=f"{name}_vs_bare", value=bare_s / seconds["bf16"], unit="x bare", at_least=0.95, note=note),
        Figure(name=f"{name}_amp", value=seconds["fp32"] / seconds["bf16"], unit="x fp32", at_least=2, note="tf32 off"),
        Figure(name=f"{name}_compile", value=seconds["bf16"] / seconds["compiled"], unit="x eager"),
        Figure(
            name=f"{name}_first_compiled", value=first_s, unit="s", note=f"{few} steps, the compiler's time in them"
        ),
        Figure(name=f"{name}_step", value=1e3 * seconds["bf16"], unit="ms"),
        Figure(name=f"{name}_examples", value=batch / seconds["bf16"], unit="/s"),
        Figure(name=f"{name}_tflops", value=flops_per_s / 1e12, unit="TFLOP/s", note="forward and backward, by torch"),
        Figure(name=f"{name}_mfu", value=100 * flops_per_s / peak if peak else None, unit="% of peak", note=card),
        Figure(name=f"{name}_memory", value=seconds["bf16 memory"], unit="GB", note="at most, of torch's allocator"),
        Figure(name=f"{name}_memory_fp32", value=seconds["fp32 memory"], unit="GB"),
    ]


def _bare(task: Any, job: Job, few: int, many: int) -> float:
    """Seconds per step of a handwritten loop, with the same precision and the same tensors on the host."""
    device = torch.device("cuda:0")
    model: nn.Module = task.model().to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=job.train.lr)
    inputs, target = task.data("train").tensors

    def took_s(steps: int) -> float:
        start_s = time.perf_counter()
        steps_done = 0
        epoch = 0
        while steps_done < steps:
            for batch in epoch_order(job, epoch, len(inputs)).split(job.train.batch_size):
                x = inputs[batch].to(device)
                y = target[batch].to(device)
                with torch.autocast("cuda", dtype=torch.bfloat16):
                    loss = task.loss(model(x), y) / y.numel()
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                steps_done += 1
                if steps_done == steps:
                    break
            epoch += 1
        torch.cuda.synchronize()
        return time.perf_counter() - start_s

    took_s(few)
    return (took_s(many) - took_s(few)) / (many - few)


def _flops(task: Any, batch: int) -> int:
    """FLOPs of a step, forward and backward, counted by torch for one example."""
    model = task.model().to("cuda:0")
    inputs, target = (t[:1].to("cuda:0") for t in task.data("train").tensors)
    model.eval()  # BatchNorm can't train on a single image; the count is the same
    with FlopCounterMode(display=False) as counter:
        task.loss(model(inputs), target).backward()
    return batch * counter.get_total_flops()

"""What papers usually run, beside a plain FedAvg loop: the part `ordinary` of `benchmarks.simulation`.

20,000 images are divided among 100 clients by Dirichlet(0.3). Ten train in each round, in batches of 10. After each of
Murmur's rounds, the plain loop trains the same clients, so both meet the same load. Times are CPU seconds of one
thread.
"""

import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count, islice
from typing import Any

import torch
from torch import Tensor, nn

from murmur.protocol.recipes.privacy import Dp
from murmur.simulation import Round, from_arrays, simulate
from murmur.simulation.federation import numbered_client_names
from murmur.simulation.partitioning import dirichlet

from .report import Figure, median, note
from .simulated_models import MODELS
from .simulated_work import BATCH, Data, Work
from .simulation_peers import peers

EXAMPLES = 20_000
CLIENTS = 100
COHORT = 10
RATE = 0.05
STEPS = {"steps": 20}
CLIENT_DP = Dp(mode="central", clip_norm=1.0, noise_multiplier=0.01)


@dataclass(frozen=True, slots=True)
class Workload:
    """A model's name in `MODELS`, arguments of `simulate`, and any aim as a multiple of the plain loop."""

    model: str
    train: Mapping[str, Any] = field(default_factory=dict[str, Any])
    arguments: Mapping[str, Any] = field(default_factory=dict[str, Any])
    at_least: float | None = None


WORKLOADS = {
    "dense": Workload("dense"),
    "dense_steps": Workload("dense", STEPS),
    "dense_batch_norm": Workload("dense_batch_norm", STEPS, at_least=3),
    "fednova": Workload("dense", STEPS, {"strategy": {"name": "fednova"}}, at_least=3),
    "scaffold": Workload("dense", STEPS, {"strategy": {"name": "scaffold"}}),
    "ideal_masks": Workload("dense", STEPS, {"secure": "ideal"}, at_least=3),
    "real_masks": Workload("dense", STEPS, {"secure": "real"}),
    "client_dp": Workload("dense", STEPS, {"dp": CLIENT_DP, "strategy": {"weighting": "uniform"}}, at_least=3),
    "lenet": Workload("lenet", at_least=2),
    "lenet_batch_norm": Workload("lenet_batch_norm", at_least=2),
    "sequential": Workload("dense", STEPS, {"backend": "sequential"}, at_least=0.95),
}

_STARTUP = """
import time, torch
started = time.process_time()
from murmur.simulation import from_arrays, simulate
from murmur.simulation.partitioning import iid
from benchmarks.simulated_models import dense
images, classes = torch.rand(2000, 28, 28), torch.arange(2000) % 10
report = lambda _: print(time.process_time() - started)
simulate(from_arrays(images, classes, dense, by=iid(2000, 10)), rounds=1, train={"batch_size": 10}, on_round=report)
"""
_FIRST_OPTIMIZER = """
import time, torch
started = time.process_time()
torch.optim.SGD([torch.zeros(1, requires_grad=True)])
print(time.process_time() - started)
"""


def ordinary(data: Data, names: Sequence[str], *, rounds: int, data_file: str, with_peers: bool) -> list[Figure]:
    """Return the figures of these workloads, each from this many rounds after the first, and the time to start."""
    torch.set_num_threads(1)
    images, classes = (tensor[:EXAMPLES] for tensor in data.train)
    multiplications_per_s = _matrix_product_speed()

    figures: list[Figure] = []
    for name in names:
        workload = WORKLOADS[name]
        model = MODELS[workload.model]
        murmur_s, plain_s, examples = _measure(workload, images, classes, rounds)
        limit_s = examples * _multiplications(model(), images[:2]) / multiplications_per_s
        note(f"{name}: {murmur_s:.4f} s, plain {plain_s:.4f} s, arithmetic {limit_s:.4f} s")
        figures += [
            Figure(name=name, value=plain_s / murmur_s, unit="x the plain loop", at_least=workload.at_least),
            Figure(name=f"{name}_limit", value=plain_s / limit_s, unit="x the plain loop", note="arithmetic alone"),
            Figure(name=f"{name}_s", value=murmur_s, unit="CPU s"),
            Figure(name=f"{name}_plain_s", value=plain_s, unit="CPU s"),
        ]

        if with_peers and not workload.arguments and name != "dense_steps":  # their 200 images take 20 steps
            work = Work(name=workload.model, model=model, cohort=COHORT, at_least=0, on_a_gpu=0)
            sizes = {"clients": CLIENTS, "images": EXAMPLES // CLIENTS}
            figures += peers(work, murmur_s, data=data_file, cohort=COHORT, rounds=1 + rounds // 2, **sizes)
    return [*figures, *_startup()]


def _measure(workload: Workload, images: Tensor, classes: Tensor, rounds: int) -> tuple[float, float, float]:
    """Return the mean seconds of a round in Murmur and in the plain loop, and its mean number of examples."""
    model = MODELS[workload.model]
    partition = dirichlet(classes, CLIENTS, alpha=0.3, smallest=2)
    rows_by_client = dict(zip(numbered_client_names(CLIENTS), map(torch.as_tensor, partition.parts), strict=True))
    plain_round = _plain_loop(model, images, classes, workload.train.get("steps", 0))
    murmur_s: list[float] = []
    plain_s: list[float] = []
    last = time.process_time()

    def compare(round: Round) -> None:
        nonlocal last
        between = time.process_time()
        murmur_s.append(between - last)
        plain_round([rows_by_client[client] for client in round.cohort])
        last = time.process_time()
        plain_s.append(last - between)

    arguments: dict[str, Any] = {"backend": "vectorized", **workload.arguments}  # with the kernels of a long run
    history = simulate(
        from_arrays(images, classes, model, by=partition),
        rounds=1 + rounds,
        cohort=COHORT,
        train={"lr": RATE, "batch_size": BATCH, **workload.train},
        on_round=compare,
        progress=False,
        **arguments,
    )
    if history.unsuited:
        note(f"{workload.model} was trained sequentially: {history.unsuited}")
    examples = sum(round.trained for round in history.rounds[1:])
    return sum(murmur_s[1:]) / rounds, sum(plain_s[1:]) / rounds, examples / rounds


def _plain_loop(
    make_model: Callable[[], nn.Module], images: Tensor, classes: Tensor, steps: int
) -> Callable[[Sequence[Tensor]], None]:
    """Return a function that runs a round of FedAvg, given each client's rows. Without `steps`, they take an epoch."""
    model = make_model()
    local = make_model()

    def run_round(cohort: Sequence[Tensor]) -> None:
        total = {name: torch.zeros_like(tensor) for name, tensor in model.state_dict().items()}
        for rows in cohort:
            local.load_state_dict(model.state_dict())
            optimizer = torch.optim.SGD(local.parameters(), lr=RATE)
            epochs = count() if steps else range(1)
            batches = (batch for _ in epochs for batch in rows[torch.randperm(len(rows))].split(BATCH))
            for batch in islice((batch for batch in batches if len(batch) > 1), steps or None):
                optimizer.zero_grad()
                nn.functional.cross_entropy(local(images[batch]), classes[batch]).backward()
                optimizer.step()
            for name, tensor in local.state_dict().items():
                total[name] += len(rows) * tensor
        examples = sum(map(len, cohort))
        model.load_state_dict({name: tensor / examples for name, tensor in total.items()})

    return run_round


def _multiplications(model: nn.Module, examples: Tensor) -> int:
    """Return how many multiplications the weights need to train on one example.

    Each layer has a forward pass, the gradient of its weights and, unless it is the first, the gradient of its input.
    """
    per_pass: list[int] = []

    def count_layer(layer: Any, _: Any, output: Tensor) -> None:
        per_pass.append(layer.weight.numel() * output[0, 0].numel())

    for layer in model.modules():
        if isinstance(layer, nn.Linear | nn.Conv2d):
            layer.register_forward_hook(count_layer)
    model(examples)
    return 3 * sum(per_pass) - per_pass[0]


def _matrix_product_speed() -> float:
    """Return the multiplications per CPU second of torch's product of large matrices, which is near the peak."""
    size = 768
    matrix = torch.rand(size, size)
    seconds: list[float] = []
    for _ in range(20):
        start_s = time.process_time()
        torch.mm(matrix, matrix)
        seconds.append(time.process_time() - start_s)
    return size**3 / median(seconds)


def _startup() -> list[Figure]:
    murmur_s = _printed_seconds(_STARTUP)
    optimizer_s = _printed_seconds(_FIRST_OPTIMIZER)
    return [
        Figure(name="startup", value=murmur_s, unit="CPU s", note="after importing torch, to round 1's end"),
        Figure(name="startup_optimizer", value=optimizer_s, unit="CPU s", note="torch's first optimizer alone"),
    ]


def _printed_seconds(script: str) -> float:
    """Run a script in three new processes, and return the least number that it prints."""
    command = [sys.executable, "-c", script]
    return min(float(subprocess.run(command, capture_output=True, check=True).stdout) for _ in range(3))

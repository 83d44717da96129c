"""Simulated rounds compared with a bare loop of the same steps: `python -m benchmarks.simulation`.

See benchmarks/README.md.

The parts W1 to W3 run each backend in a separate process, so that threads and peak memory do not affect each other.
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import nn

from murmur.aggregation.selection import select
from murmur.engine.model.files import initial_model
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.simulation import Round, simulate
from murmur.simulation.federation import numbered_client_names

from .report import PACKAGES, Figure, document, median, note, print_report
from .simulated_work import BATCH, CLIENTS, IMAGES, RATE, WORKS, Images, Work, bare_round, read
from .simulation_ordinary import WORKLOADS, ordinary
from .simulation_peers import peers

THREADS = 1, 2
BACKENDS = "sequential", "vectorized", "processes", "ray"  # the last two use as many workers as threads
ON_A_GPU = 100  # rounds; by the last ones, nearly all clients' data is on the GPU
COHORTS = 10, 100, 1_000, 10_000
NOTHING = 1_000, 10_000  # clients that do almost nothing, to measure the overhead per client
REGISTERED = 1_000, 100_000  # total number of clients, of which each round selects 100


def main(arguments: list[str] | None = None) -> None:
    options = _options(arguments)
    if options.peers and "vectorized" not in options.backends:
        raise SystemExit("--peers compares with the backend vectorized: add it to --backends")
    if options.part:
        print(json.dumps(part(json.loads(options.part))))
        return
    figures = [figure for work in WORKS if work.name in options.only for figure in measure(work, options)]
    if "ordinary" in options.only:
        workloads = options.workloads[:1] if options.quick else options.workloads
        rounds = 2 if options.quick else options.rounds
        figures += ordinary(
            read(options.data), workloads, rounds=rounds, data_file=options.data, with_peers=options.peers
        )
    if "gpu" in options.only:
        figures += gpu(options)
    if "cohorts" in options.only:
        figures += cohorts(options)
    results = document(figures, folder=Path(tempfile.gettempdir()), quick=options.quick, packages=PACKAGES)
    print_report(results, options.form or "plain")


def measure(work: Work, options: argparse.Namespace) -> list[Figure]:
    """One workload: the bare loop and each backend, on one and on two threads.

    Half of the rounds run in reverse order, because the speed of a shared host changes.
    """
    cohort = 4 if options.quick else work.cohort
    rounds = 1 + (2 if options.quick else options.rounds) // 2
    results: dict[tuple[str, int], dict[str, Any]] = {}
    available = ("bare", *(way for way in options.backends if way != "ray" or find_spec("ray")))
    variants = [(way, threads) for way in available for threads in THREADS]
    for way, threads in (*variants, *reversed(variants)):
        request = {"way": way, "work": work.name, "threads": threads, "cohort": cohort, "rounds": rounds}
        result = _in_a_process(request, options)
        note(f"{work.name} {way} on {threads}: {min(result['seconds']):.4g} s")
        result["seconds"] += results.get((way, threads), {"seconds": []})["seconds"]
        results[way, threads] = result

    def best(way: str) -> dict[str, Any]:
        return min((results[way, threads] for threads in THREADS), key=lambda f: min(f["seconds"]))

    fastest_s = {way: min(best(way)["seconds"]) for way in available}
    steps = cohort * -(-IMAGES // BATCH)
    conditions = f"fastest of {len(best('bare')['seconds'])} rounds, each on the better of 1 and 2 threads"
    name = work.name
    comparisons = list[Figure]()
    if options.peers:
        comparisons += peers(work, fastest_s["vectorized"], data=options.data, cohort=cohort, rounds=rounds)
    if "vectorized" in available:
        speed = fastest_s["bare"] / fastest_s["vectorized"]
        unit = "x the bare loop"
        comparisons.append(
            Figure(name=f"{name}_vectorized", value=speed, unit=unit, at_least=work.at_least, note=conditions)
        )
    if "sequential" in available:
        overhead = 100 * (fastest_s["sequential"] / fastest_s["bare"] - 1)
        comparisons.append(
            Figure(name=f"{name}_sequential_overhead", value=overhead, unit="%", at_most=5, note=conditions)
        )
    return [
        *comparisons,
        *(Figure(name=f"{name}_{way}_s", value=seconds, unit="s") for way, seconds in fastest_s.items()),
        *(
            Figure(name=f"{name}_{way}_{threads}_{quantity}", value=value, unit=unit)
            for (way, threads), f in results.items()
            for quantity, value, unit in (
                ("min", min(f["seconds"]), "s"),
                ("median", median(f["seconds"]), "s"),
                ("steps", steps / median(f["seconds"]), "/s"),
                ("cpu", f["cpu_s"], "s"),
                ("peak", f["peak_mb"], "MB"),
                ("accuracy", f["accuracy"], f"after {rounds} rounds"),
            )
            if value is not None
        ),
    ]


def gpu(options: argparse.Namespace) -> list[Figure]:
    """Each workload on this machine's GPU, compared with the bare loop on the same card."""
    if not torch.cuda.is_available():
        note("gpu: left out, torch finds no CUDA device here")
        return [Figure(name="gpu", value=None, unit="", note="torch finds no CUDA device here: not measured")]
    figures: list[Figure] = []
    for work in WORKS:
        request = {"work": work.name, "threads": 1, "device": "cuda", "cohort": 4 if options.quick else work.cohort}
        request["rounds"] = 3 if options.quick else ON_A_GPU
        bare, vectorized = (_in_a_process(request | {"way": way}, options) for way in ("bare", "vectorized"))
        name = f"{work.name}_gpu"
        conditions = f"fastest of {request['rounds']} rounds on {torch.cuda.get_device_name()}"
        times = min(bare["seconds"]) / min(vectorized["seconds"])
        figures.append(Figure(name=name, value=times, unit="x the bare loop", at_least=work.on_a_gpu, note=conditions))
        for way, result in ("bare", bare), ("vectorized", vectorized):
            figures += [
                Figure(name=f"{name}_{way}_min", value=min(result["seconds"]), unit="s"),
                Figure(name=f"{name}_{way}_median", value=median(result["seconds"]), unit="s"),
                Figure(
                    name=f"{name}_{way}_accuracy", value=result["accuracy"], unit=f"after {request['rounds']} rounds"
                ),
            ]
    return figures


def cohorts(options: argparse.Namespace) -> list[Figure]:
    """Cost of a round by number of clients, and the overhead per client."""
    sizes = COHORTS[:2] if options.quick else COHORTS
    cohort_figures: list[Figure] = []
    for cohort in sizes:
        request = {"way": "vectorized", "work": "W2", "threads": 1, "cohort": cohort, "rounds": 4}
        fastest_s = min(_in_a_process(request, options)["seconds"])
        cohort_figures.append(
            Figure(name=f"cohort_{cohort}", value=1e6 * fastest_s / cohort, unit="us a client", note="W2, 1 thread")
        )
    few, many = (100, 300) if options.quick else NOTHING
    request = {"way": "nothing", "work": "W2", "threads": 1, "rounds": 5}
    turn = _slope("cpu_s", request, "cohort", (few, many), options)
    note = f"CPU, from {few} to {many} clients of one example and a model of two weights"
    figures = [Figure(name="client_turn", value=1e6 * turn, unit="us", below=50, note=note), *cohort_figures]
    linear = (cohort_figures[-1].value or 0.0) / (cohort_figures[0].value or 1.0)
    note = f"what a client costs among {sizes[-1]} by what it costs among {sizes[0]}"
    figures.append(Figure(name="cohort_linear", value=linear, unit="x", at_most=1.25, note=note))
    few, many = (100, 1_000) if options.quick else REGISTERED
    memory = _slope("peak_mb", request | {"cohort": 100}, "clients", (few, many), options)
    note = f"from {few} to {many} clients that share their data, of whom 100 are asked"
    return [*figures, Figure(name="client_registered", value=1e3 * memory, unit="kB", below=1, note=note)]


def _slope(
    quantity: str, request: dict[str, Any], setting: str, sizes: tuple[int, int], options: argparse.Namespace
) -> float:
    """Increase of a figure per additional client."""
    few, many = (_in_a_process(request | {setting: n}, options)[quantity] for n in sizes)
    return (many - few) / (sizes[1] - sizes[0])


def part(request: dict[str, Any]) -> dict[str, Any]:
    """Run one workload in this process: seconds of each round after the first, peak memory, accuracy.

    cpu_s: of this process in the fastest round, None if other processes train.
    """
    torch.set_num_threads(request["threads"])
    work = next(w for w in WORKS if w.name == request["work"])
    data = read(request["data"])
    cohort = request["cohort"]
    rounds = request["rounds"]
    if request["way"] == "nothing":
        x = torch.ones(1, 1)
        tasks = [Images(lambda: nn.Linear(1, 2), x, torch.zeros(1, dtype=torch.int64))] * request.get("clients", cohort)
    else:
        tasks = data.clients(work.model)
        tasks = [tasks[k % CLIENTS] for k in range(max(CLIENTS, cohort))]
    if request["way"] == "bare":
        module, seconds, cpu = _bare(work, tasks, cohort, rounds, request.get("device", "cpu"))
    else:
        backend: Any = "vectorized" if request["way"] == "nothing" else request["way"]
        cpu = [time.process_time()]

        def on_round(_: Round) -> None:
            cpu.append(time.process_time())

        recipe = _recipe(cohort, rounds)
        history = simulate(tasks, recipe, backend=backend, workers=request["threads"], on_round=on_round)
        module = tasks[0].model()
        seconds = [r.seconds for r in history.rounds]
        module.load_state_dict(history.state_dict())
    own_peak_kb, workers = (
        resource.getrusage(who).ru_maxrss for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)
    )
    result = {"seconds": seconds[1:], "peak_mb": own_peak_kb / 1e3, "cpu_s": min(b - a for a, b in pairwise(cpu[1:]))}
    if request["way"] == "processes":
        result |= {"peak_mb": (own_peak_kb + request["threads"] * workers) / 1e3, "cpu_s": None}
    elif request["way"] == "ray":  # its workers are no children of this process
        result |= {"peak_mb": None, "cpu_s": None}
    return result | {"accuracy": 0.0 if request["way"] == "nothing" else data.accuracy(module)}


def _bare(
    work: Work, tasks: list[Images], cohort: int, rounds: int, device: str
) -> tuple[nn.Module, list[float], list[float]]:
    """The trained module, seconds of each round, and the CPU seconds at the start and after each."""
    names = numbered_client_names(len(tasks))
    tasks = [Images(work.model, *(t.to(device) for t in task.dataset.tensors)) for task in tasks]
    by_name = dict(zip(names, tasks, strict=True))
    module = work.model().to(device)
    seconds = list[float]()
    cpu = [time.process_time()]
    with tempfile.TemporaryDirectory() as folder:
        from safetensors.torch import load_file

        initial_model(tasks[0], 0, Path(folder, "model"))
        module.load_state_dict(load_file(Path(folder, "model")))
    for n in range(1, rounds + 1):
        selected = select(names, cohort, seed=0, round=n, attempt=1)
        start_s = time.monotonic()
        bare_round(module, [by_name[name] for name in selected], selected, n)
        if device != "cpu":
            torch.cuda.synchronize()
        seconds.append(time.monotonic() - start_s)
        cpu.append(time.process_time())
    return module.cpu(), seconds, cpu


def _recipe(cohort: int, rounds: int) -> Recipe:
    train = {"epochs": 1, "batch_size": BATCH, "lr": RATE}
    plain_fields = {"name": "benchmark", "task": "benchmark", "secure": {"on": False}, "metrics": ()}
    rounds_fields = {"rounds": rounds, "cohort": {"size": cohort, "min": 1}, "strategy": {"name": "fedavg"}}
    return parse_recipe(plain_fields | rounds_fields | {"train": train})


def _in_a_process(request: dict[str, Any], options: argparse.Namespace) -> dict[str, Any]:
    command = [sys.executable, "-m", "benchmarks.simulation", "--part", json.dumps(request | {"data": options.data})]
    # the targets for CPUs must not be measured on a GPU
    variables = {} if "device" in request else {"CUDA_VISIBLE_DEVICES": ""}
    process = subprocess.run(command, capture_output=True, text=True, env=os.environ | variables)
    if process.returncode:
        raise RuntimeError(f"{request} failed:\n{process.stderr[-3000:]}")
    return json.loads(process.stdout)


def _options(arguments: list[str] | None) -> argparse.Namespace:
    parts = [*(work.name for work in WORKS), "ordinary", "gpu", "cohorts"]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.simulation", description=__doc__)
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--json", dest="form", action="store_const", const="json", help="one object on one line")
    form.add_argument("--markdown", dest="form", action="store_const", const="markdown", help="the page's table")
    parser.add_argument(
        "--only", nargs="+", choices=parts, default=parts, metavar="NAME", help=f"of {', '.join(parts)}"
    )
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=[*WORKLOADS], help="of the part ordinary")
    parser.add_argument("--backends", nargs="+", choices=BACKENDS, default=BACKENDS, help="at least the first two")
    parser.add_argument("--rounds", type=int, default=20, help="of each way [%(default)s]")
    parser.add_argument("--quick", action="store_true", help="every part small: it shows that it runs, not how fast")
    parser.add_argument("--data", default="", help="fashion_mnist.npz; without it noise of its shapes")
    parser.add_argument("--peers", action="store_true", help="flwr and pfl too, where installed; see README.md")
    parser.add_argument("--part", help=argparse.SUPPRESS)
    return parser.parse_args(arguments)


if __name__ == "__main__":
    main()

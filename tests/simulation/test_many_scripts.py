"""Simulated clients of one script load its data once, may be skewed, and give the model of separate starts."""

from collections import Counter, defaultdict
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import torch

from murmur import Script, simulate
from murmur.engine.script import process
from murmur.engine.task.kind import GpuMemory, ScriptMemory
from murmur.engine.task_share import create_share
from murmur.protocol.errors import OperatorError
from murmur.simulation import script_room
from tests.scripts import write

pytestmark = pytest.mark.slow

# It has what a fork could lose: Python's generator, the position in a file, a temporary folder, and Adam's moments.
SCRIPT = """
import os, pathlib, random, tempfile, torch, murmur
from torch.utils.data import *

def note(event):
    with open(pathlib.Path(__file__).with_name("events"), "a") as file:
        print(event, os.getpid(), file=file)

note("load")
folder = tempfile.TemporaryDirectory()
source = open(__file__, "rb", buffering=0)
x = torch.randn(240, 3, generator=torch.Generator().manual_seed(0))
y = x.argmax(1)

class Rows(Dataset):
    def __len__(self): return 200
    def __getitem__(self, row): return x[row], int(y[row])

class Test(Rows):
    def __len__(self): return 40
    def __getitem__(self, row): return x[200 + row], int(y[200 + row])

loader = DataLoader({data}, 8, shuffle=True)
scale = random.random() + sum(source.read(20)) / 1000
model = torch.nn.Linear(3, 3)
model.register_forward_hook(lambda *_: None if model.training else note("measure"))
optimizer = torch.optim.Adam(model.parameters(), 0.01 * scale)
for epoch in murmur.epochs(range(3), model, loader, test=DataLoader(Test(), 40)):
    assert os.path.isdir(folder.name)
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
"""
NOTES_ROWS = """
for inputs, label in map(loader.dataset.__getitem__, range(len(loader.dataset))):
    note(f"row:{inputs[0].item()}:{int(label)}")
"""
GB = 10**9
FEDAVG = {"name": "fedavg"}


def script_in(folder: Path, data: str = "TensorDataset(x[:200], y[:200])") -> Path:
    return write(folder, SCRIPT.format(data=data))


def events(folder: Path, kind: str) -> list[int]:
    lines = map(str.split, (folder / "events").read_text().splitlines())
    return [int(pid) for event, pid in lines if event == kind]


@pytest.mark.parametrize("strategy", ["fedavg", pytest.param("auto", marks=pytest.mark.release)])
def test_restarted_forks_in_threads_give_the_model_of_separate_processes(strategy: str, tmp_path: Path, monkeypatch):
    script = script_in(tmp_path)
    arguments = {"cohort": 3, "seed": 1, "strategy": {"name": strategy}}
    shares = [create_share(lambda: Script(script), f"{number}/4") for number in range(1, 5)]
    separate = simulate(shares, **arguments)
    measured = len(events(tmp_path, "measure"))

    (tmp_path / "events").unlink()
    monkeypatch.setattr(script_room, "MOST_WAITING", 3)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 2)
    forked = simulate(script, clients=4, **arguments)
    torch.testing.assert_close(forked.state_dict(), separate.state_dict(), rtol=0, atol=1e-6)
    assert forked.final == pytest.approx(separate.final, abs=1e-6)
    assert len(events(tmp_path, "load")) == 2  # the first only shows that the data is the same each time
    assert len(events(tmp_path, "measure")) < measured


def test_a_waiting_client_has_no_process_if_there_are_many(tmp_path: Path):
    waiting = []

    def count(_) -> None:
        waiting.append(sum(map(psutil.pid_exists, {*events(tmp_path, "measure")})))

    simulate(script_in(tmp_path), clients=40, cohort=2, strategy=FEDAVG, on_round=count)
    assert len(waiting) >= 3 and max(waiting) <= 1  # the first has started for the run's settings


@pytest.mark.release
def test_scripts_that_do_not_fit_restart_and_say_so(tmp_path: Path, monkeypatch, caplog):
    script = script_in(tmp_path)
    expected = simulate(script, clients=2, strategy=FEDAVG).state_dict()
    monkeypatch.setattr(script_room, "available_bytes", lambda: 1)
    torch.testing.assert_close(simulate(script, clients=2, strategy=FEDAVG).state_dict(), expected)
    assert caplog.text.count("the memory is too small") == 1


def test_a_script_that_takes_the_last_memory_is_stopped(tmp_path: Path, monkeypatch):
    script = write(tmp_path, "import time; time.sleep(600)" + SCRIPT.format(data="Rows()"))
    monkeypatch.setattr(process, "available_bytes", lambda: -psutil.swap_memory().total)
    with pytest.raises(OperatorError, match="doesn't fit into this machine's memory"):
        simulate(script, clients=2)


def test_only_as_many_scripts_train_as_fit(monkeypatch):
    monkeypatch.setattr(torch, "get_num_threads", lambda: 16)
    monkeypatch.setattr(script_room, "available_bytes", lambda: 100 * GB)

    def script(peak_gb: int, free_gb: int) -> SimpleNamespace:
        return SimpleNamespace(memory=lambda: ScriptMemory(GB, GpuMemory(peak_gb * GB, free_gb * GB, 80 * GB)))

    room = script_room.ScriptRoom()
    assert room.may_wait(script(1, 78), shares=0, has_trained=False)
    assert not room.may_wait(script(10, 68), shares=0, has_trained=False)  # its training may need all the rest
    assert room.workers() == 1
    assert room.may_wait(script(15, 64), shares=0, has_trained=True)
    assert room.workers() == 4
    assert not room.may_wait(script(15, 30), shares=0, has_trained=True)
    assert not room.may_wait(script(1, 78), shares=17, has_trained=True)


def with_lines(folder: Path, after_loader: str, at_end: str = "") -> Path:
    source = SCRIPT.format(data="Rows()").replace("scale = random", f"{after_loader}\nscale = random")
    return write(folder, source + at_end)


def test_clients_share_their_start_until_they_use_their_data(tmp_path: Path):
    lines = "note('shared')\nassert len(loader.dataset) == 50 and type(loader.dataset).__name__ == 'Rows'\nnote('own')"
    simulate(with_lines(tmp_path, lines), clients=4, strategy=FEDAVG)
    assert len(events(tmp_path, "shared")) == 2
    assert len(events(tmp_path, "own")) > 4


def test_a_script_with_a_thread_is_copied_before_that(tmp_path: Path):
    lines = "from concurrent.futures import *\nlogger = ThreadPoolExecutor(1)\nlogger.submit(int).result()"
    simulate(with_lines(tmp_path, lines, "    logger.submit(int).result(20)"), clients=4, strategy=FEDAVG)
    assert len(events(tmp_path, "load")) == 3


@pytest.mark.release
def test_tensorboard_and_a_progress_bar_do_not_prevent_the_copy(tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    before = """
import rich.progress
from torch.utils.tensorboard import SummaryWriter
writer = SummaryWriter()
rich.progress.Progress().start()
"""
    logging = "        for _ in range(20): writer.add_scalar('x', 1)"  # more than its queue holds
    simulate(write(tmp_path, before + SCRIPT.format(data="Rows()") + logging), clients=4, strategy=FEDAVG)
    assert len(events(tmp_path, "load")) == 2


def test_a_late_client_does_not_resume_from_anothers_checkpoint(tmp_path: Path, monkeypatch):
    lines = """
batches = len(loader)
last = pathlib.Path(__file__).with_name("last.pt")
if last.exists():
    note("resumed")
"""
    monkeypatch.setattr(script_room, "MOST_WAITING", 3)
    simulate(with_lines(tmp_path, lines, "    torch.save(epoch, last)"), clients=4, cohort=2, strategy=FEDAVG)
    assert (tmp_path / "last.pt").exists() and not events(tmp_path, "resumed")


@pytest.mark.parametrize(("rows", "measurements"), [("x[200:]", 3 + 3 + 1 + 1), ("loader.dataset.tensors[0]", 4 * 3)])
def test_a_scripts_own_evaluation_is_shared_once_the_clients_have_agreed(rows: str, measurements: int, tmp_path: Path):
    source = SCRIPT.format(data="TensorDataset(x[:200], y[:200])")
    evaluate = f"evaluate=lambda: {{'loss': model({rows}).square().mean()}}"
    script = write(tmp_path, source.replace("test=DataLoader(Test(), 40)", evaluate))
    before_rounds = 2  # for the names of the metrics
    simulate(script, clients=3, strategy=FEDAVG)
    assert len(events(tmp_path, "measure")) == before_rounds + measurements


@pytest.mark.parametrize(
    "data",
    [
        "TensorDataset(x[:200], y[:200])",
        "Rows()",
        pytest.param("Subset(Rows(), range(199, -1, -1))", marks=pytest.mark.release),
    ],
)
def test_a_partition_gives_each_client_few_classes(data: str, tmp_path: Path):
    script = write(tmp_path, SCRIPT.format(data=data).replace("scale = random", f"{NOTES_ROWS}scale = random"))
    for number in (1, 2, 3):
        with closing(create_share(lambda: Script(script), f"{number}/3", "shards:1")) as share:
            share.loop()

    rows_by_pid = defaultdict(list)
    for event, pid in map(str.split, (tmp_path / "events").read_text().splitlines()):
        if event.startswith("row"):
            rows_by_pid[pid].append(event)
    rows = [row for of_client in rows_by_pid.values() for row in of_client]
    assert len(rows) == len({*rows}) == 200
    for of_client in rows_by_pid.values():
        assert max(Counter(row[-1] for row in of_client).values()) > 0.75 * len(of_client)


@pytest.mark.release
def test_a_partition_by_class_names_another_for_a_regression(tmp_path: Path):
    script = write(tmp_path, SCRIPT.format(data="TensorDataset(x, x[:, 0])").replace("targets)", "targets.long() * 0)"))
    with pytest.raises(OperatorError, match="use --partition feature"):
        simulate(script, clients=2, partition="dirichlet:0.3")
    assert simulate(script, clients=2, partition="feature", strategy=FEDAVG).rounds


def test_only_a_script_takes_a_known_partition(tmp_path: Path):
    with pytest.raises(OperatorError, match="is not a partition"):
        simulate(script_in(tmp_path), clients=2, partition="skewed")
    with pytest.raises(OperatorError, match="divides the data of one script"):
        simulate(list, partition="shards")


def test_baselines_train_the_script_alone_and_count_each_test_example_once(tmp_path: Path):
    saving = SCRIPT.format(data="TensorDataset(x[:200], y[:200])") + "note('end')\n"
    script = write(tmp_path, saving.replace("random.random()", "5"))
    history = simulate(script, clients=3, partition="shards:1", strategy=FEDAVG, baselines=True, seed=0)
    overall = history.baselines.overall
    accuracy = {model: metrics["accuracy"].value for model, metrics in overall.metrics.items()}
    assert overall.people == 40
    assert len(events(tmp_path, "end")) == 3  # no baseline has replaced what the run's scripts save
    assert accuracy["federated"] == pytest.approx(history.final["accuracy"])
    assert accuracy["pooled"] == pytest.approx(simulate({"a": Script(script)}, seed=0).final["accuracy"], abs=0.03)
    assert accuracy["alone"] < 0.7 < accuracy["pooled"]


@pytest.mark.release
def test_baselines_of_a_script_without_test_data_have_its_own_metric(tmp_path: Path):
    evaluate = "evaluate=lambda: {'accuracy': (model(x[200:]).argmax(1) == y[200:]).float().mean()}"
    source = SCRIPT.format(data="TensorDataset(x[:200], y[:200])").replace("test=DataLoader(Test(), 40)", evaluate)
    script = write(tmp_path, source.replace("random.random()", "5"))
    history = simulate(script, clients=3, partition="shards:1", strategy=FEDAVG, baselines=True, seed=0)
    values = history.baseline_values
    assert values.federated == history.final["accuracy"]
    assert len(values.by_site) == 3 and max(values.by_site.values()) < values.pooled

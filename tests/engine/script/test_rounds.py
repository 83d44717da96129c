"""A script trains as in a plain FedAvg loop, and continues after a restart."""

import logging
import os
import signal
import sys
import threading
from pathlib import Path
from textwrap import indent
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file

import murmur
from murmur import Script, simulate
from murmur.engine.data.loader_state import pack_state
from murmur.engine.local.proximal import Proximal
from murmur.engine.model.files import initial_model
from murmur.engine.script import process
from murmur.engine.script.inside import frozen_base
from murmur.engine.script.inside.model_tensors import ModelTensors
from murmur.engine.script.inside.own_steps import applying
from murmur.engine.session import Session
from murmur.engine.task.job import Cancelled, Job
from murmur.engine.training.loop import run_job
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Train
from tests.scripts import TRAIN, largest_difference, plain_fedavg, write

SITES = range(3)
# Each epoch of `LINE` adds 1 to its weight, and has the loss -weight.
LINE = """
import torch
import murmur

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
for epoch in murmur.epochs(range(4), model, 10):
    optimizer.zero_grad()
    (-model.weight.sum()).backward()
    optimizer.step()
"""


def sites(file: Path) -> dict[str, Script]:
    return {f"site-{site}": Script(file, data=site) for site in SITES}


def alone(folder: Path, source: str, **settings):
    return simulate({"a": Script(write(folder, source))}, **{"strategy": murmur.fedavg()} | settings)


def test_without_murmur_the_calls_change_nothing():
    numbers = range(3)
    assert murmur.epochs(numbers, model=None, data=None) is numbers
    assert murmur.join(numbers) is numbers
    assert murmur.report(accuracy=1) is None


@pytest.mark.slow
@pytest.mark.parametrize("mu", [0.0, 0.5])
def test_sites_equal_a_plain_loop_and_leave_nothing_behind(mu: float, tmp_path: Path, caplog, capsys):
    file = write(tmp_path, TRAIN.replace("    steps = 0", "    print('hello')\n    steps = 0"))
    expected = plain_fedavg(file, [["--data", str(site), "--mu", str(mu)] for site in SITES])
    capsys.readouterr()
    before = (threading.active_count(), sys.argv, [*sys.path], sys.modules["__main__"], torch.autograd.backward)

    history = simulate(sites(file), strategy=murmur.fedprox(mu) if mu else murmur.fedavg())
    assert largest_difference(history.state_dict(), expected) < 1e-5
    assert len(history.rounds) == 4
    assert history.final["accuracy"] > 0.7
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert "hello" not in capsys.readouterr().out
    assert threading.active_count() <= before[0] + 1  # the last may still be returning
    assert (sys.argv, sys.path, sys.modules["__main__"], torch.autograd.backward) == before[1:]


FINE_TUNING = {
    "Adam(model.parameters()": "Adam(model[2].parameters()",
    "anchors = ": "if epoch == 2: optimizer = torch.optim.Adam(model.parameters())\n        anchors = ",
    "MultiStepLR(optimizer, [1, 3], 0.5)": "ConstantLR(torch.optim.SGD(model.parameters()))",
    "scheduler.step()": "pass",
}
OWN_CHECKPOINT = {
    "    steps = 0": "    steps = 0\n    done = Path(f'{__file__}.{site}')\n    done.touch()",
    "range(1, 5)": "range(int(done.read_text() or 0) % 4 + 1, 5)",
    "scheduler.step()": "done.write_text(str(epoch))",
}


@pytest.mark.matrix(at_most=1)
@pytest.mark.slow
@pytest.mark.parametrize("changes", [{"nn.BatchNorm1d(4)": "nn.Dropout()"}, FINE_TUNING, OWN_CHECKPOINT])
def test_restarted_scripts_give_the_same_model(changes: dict[str, str], tmp_path: Path):
    source = TRAIN
    for old, new in changes.items():
        source = source.replace(old, new)
    file = write(tmp_path, source)

    def interrupt(finished) -> None:
        if finished.n == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        simulate(sites(file), store=tmp_path / "store", on_round=interrupt)
    resumed = simulate(sites(file), store=tmp_path / "store", resume=murmur.interrupted_history().run)
    assert largest_difference(resumed.state_dict(), simulate(sites(file)).state_dict()) == 0


def test_a_round_gives_the_same_update_after_a_repetition_a_cancellation_or_another_run(tmp_path: Path):
    script = Script(write(tmp_path))
    initial_model(script, 0, tmp_path / "model")
    session = Session()

    def update(round: int, run: str = "first", epochs: int = 1, **options) -> bytes:
        own = tmp_path / f"{run}-1" if round > 1 else None
        paths = {"model": tmp_path / "model", "update": tmp_path / "update", "own": own}
        settings = {"train": Train(epochs=epochs), "mu": 0, "metrics": (), "seed": 0}
        job = Job(id="", kind="train", run=run, round=round, client="a", **paths, **settings)
        run_job(script, job, session=session, **options)
        job.own_after.replace(tmp_path / f"{run}-{round}")
        return job.update.read_bytes()

    assert update(1) == update(1)
    second = update(2)
    assert update(2) == second
    with pytest.raises(Cancelled):
        update(2, stop=lambda: True)
    assert update(2) == second
    update(1, run="other", epochs=2)
    assert update(2) == second
    script.close()


def test_a_custom_loop_keeps_its_optimizer_in_a_new_task_object(tmp_path: Path):
    class Loop:
        def model(self):
            return torch.nn.Linear(1, 1, bias=False)

        def data(self, split):
            return [0] if split == "train" else None

        def train(self, context):
            optimizer = torch.optim.SGD(context.model.parameters(), 1.0, momentum=0.5)
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda epoch: 1 + epoch)
            context.keep(optimizer, scheduler)
            context.model.weight.grad = torch.full((1, 1), -1.0)
            optimizer.step()
            scheduler.step()

    first, last = (simulate({"a": Loop()}, rounds=rounds).state_dict()["weight"] for rounds in (0, 3))
    assert float(last - first) == pytest.approx(1 * 1 + 2 * 1.5 + 3 * 1.75)


@pytest.mark.parametrize(
    ("epochs", "settings", "rounds", "weight"),
    [(4, {"rounds": 2}, 2, 2), (5, {"train": {"epochs": 2}}, 3, 5), (250, {"rounds": 2}, 2, 6)],
)
def test_rounds_follow_the_epochs_of_the_script(epochs: int, settings: dict, rounds: int, weight: int, tmp_path: Path):
    history = alone(tmp_path, LINE.replace("range(4)", f"range({epochs})"), **settings)
    assert (len(history.rounds), float(history.state_dict()["weight"])) == (rounds, weight)


def test_the_training_loss_is_that_before_scaling(tmp_path: Path):
    scaled = LINE.replace("(-model.weight.sum())", "scaler.scale(-model.weight.sum())")
    scaled = scaled.replace("optimizer.step()", "scaler.step(optimizer); scaler.update()")
    scaled = scaled.replace("for epoch", "scaler = torch.amp.GradScaler('cpu')\nfor epoch")
    assert [round.train_loss for round in alone(tmp_path, scaled).rounds] == [0, -1, -2, -3]


def test_evaluate_measures_the_shared_model_and_a_report_in_the_loop_the_sites_own(tmp_path: Path):
    own = LINE.replace("(), 1.0)", "(), float(__import__('sys').argv[1]))") + "    murmur.report(W2=model.weight**2)\n"
    shared = own.replace("model, 10)", "model, 10, evaluate=lambda: murmur.report(W2=model.weight**2))")

    def metrics(source: str):
        file = write(tmp_path, source)
        return simulate({"a": Script(file, "1"), "b": Script(file, "3")}, rounds=1).versions

    assert metrics(shared) == ({"w2": 0}, {"w2": 2**2})
    for source in (own, own.replace("W2=model.weight**2", "**{'w2': model.weight**2}")):
        assert metrics(source) == ({}, {"local_w2": (1**2 + 3**2) / 2})


def test_a_script_that_stops_early_sends_what_it_has_trained_and_starts_again(tmp_path: Path, caplog):
    source = LINE + "    if epoch == 1:\n        break\ntorch.nn.init.constant_(model.weight, 100)\n"
    held = source.replace("for epoch in murmur.epochs(range(4), model, 10)", "bar = {}\nfor epoch in bar")
    with pytest.raises(OperatorError, match="in the `for` statement itself"):
        alone(tmp_path, held.format("iter(murmur.epochs(range(4), model, 10))"))
    source = held.format("murmur.epochs(range(4), model, 10)")
    assert float(alone(tmp_path, source).state_dict()["weight"]) == 4
    assert caplog.text.count("has left its loop") == 1


def test_several_modules_are_sent_and_one_that_is_left_out_is_named(tmp_path: Path, caplog):
    source = LINE.replace("optimizer = ", "other = torch.nn.Linear(1, 1)\noptimizer = ")
    source = source.replace("model.parameters()", "[*model.parameters(), *other.parameters()]")
    both = alone(tmp_path, source.replace("model, 10", "{'first': model, 'second': other}, 10"))
    assert both.state_dict().keys() == {"first.weight", "second.weight", "second.bias"}
    alone(tmp_path, source.replace("model, 10", "model, 10, keep=[other]"))
    assert not caplog.text
    alone(tmp_path, source)
    assert "parameters that are not in its model" in caplog.text


def test_only_a_large_frozen_part_stays_at_the_sites(tmp_path: Path):
    frozen = LINE.replace("optimizer = ", "model.base = torch.nn.Linear(3, 3).requires_grad_(False)\noptimizer = ")
    unfreezing = frozen + "    model.requires_grad_()\n"
    assert "base.weight" in alone(tmp_path, unfreezing).state_dict()

    frozen = f"import {frozen_base.__name__} as base; base.LARGEST_SENT_BASE = base.LARGEST_NEEDED_BASE = 10{frozen}"
    unfreezing = frozen + "    model.requires_grad_()\n"
    assert alone(tmp_path, frozen).state_dict() == {"weight": 4}
    with pytest.raises(OperatorError, match="freeze it inside the loop"):
        alone(tmp_path, unfreezing)
    inside = unfreezing.replace(".requires_grad_(False)", "") + "    model.base.requires_grad_(epoch > 1)\n"
    assert "base.weight" in alone(tmp_path, inside).state_dict()


def test_each_client_has_its_own_copy_of_a_module_next_to_the_script(tmp_path: Path):
    (tmp_path / "parts").mkdir()
    write(tmp_path / "parts", LINE.partition("for epoch")[0] + "epochs_seen = []\n", "net.py")
    loop = "for epoch" + LINE.partition("for epoch")[2] + "    epochs_seen.append(epoch)\n"
    source = f"import murmur\nfrom parts.net import *\n{loop}    assert epochs_seen == list(range(epoch + 1))\n"
    assert float(simulate(write(tmp_path, source), clients=1).state_dict()["weight"]) == 4
    assert float(simulate(sites(tmp_path / "train.py")).state_dict()["weight"]) == 4
    assert "parts" not in sys.modules


def test_a_script_for_torchrun_runs_in_one_process(tmp_path: Path):
    start = "import os\nrank = int(os.environ['LOCAL_RANK'])\ntorch.distributed.init_process_group('nccl')\nmodel = "
    source = LINE.replace("model = ", start)
    source = source.replace("model, 10", "torch.nn.parallel.DistributedDataParallel(model), 10")
    assert simulate(sites(write(tmp_path, source))).state_dict() == {"weight": 4}
    assert not torch.distributed.is_initialized()


def test_a_script_gets_other_first_weights_only_from_its_own_seed(tmp_path: Path):
    random_line = LINE.replace("torch.nn.init.zeros_(model.weight)\n", "")

    def first_weight(run_seed: int, seeding: str = "") -> float:
        source = random_line.replace("import murmur\n", f"import murmur\n{seeding}\n")
        initial_model(Script(write(tmp_path, source)), run_seed, tmp_path / "model")
        return load_file(tmp_path / "model")["weight"].item()

    usual = first_weight(run_seed=1)
    assert first_weight(run_seed=2) == usual
    assert first_weight(run_seed=1, seeding="torch.manual_seed(1)") != usual


def test_a_script_keeps_its_folder_and_its_default_dtype_to_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "outputs").mkdir()
    start = "import os\nos.chdir('outputs')\ntorch.set_default_dtype(torch.float64)\n"
    start += "torch.multiprocessing.set_start_method('spawn')\nmodel = "
    source = LINE.replace("model = ", start) + "    assert os.getcwd().endswith('outputs')\n"
    assert simulate(sites(write(tmp_path, source))).state_dict()["weight"].dtype == torch.float64
    assert (Path.cwd(), torch.get_default_dtype()) == (tmp_path, torch.float32)


def test_a_folder_that_is_named_after_the_time_gets_another_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    clock = SimpleNamespace(
        monotonic=lambda: 0, time=lambda: 0, sleep=lambda _: os.environ.update(NOW=os.environ["NOW"] + "0")
    )
    monkeypatch.setattr(process, "time", clock)
    monkeypatch.setenv("NOW", "1")
    monkeypatch.chdir(tmp_path)

    def train(statement: str):
        return simulate(sites(write(tmp_path, f"import os\n{statement}\n{LINE}"))).state_dict()

    assert train("os.makedirs(os.environ['NOW'])") == {"weight": 4}
    with pytest.raises(OperatorError, match=r"exist_ok=True: FileExistsError.*line 2"):
        train("os.makedirs('fixed')")
    assert train("os.makedirs('fixed', exist_ok=True)") == {"weight": 4}


def test_a_closed_script_deletes_its_temporary_folders_and_saves_nothing(tmp_path: Path):
    start = f"import os, tempfile\nfolder = tempfile.TemporaryDirectory(dir='{tmp_path}')\n"
    script = Script(write(tmp_path, f"{start}try:\n{indent(LINE, ' ')}finally:\n os.mkdir('{tmp_path}/saved')"))
    script.model()
    assert len([*tmp_path.iterdir()]) == 2
    script.close()
    assert [path.name for path in tmp_path.iterdir()] == ["train.py"]


def test_an_ignored_setting_and_a_late_start_are_named(tmp_path: Path, caplog):
    alone(tmp_path, LINE.replace("range(4)", "range(2, 4)"), train={"lr": 0.5})
    assert "starts at epoch 2: if it has resumed" in caplog.text
    assert "ignores train.lr: set its arguments" in caplog.text


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("murmur.epochs(range(4), model, 10)", "range(4)", r"does not join a run.*murmur\.epochs\(range"),
        ("range(4)", "range(3)", "need 4 epochs, and the script has 3: set rounds = 3"),
        ("range(4)", "4", r"write range\(4\)"),
        ("model, 10", "model, iter([])", "give murmur.epochs the number of examples"),
        ("model, 10", "model, 10, evaluate=lambda: 0.5", 'evaluate=lambda: {"accuracy"'),
        ("model = ", "open('gone.csv')\nmodel = ", r"FileNotFoundError.*train\.py, line 5.*`open\('gone\.csv'\)`"),
        ("model = ", "import argparse; argparse.ArgumentParser().error('no --data')\nmodel = ", "error: no --data"),
        ("for epoch in ", "for epoch in [] and ", "ended without reaching murmur.epochs"),
    ],
)
def test_a_mistake_is_explained(old: str, new: str, message: str, tmp_path: Path):
    with pytest.raises(OperatorError, match=message):
        alone(tmp_path, LINE.replace(old, new), rounds=4)


def test_only_the_scripts_own_exit_is_blamed_on_it(tmp_path: Path):
    with pytest.raises(OperatorError, match="has exited: no more data"):
        alone(tmp_path, LINE + "    raise SystemExit('no more data')\n")

    interrupt = f"os.kill({os.getpid()}, signal.SIGUSR1)"
    keep_stepping = "for _ in range(500): time.sleep(0.01); optimizer.step()"
    previous_handler = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(143))  # as a simulation's for SIGTERM
    try:
        with pytest.raises(SystemExit):
            alone(tmp_path, f"import os, signal, time\n{LINE}    {interrupt}\n    {keep_stepping}\n")
    finally:
        signal.signal(signal.SIGUSR1, previous_handler)


def test_fedprox_is_refused_without_an_optimizer(tmp_path: Path):
    by_hand = LINE.replace("optimizer.step()", "model.weight.data += 1")
    assert alone(tmp_path, by_hand).state_dict() == {"weight": 4}
    with pytest.raises(OperatorError, match="use FedAvg"):
        alone(tmp_path, by_hand, strategy=murmur.fedprox(0.1))


TWO_HEADS = """
import torch
import murmur

model = torch.nn.ParameterDict({name: torch.nn.Parameter(torch.zeros(1)) for name in ("rare", "usual")})
model["frozen"] = torch.nn.Parameter(torch.ones(1), requires_grad=False)
optimizer = torch.optim.SGD([{"params": [model["rare"], model["usual"]]}], 0.1)
optimizer.add_param_group({"params": [model["frozen"]], "weight_decay": 1.0})
for epoch in murmur.epochs(range(1), model, 10):
    for name in ["rare"] + ["usual"] * 9:
        optimizer.zero_grad()
        (model[name] - 5).square().sum().backward()
        optimizer.step()
"""


class TwoHeads(torch.nn.Module):
    """The model of `TWO_HEADS`, for a task whose rows are all the same."""

    def __init__(self) -> None:
        super().__init__()
        self.rare = torch.nn.Parameter(torch.zeros(1))
        self.usual = torch.nn.Parameter(torch.zeros(1))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        is_first_step = not self.rare.item()
        return inputs * (self.rare if is_first_step else self.usual)


class TwoHeadsTask:
    criterion = torch.nn.MSELoss()
    model = TwoHeads

    def data(self, split: str):
        return torch.utils.data.TensorDataset(torch.ones(10, 1), torch.full((10, 1), 5.0)) if split == "train" else None


@pytest.mark.release
def test_fedprox_pulls_a_rarely_used_head_back_in_a_script_as_in_a_task(tmp_path: Path):
    of_script = alone(tmp_path, TWO_HEADS, strategy=murmur.fedprox(1.0)).state_dict()
    settings = {"strategy": murmur.fedprox(1.0), "train": {"lr": 0.1, "batch_size": 1}, "rounds": 1}
    of_task = simulate([TwoHeadsTask()], backend="sequential", **settings).state_dict()

    assert of_script["rare"].item() == pytest.approx(0.9**9)  # one step of 1, and nine pulls of a tenth
    assert of_script.pop("frozen") == 1
    assert largest_difference(of_script, of_task) < 1e-6


@pytest.mark.release
def test_fedprox_gives_sparse_adam_no_dense_gradient():
    tables = [torch.nn.Embedding(2, 1, sparse=True) for _ in range(2)]
    weights = [table.weight for table in tables]
    before = [weight.detach().clone() for weight in weights]
    with applying(Proximal(weights, mu=1.0)):
        tables[0](torch.tensor(0)).sum().backward()
        torch.optim.SparseAdam(weights, 0.5).step()
    assert (before[0] - weights[0]).flatten().tolist() == pytest.approx([0.5, 0])
    assert weights[1].equal(before[1])


@pytest.mark.slow
def test_fedprox_pulls_as_hard_if_a_fused_optimizer_removes_the_loss_scale(tmp_path: Path):
    source = """
import torch
import murmur

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), 1.0, fused=True)
scaler = torch.amp.GradScaler("cpu")
for epoch in murmur.epochs(range(1), model, 10):
    for step in range(2):
        optimizer.zero_grad()
        scaler.scale(-model.weight.sum()).backward()
        scaler.step(optimizer)
        scaler.update()
"""
    history = alone(tmp_path, source, strategy=murmur.fedprox(0.25))
    assert history.state_dict()["weight"].item() == pytest.approx(1 + (1 - 0.25))


@pytest.mark.slow
def test_neither_weights_nor_moments_pass_through_the_engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    requests_with_tensors = set()
    ask = process.ScriptProcess.ask

    def record(self, request, while_waiting=lambda: None, **arguments):
        answer = ask(self, request, while_waiting, **arguments)
        if pack_state([arguments, answer], "")[1]:
            requests_with_tensors.add(request)
        return answer

    monkeypatch.setattr(process.ScriptProcess, "ask", record)
    history = alone(tmp_path, LINE.replace("SGD", "Adam"))
    assert history.state_dict()["weight"].item() == pytest.approx(4)
    assert requests_with_tensors == {"parts"}  # for the first model


@pytest.mark.slow
def test_a_changed_buffer_that_no_update_has_is_refused(tmp_path: Path):
    with_mask = LINE.replace("optimizer = ", "model.register_buffer('mask', torch.tensor(True))\noptimizer = ")
    with pytest.raises(OperatorError, match="training changed 'mask'"):
        alone(tmp_path, with_mask + "    model.mask.fill_(False)\n")


def test_an_evaluation_gives_the_model_its_own_weights_back():
    model = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Linear(1, 1))
    model[1].weight = model[0].weight
    tensors = ModelTensors(model)
    tensors.follow(model.state_dict())
    own = tensors.copy()
    version = {"0.weight": torch.tensor([[7.0]]), "0.bias": own["0.bias"], "control/0.bias": torch.zeros(1)}

    with tensors.replaced_by(version):
        assert model[1].weight == 7
        model[0].bias.data += 1
        model[1].bias.data += 1
    assert tensors.copy() == own

"""A script validates and saves shared models, and runs the code after its loop once."""

from contextlib import suppress
from pathlib import Path

import psutil
import pytest

import murmur
from murmur import Script, simulate
from murmur.protocol.errors import OperatorError
from tests.scripts import write

pytestmark = pytest.mark.slow

# An epoch adds the site's argument to the weight. With the sites 1 and 3, version n has the weight 2n.
SET_UP = """
import copy, sys, torch, murmur

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), float(sys.argv[1]) / 2)
loader = torch.utils.data.DataLoader([0, 1])

def step():
    optimizer.zero_grad()
    (-model.weight.sum()).backward()
    optimizer.step()

def train():
    for _ in loader:
        step()

def note(*values):
    with open(f"notes-{sys.argv[1]}", "a") as file:
        print(*values or [model.weight.item()], file=file)
"""
LOOP = "for epoch in murmur.epochs(range(4), model, loader):\n    train()\n"
BEST = f"""
best, lowest, errors = None, 99, []
{LOOP}
    model.eval()
    errors.append(abs(model.weight.item() - 2))
    if errors[-1] < lowest:
        best, lowest = copy.deepcopy(model.state_dict()), errors[-1]
model.load_state_dict(best)
note(model.weight.item(), *errors)
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)


def final_weight(source: str, **settings) -> float:
    file = write(Path(), SET_UP + source)
    settings = {"strategy": {"name": "fedavg"}} | settings
    return float(simulate({site: Script(file, site) for site in "13"}, **settings).state_dict()["weight"])


def notes(site: int = 1) -> list[float]:
    return [*map(float, Path(f"notes-{site}").read_text().split())]


@pytest.mark.parametrize(("settings", "weight"), [({"by_client": True}, 8), ({"rounds": 2}, 4)])
def test_the_rest_runs_once_with_the_final_model(settings: dict, weight: int):
    assert final_weight(LOOP + "note()", **settings) == weight
    assert notes(1) == notes(3) == [weight]


WRAPPER = """
class Prefetcher:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        yield from [*self.loader]

loader = Prefetcher(loader)
"""
# Loops whose epochs add the same as `train()`, and that end their rounds without any help.
FITTING_LOOPS = {
    "loader": LOOP,
    "number": LOOP.replace("loader", "2"),
    "new loader": LOOP.replace("loader", "loader.dataset").replace("train()", "for _ in type(loader)([0, 1]): step()"),
    "prefetcher": WRAPPER + LOOP,
    "break": LOOP.replace("train()", "for i in loader:\n        step()\n        if i == 1: break"),
    "zip": LOOP.replace("train()", "for _ in zip(range(2), loader): step()"),
    "measures first": LOOP.replace("train()", "first = iter(loader); next(first); [*loader]; train()"),
    "measures within": LOOP.replace("train()", "for _ in loader: step(); [*loader]"),
    "explicit": LOOP.replace("train()", "for _ in loader: pass\n    step(); step(); murmur.synchronize()"),
}


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("name", FITTING_LOOPS)
def test_the_lines_after_the_training_have_the_shared_model(name: str, caplog):
    assert final_weight(FITTING_LOOPS[name] + "    note()") == 8
    assert notes() == [2, 4, 6, 8]
    assert not caplog.text


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("use", ["model.eval()", "torch.no_grad()(model)(torch.ones(1))"])
def test_a_validation_without_a_loader_is_told_where_to_synchronize(use: str, caplog):
    loop = LOOP.replace("loader", "2").replace("train()", f"step(); step()\n    {use}")
    assert final_weight(loop + "    note()") == 8
    assert notes() == [1, 3, 5, 7]
    assert "line 23: the script uses this site's own model" in caplog.text
    assert "call murmur.synchronize() once in each epoch, after its last step in train.py, line 22" in caplog.text


@pytest.mark.release
def test_a_step_after_the_last_batch_counts_in_the_next_round(caplog):
    accumulating = "step()\n        optimizer.zero_grad(); (-model.weight.sum()).backward()\n    optimizer.step()"
    loop = LOOP.replace("train()", f"for _ in loader:\n        {accumulating}")
    assert final_weight(loop + "    note()") == 11
    assert notes() == [2, 5, 8, 11]
    assert not caplog.text


@pytest.mark.release
def test_an_epoch_with_two_loops_loses_no_step_and_is_told_where_to_synchronize(caplog):
    assert final_weight(LOOP + "    train()") == 16
    assert "line 12: the script trains after its round" in caplog.text

    with pytest.raises(OperatorError, match="the model lacks 2 steps"):
        final_weight(LOOP + "    train()", rounds=1)
    assert final_weight(LOOP + "    train(); murmur.synchronize()", rounds=1) == 4


@pytest.mark.release
def test_a_call_before_the_last_step_is_named_and_loses_no_step(caplog):
    assert final_weight(LOOP + "    murmur.synchronize(); train()") == 16
    assert "line 12: the script trains after its round" in caplog.text


FIT = "def fit():\n    for epoch in murmur.epochs(range(2), model, loader):\n        train(); note()\n"


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("source", [LOOP + LOOP, FIT + "fit()\nprint()\nfit()"], ids=["two loops", "two calls"])
def test_a_second_loop_is_refused_before_the_first_round(source: str):
    with pytest.raises(OperatorError, match=r"line 2\d starts a second training"):
        final_weight(source)
    assert not Path("notes-1").exists()


@pytest.mark.release
def test_a_second_loop_that_only_shows_at_the_end_fails_the_run(caplog):
    assert final_weight(FIT + "fit()\nif sys.argv[1] == 'tune':\n    fit()") == 4
    assert not caplog.text

    with pytest.raises(OperatorError, match="starts a second training"):
        final_weight(FIT + "for fold in range(2):\n    fit()")
    assert "train.py, line 24: the run fails at its end if this loop" in caplog.text


@pytest.mark.release
def test_one_loop_can_warm_up_and_then_fine_tune():
    tune = "if epoch == 2:\n        optimizer.param_groups[0]['lr'] /= 2\n    train()"
    assert final_weight(LOOP.replace("train()", tune)) == 6


def test_a_validation_within_an_epoch_ends_no_round():
    assert final_weight(LOOP.replace("train()", "step(); model.eval(); note(); step()")) == 8
    assert notes() == [0.5, 2.5, 4.5, 6.5]


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("steps", ["model.weight.data *= 0; model.eval()", "model.eval(); model.weight.data *= 0"])
def test_weights_that_are_swapped_for_a_validation_are_not_trained_or_sent(steps: str):
    swap = f"    own = model.weight.item(); {steps}; model.weight.data += own"
    assert final_weight(LOOP.replace("train()", "note(); train()") + swap) == 8
    assert notes() == [0, 2, 4, 6]


IN_OBJECT = "import types; stopper = types.SimpleNamespace()" + BEST.replace("lowest", "stopper.best_error")
AS_TENSOR = BEST.replace("), errors[-1]", "), torch.tensor(errors[-1])")


@pytest.mark.release
@pytest.mark.parametrize("source", [BEST, IN_OBJECT, AS_TENSOR], ids=["variable", "object", "tensor"])
def test_the_best_model_survives_a_restart(source: str):
    def interrupt(finished) -> None:
        if finished.n == 3:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        final_weight(source, store="store", on_round=interrupt)
    assert final_weight(source, store="store", resume=murmur.interrupted_history().run) == 8
    assert notes() == [2, 0, 2, 4, 6]


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("use", ["pass", "model.eval()"])
def test_a_script_that_stops_early_ends_once_with_that_rounds_model(use: str):
    assert final_weight(f"{LOOP}    {use}\n    if epoch >= 1:\n        break\nnote()") == 8
    assert notes() == [4]


def test_a_script_that_stops_before_it_trains_is_named_and_trains_again(caplog):
    loop = LOOP.replace("train()", "if bad_epochs == 2:\n        break\n    train(); bad_epochs += 1")
    assert final_weight("bad_epochs = 0\n" + loop) == 6
    assert "has sent no change" in caplog.text


def test_a_scripts_own_processes_end_with_it():
    final_weight("import subprocess; note(subprocess.Popen(['sleep', '600']).pid)\n" + LOOP)
    with suppress(psutil.NoSuchProcess):
        child = psutil.Process(int(notes()[0]))
        assert child.status() == psutil.STATUS_ZOMBIE or child.wait(60) is None


def test_a_checkpoint_from_the_middle_of_a_round_is_named(caplog):
    final_weight(LOOP + "    torch.save(model.state_dict(), 'best.pt')", train={"epochs": 2})
    assert "train.py, line 23: the script saves or loads weights that may be one site's own" in caplog.text


def test_a_rehearsal_replaces_no_checkpoint_and_does_not_end():
    Path("best.pt").write_text("earlier")
    Path("mean").write_text("earlier")
    save = "mean = murmur.shared(1); open('mean', 'w').write('own'); assert open('mean').read() == 'own'\n"
    script = Script(write(Path(), SET_UP + save + LOOP + "    torch.save(model, 'best.pt')\nnote()"), "1")
    script.rehearse()
    simulate([script])
    assert Path("best.pt").read_text() == Path("mean").read_text() == "earlier"
    assert not Path("notes-1").exists()


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(("code", "text"), [("1 / 0", "ZeroDivisionError"), ("import os; os._exit(3)", "status 3")])
def test_an_error_after_the_loop_does_not_fail_the_run(code: str, text: str, caplog):
    assert final_weight(LOOP + code) == 8
    assert "the code after the script's loop has failed" in caplog.text
    assert text in caplog.text


def test_an_error_in_the_loop_keeps_its_class():
    with pytest.raises(ZeroDivisionError):
        final_weight(LOOP + "    model.eval(); 1 / 0")


@pytest.mark.release
def test_each_start_has_its_own_libraries_and_a_divided_script_starts_once_for_each_site():
    start = "assert not hasattr(torch, 'app'); torch.app = note(0)\n"
    start += "loader = torch.utils.data.DataLoader([*range(8)], shuffle=True)\n"
    simulate(write(Path(), SET_UP + start + LOOP), clients=4, options={"args": "1"})
    assert len(notes()) == 4 + 1  # one more shows that two starts have the same data


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    ("loss", "targets", "expected"),
    [
        ("MSELoss", [8, -6], {"loss": 2, "mae": 1}),
        ("BCEWithLogitsLoss", [1, 1], {"loss": 4, "accuracy": 0.5}),
    ],
)
def test_test_data_gives_the_shared_models_metrics(loss: str, targets: list[int], expected: dict):
    test = f"test = (torch.tensor([[1.0], [-1.0]]), torch.tensor({targets}))\n"
    loop = f"""
loader = torch.utils.data.DataLoader([(torch.ones(1), torch.ones(1))] * 2)
for epoch in murmur.epochs(range(4), model, loader, test=test):
    for x, y in loader:
        torch.nn.{loss}()(model(x), y).backward()
        step()
"""
    file = write(Path(), SET_UP + test + loop)
    history = simulate({site: Script(file, site) for site in "13"}, strategy={"name": "fedavg"})
    assert history.final == pytest.approx(expected, abs=1e-3)

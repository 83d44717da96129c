"""`murmur.join` takes an Ignite engine. `test_divided_epochs.py` has its restarts and its missed rounds."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from murmur import Script, simulate
from murmur.protocol.errors import OperatorError
from tests.auto import SCRIPT, plain_auto
from tests.scripts import largest_difference, write

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # other libraries' own warnings

HEAD = SCRIPT.partition("for epoch")[0] + "from safetensors.torch import save_file\n"
ENGINE = """
from ignite.engine import Engine, Events

def step(engine, batch):
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(batch[0]), batch[1]).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 6.0)
    optimizer.step()

trainer = murmur.join(Engine(step))
trainer.add_event_handler(Events.EPOCH_COMPLETED, lambda: save_file(model.state_dict(), f"epoch-{site}"))
trainer.add_event_handler(Events.COMPLETED, lambda: save_file(model.state_dict(), f"final-{site}"))
trainer.run(loader, max_epochs=3)
"""
MONAI = """
from monai.engines import SupervisedEvaluator, SupervisedTrainer
from monai.engines.utils import IterationEvents
from monai.handlers import ValidationHandler
from ignite.engine import Events

evaluator = SupervisedEvaluator("cpu", DataLoader(dataset, 4), model, decollate=False)
evaluator.add_event_handler(Events.COMPLETED, lambda: save_file(model.state_dict(), f"epoch-{site}"))
trainer = SupervisedTrainer(
    "cpu", 3, loader, model, optimizer, torch.nn.MSELoss(), train_handlers=[ValidationHandler(1, evaluator)]
)
clip = lambda: torch.nn.utils.clip_grad_norm_(model.parameters(), 6.0)
trainer.add_event_handler(IterationEvents.BACKWARD_COMPLETED, clip)
murmur.join(trainer).run()
save_file(model.state_dict(), f"final-{site}")
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)


def run(source: str, **settings):
    file = write(Path.cwd(), HEAD + source)
    return simulate({f"site-{site}": Script(file, [site]) for site in range(3)}, **settings)


@pytest.mark.parametrize("source", [ENGINE, pytest.param(MONAI, marks=pytest.mark.monai)], ids=["Ignite", "MONAI"])
def test_an_engine_trains_as_a_plain_loop_and_its_handlers_have_the_shared_model(source: str):
    weights = run(source, rounds=3).state_dict()
    assert largest_difference(weights, plain_auto()) < 1e-5
    for file in ("epoch-0", "epoch-2", "final-0", "final-2"):
        assert torch.equal(load_file(file)["bias"], weights["bias"])


@pytest.mark.release
@pytest.mark.parametrize(("length", "rounds"), [("max_epochs=3, epoch_length=5", 3), ("max_iters=100", 50)])
def test_an_engine_with_its_own_length_has_whole_epochs(length: str, rounds: int):
    file = write(Path.cwd(), HEAD + ENGINE.replace("max_epochs=3", length))
    history = simulate({f"site-{name}": Script(file, [0]) for name in "ab"}, strategy={"name": "fedavg"})
    assert len(history.rounds) == rounds
    assert torch.equal(load_file("final-0")["bias"], history.state_dict()["bias"])


@pytest.mark.release
def test_an_engine_that_stops_early_still_trains_the_other_rounds(caplog):
    stopping = "trainer.add_event_handler(Events.EPOCH_COMPLETED(once=1), trainer.terminate)\ntrainer.run"
    history = run(ENGINE.replace("trainer.run", stopping), rounds=3)
    assert "has left its loop" in caplog.text
    assert largest_difference(history.state_dict(), plain_auto()) < 1e-5


@pytest.mark.release
def test_a_model_in_no_variable_is_refused():
    with pytest.raises(OperatorError, match="keep it and its optimizer in variables"):
        run(ENGINE.replace("trainer.run", "del model\ntrainer.run"))

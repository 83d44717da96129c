"""The trainers of Lightning and Hugging Face keep their optimizer and schedule over rounds and restarts."""

import runpy
import sys
from contextlib import closing
from pathlib import Path

import pytest
from safetensors.torch import load_file

import murmur
from murmur import Script, simulate
from murmur.engine.model.local_state import load_model
from murmur.protocol.errors import OperatorError
from tests.scripts import EXAMPLES, largest_difference, without_shuffling, write

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # other libraries' own warnings

TRAINERS = ("with_lightning.py", "with_hugging_face.py")
BY_STEPS = {"max_epochs=args.epochs": "max_steps=12", "num_train_epochs=args.epochs": "max_steps=12"}


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("by_steps", [False, True])
@pytest.mark.parametrize("name", TRAINERS)
def test_one_site_equals_the_script_alone(name: str, by_steps: bool, tmp_path: Path, monkeypatch, caplog):
    file = without_shuffling(name, tmp_path)
    for old, new in BY_STEPS.items() if by_steps else ():
        file.write_text(file.read_text().replace(old, new))
    monkeypatch.setattr(sys, "argv", [name, "--epochs", "3"])
    expected = runpy.run_path(str(file))["model"].state_dict()

    history = simulate({"a": Script(file, epochs=3)}, train={"epochs": 5 if by_steps else 1})
    assert len(history.rounds) == 3
    assert largest_difference(history.state_dict(), expected) < 1e-5
    assert history.final["accuracy"] != history.versions[0]["accuracy"]
    assert all("overfits" in record.message for record in caplog.records if record.name.startswith("murmur"))


@pytest.mark.release
@pytest.mark.parametrize("name", TRAINERS)
def test_restarted_trainers_give_the_same_model_with_fedprox(name: str, tmp_path: Path):
    settings = {"clients": 2, "options": {"epochs": 3, "batch-size": 128}, "strategy": murmur.fedprox(1.0)}

    def interrupt(_) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        simulate(EXAMPLES / name, store="store", on_round=interrupt, **settings)
    resumed = simulate(EXAMPLES / name, store="store", resume=murmur.interrupted_history().run, **settings).state_dict()
    assert largest_difference(resumed, simulate(EXAMPLES / name, **settings).state_dict()) == 0
    assert largest_difference(resumed, simulate(EXAMPLES / name, **settings | {"strategy": None}).state_dict()) > 1e-3


@pytest.mark.release
def test_lightning_is_started_again_after_early_stopping(tmp_path: Path, caplog):
    stop = "callbacks=lightning.pytorch.callbacks.EarlyStopping('accuracy', stopping_threshold=2), logger"
    source = (EXAMPLES / "with_lightning.py").read_text().replace("logger", stop)
    source = source.replace("self.log(", "self.trainer.sanity_checking or self.log(")
    history = simulate({"a": Script(write(tmp_path, source), epochs=2)})
    assert history.versions[2]["accuracy"] > history.versions[1]["accuracy"] > 0.5
    assert caplog.text.count("has left its loop") == 1


@pytest.mark.release
@pytest.mark.parametrize("name", TRAINERS)
def test_a_trainer_ends_with_the_shared_model_and_predicts_its_validation_data(name: str, tmp_path: Path):
    source = (EXAMPLES / name).read_text()
    source = source.replace("logger", "callbacks=lightning.pytorch.callbacks.EMAWeightAveraging(decay=0.9), logger")
    file = write(tmp_path, f"{source}\nimport safetensors.torch\nsafetensors.torch.save_model(model, 'final')")
    for rounds in (1, 2):  # the run ends before the trainer, or with it
        history = simulate(file, clients=2, rounds=rounds, options={"epochs": 2})
        assert largest_difference(load_file("final"), history.state_dict()) == 0

    with closing(Script(file)) as script:
        predictions = script.predict(load_model(script, history.model))
    assert predictions.chosen[predictions.actual == 1].mean() == pytest.approx(history.final["accuracy"])


TRAINER = """
import sys, torch, murmur
from transformers import Trainer, TrainerCallback, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        if self.training and len(x) > 8:
            raise RuntimeError("CUDA out of memory.")
        return {"loss": super().forward(x).square().mean()}

class Stream(torch.utils.data.IterableDataset):
    def __len__(self):
        return len(rows)

    def __iter__(self):
        return iter(rows)

class Stop(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_save = control.should_training_stop = state.global_step == 3

def trainer_for(data, callbacks=None, **changes):
    settings = dict(per_device_train_batch_size=8, num_train_epochs=3, save_strategy="no", use_cpu=True) | changes
    return Trainer(Model(1, 1), TrainingArguments("out" + sys.argv[-1], **settings), None, data, callbacks=callbacks)

rows = [{"x": torch.ones(1), "labels": 0}] * 64
"""


def two_trainers(source: str, folder: Path):
    file = write(folder, TRAINER + source)
    return simulate({name: Script(file, [name]) for name in "ab"}, strategy={"name": "auto"})


@pytest.mark.release
def test_a_stream_with_a_length_gets_the_steps_of_pooled_training(tmp_path: Path):
    two_trainers(
        "steps = murmur.join(trainer_for(Stream())).train().global_step\nopen('steps', 'w').write(str(steps))", tmp_path
    )
    assert Path("steps").read_text() == "48"


@pytest.mark.release
def test_a_search_for_the_batch_size_is_refused_once_it_starts_again(tmp_path: Path):
    source = "murmur.join(trainer_for(rows, auto_find_batch_size=True, per_device_train_batch_size=10)).train()"
    with pytest.raises(OperatorError, match="auto_find_batch_size has started the training again"):
        two_trainers(source, tmp_path)
    assert len(two_trainers(source.replace("size=10", "size=8"), tmp_path).rounds) == 6


@pytest.mark.release
def test_a_trainer_that_resumes_within_an_epoch_is_refused(tmp_path: Path):
    source = "trainer_for(rows, [Stop()]).train()\nmurmur.join(trainer_for(rows)).train(resume_from_checkpoint=True)"
    with pytest.raises(OperatorError, match="train without resume_from_checkpoint"):
        two_trainers(source, tmp_path)


@pytest.mark.release
def test_lightnings_stochastic_weight_averaging_is_switched_off_and_named(tmp_path: Path, caplog):
    averaging = "callbacks=lightning.pytorch.callbacks.StochasticWeightAveraging(0.3, 1), logger"
    file = write(tmp_path, (EXAMPLES / "with_lightning.py").read_text().replace("logger", averaging))
    averaged = simulate({"a": Script(file, epochs=3)}).state_dict()
    assert "weight averaging" in caplog.text
    plain = simulate({"a": Script(EXAMPLES / "with_lightning.py", epochs=3)}).state_dict()
    assert largest_difference(averaged, plain) == 0


@pytest.mark.release
def test_the_short_pass_of_a_check_has_a_validation_for_early_stopping(tmp_path: Path):
    stop = "callbacks=lightning.pytorch.callbacks.EarlyStopping('accuracy'), logger"
    script = Script(write(tmp_path, (EXAMPLES / "with_lightning.py").read_text().replace("logger", stop)), epochs=2)
    script.limit_examples(40)
    assert len(simulate({"a": script}).rounds) == 2


WITH_DATA_MODULE = """
import lightning, torch, murmur
from torch.utils.data import DataLoader, TensorDataset

class Data(lightning.LightningDataModule):
    def setup(self, stage):
        self.rows = TensorDataset(torch.randn(24, 2))

    def train_dataloader(self):
        return DataLoader(self.rows, 4)

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        return self.layer(batch[0]).mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

trainer = murmur.join(lightning.Trainer(max_epochs=1))
data = Data(); trainer.fit(Model(), data)
"""


@pytest.mark.release
def test_an_unshuffled_loader_of_a_data_module_is_divided(tmp_path: Path):
    with closing(Script(write(tmp_path, WITH_DATA_MODULE))) as script:
        script.take_share(0, 3)
        assert len(script.data("train")) == 8


@pytest.mark.release
def test_simulated_clients_keep_their_csv_logs_apart(tmp_path: Path, caplog):
    source = WITH_DATA_MODULE.replace("max_epochs=1", "max_epochs=1, logger=lightning.pytorch.loggers.CSVLogger('.')")
    logging = "import os; trainer.logger.log_metrics({f'of_{os.getpid()}': 1}); trainer.logger.save()"
    simulate(write(tmp_path, source + logging), clients=3, strategy={"name": "fedavg"})
    assert "has failed" not in caplog.text
    assert sorted(file.name for file in tmp_path.rglob("*.csv")) == ["metrics-1.csv", "metrics-2.csv", "metrics.csv"]

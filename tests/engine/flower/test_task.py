"""The adapter for Flower's ClientApp. Its app fits y = 2 x to x = 1 … 4: a step changes w to w - lr 15 (w - 2)."""

import os
import threading
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"

from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod

from murmur.clients.trainer.trainer import Trainer, TrainerFailed
from murmur.engine.flower.settings import AppSettings
from murmur.engine.flower.state import read_state, write_state
from murmur.engine.flower.task import FlowerTask
from murmur.engine.model.files import initial_model, write_tensors
from murmur.engine.task.job import Cancelled, Job, JobProgress
from murmur.engine.task.task import load_task
from murmur.engine.training.loop import run_job
from murmur.protocol.algorithms import CustomAlgorithm
from murmur.protocol.errors import OperatorError
from murmur.protocol.flower_messages import FlowerMessages
from murmur.protocol.recipes.privacy import Dp
from murmur.protocol.recipes.training import Train

APPS = Path(__file__).parents[1] / "flower_apps.py"
APP = f"flower:{APPS}:app"
RANDOM_SERVER = """
import torch
from flwr.app import ArrayRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

app = ServerApp()

@app.main()
def main(grid, context):
    FedAvg().start(grid, ArrayRecord({"weight": torch.rand(1)}), num_rounds=1)
"""


@pytest.fixture
def job(tmp_path: Path) -> Job:
    """From w = 0, one step of lr 0.01: w becomes 0.3."""
    initial_model(load_task(APP, {"initial": f"{APPS}:FIRST"}), 0, tmp_path / "model")
    return Job(
        id="job",
        kind="train",
        model=tmp_path / "model",
        update=tmp_path / "update",
        train=Train(lr=0.01, epochs=1),
        mu=0.0,
        metrics=("loss",),
        seed=3,
        round=5,
        client="north",
    )


def test_an_update_is_what_the_app_trained_minus_what_came(job: Job):
    result = run_job(load_task(APP, {}), job)
    assert load_file(job.update)["weight"].item() == pytest.approx(0.3, rel=1e-6)
    assert (result.examples, result.steps) == (4, 1)
    assert result.metrics["train_loss"] == (0.0, 4.0)
    # of the incoming version, created in round 4, over 2 examples: the mean of 4 x^2 is 30
    assert result.metrics["eval_loss"] == result.metrics["loss"] == (60.0, 2.0)
    assert result.metrics["server-round"] == (8.0, 2.0)


def test_a_data_contract_is_refused_instead_of_ignored(job: Job):
    with pytest.raises(OperatorError, match="can't have a data contract"):
        load_task(APP, {"contract": {"labels": [0, 1]}})
    on_task, on_app = load_task(APP, {}), load_task(APP, {})
    on_task.contract = on_app.app.contract = {"labels": [0, 1]}
    for task in (on_task, on_app):
        with pytest.raises(OperatorError, match="can't have a data contract"):
            run_job(task, job)


@pytest.mark.parametrize(
    "asked",
    [{"algorithm": "scaffold"}, {"algorithm": "fednova"}, {"custom": CustomAlgorithm(name="feddyn", sha256="0" * 64)}],
)
def test_algorithms_that_change_local_training_are_refused(job: Job, asked: dict[str, Any]):
    with pytest.raises(OperatorError, match=r"does not support (SCAFFOLD|FedNova)|needs Murmur's own training loop"):
        run_job(load_task(APP, {}), replace(job, **asked))


def test_an_evaluation_does_not_train(job: Job):
    result = run_job(load_task(APP, {}), replace(job, kind="evaluate"))
    assert (result.update, result.examples, result.steps) == (None, 2, 0)
    assert not job.update.exists() and not job.own_after.exists()


def test_the_sites_configuration_takes_the_place_of_the_recipes(job: Job):
    task = load_task(APP, {"config": {"lr": 0.02}, "run_config": {"local-epochs": 2}, "metrics": {"loss": "rounds"}})
    result = run_job(task, job)
    assert load_file(job.update)["weight"].item() == pytest.approx(0.6 + 0.3 * 1.4, rel=1e-6)
    assert result.steps == 2
    assert result.metrics["loss"] == result.metrics["rounds"] == (0.0, 2.0) != result.metrics["eval_loss"]


def test_what_the_app_keeps_goes_to_its_next_job_through_a_file(job: Job, tmp_path: Path):
    task = load_task(APP, {})
    run_job(task, job)
    kept = job.own_after.rename(tmp_path / "kept")
    result = run_job(task, replace(job, round=6, own=kept))
    assert result.metrics["rounds"] == (2.0, 2.0)
    assert read_state(job.own_after)["seen"]["rounds"] == [5, 6]
    run_job(task, replace(job, round=6, own=kept))  # a retry starts from the same state
    assert read_state(job.own_after)["seen"]["rounds"] == [5, 6]


def test_a_state_is_read_as_it_was_written(tmp_path: Path):
    state = RecordDict(
        {
            "numbers": MetricRecord({"a": 1, "b": [0.1, float("inf")]}),
            "heads": ArrayRecord(
                {"z": Array(np.float16([[1, 2]])), "a": Array(np.array(3.5)), "e": Array(np.empty(0))}
            ),
            "words": ConfigRecord({"s": "ü", "raw": b"\0\xff", "raws": [b"", b"x"], "on": True, "none": []}),
            "empty": ArrayRecord(),
        }
    )
    write_state(tmp_path / "state", state)
    again = read_state(tmp_path / "state")
    assert [*again] == [*state] and [*again["heads"]] == ["z", "a", "e"]
    assert again == state
    assert again["heads"]["a"].numpy().shape == ()


@pytest.mark.parametrize(
    ("fault", "words"),
    [
        ("error", "answered train with error 7: no data today"),
        ("nothing", "train function gave a NoneType, not a Message"),
        ("no weight", "must answer train with one MetricRecord that has 'num-examples'"),
        ("half an example", "num-examples = 0.5: a whole number"),
        ("no example", "trained on no example"),
        ("no arrays", "one ArrayRecord, and not with 0"),
        ("another name", "'bias' is in one of them only"),
        ("another shape", r"'weight' as \[1, 2\], but received it as \[1, 1\]"),
        ("not finite", r"NaN or infinity \('weight'\)"),
    ],
)
def test_an_answer_that_no_update_can_be_made_of_is_refused_with_words(job: Job, fault: str, words: str):
    with pytest.raises(OperatorError, match=words):
        run_job(load_task(APP, {"node_config": {"fault": fault}}), job)
    assert not job.update.exists()


def test_local_differential_privacy_is_refused_before_anything_is_charged(job: Job):
    private = replace(job, kind="inspect", dp=Dp(mode="local"))
    with pytest.raises(OperatorError, match="a Flower app does not support local differential privacy"):
        run_job(load_task(APP, {}), private)


def test_a_model_in_bfloat16_is_refused(job: Job):
    save_file({"weight": torch.zeros(1, 1, dtype=torch.bfloat16)}, job.model)
    with pytest.raises(OperatorError, match="'weight' in BF16"):
        run_job(load_task(APP, {}), job)


def test_a_list_of_arrays_keeps_its_order(job: Job):
    """Their names are 0 … 11, which files sort as strings."""
    task = load_task(f"flower:{APPS}:many", {"initial": f"{APPS}:twelve"})
    initial_model(task, 0, job.model)
    assert run_job(task, job).metrics == {}  # there is no evaluate function, and training reports nothing
    assert {int(name): t.item() for name, t in load_file(job.update).items()} == {n: n for n in range(12)}


@pytest.mark.parametrize(
    ("initial", "words"),
    [
        ("", "--option initial="),
        (f"{APPS}:COUNTS", "has no mean"),
        (f"{APPS}:EMPTY", "gave a dict"),
        (f"{APPS}:raises", "TypeError"),
    ],
    ids=["none", "integers", "empty", "one that fails"],
)
def test_what_a_run_cannot_start_from_is_refused_with_words(tmp_path: Path, initial: str, words: str):
    with pytest.raises(OperatorError, match=words):
        initial_model(load_task(APP, {"initial": initial}), 0, tmp_path / "model")


@pytest.mark.parametrize(
    ("reference", "words"),
    [
        (f"flower:{APPS}:net", "not a flwr.clientapp.ClientApp"),
        (f"flower:{APPS}:vertical", "computes between the steps train.apply, query.embed, as in vertical learning"),
        (f"flower:{APPS}:missing", "there is no 'missing'"),
        ("flower:no.such.module:app", "there is no module 'no'"),
        ("flower:/nowhere", "neither package.module:app nor an app's folder"),
    ],
)
def test_an_invalid_app_is_refused_with_a_reason(reference: str, words: str):
    with pytest.raises(OperatorError, match=words):
        load_task(reference, {})


def test_an_option_that_an_app_does_not_take_is_named():
    with pytest.raises(OperatorError, match="node_config, run_config, config, metrics"):
        load_task(APP, {"nodeconfig": {}})


def test_a_name_that_flwr_no_longer_has_is_explained(tmp_path: Path):
    (tmp_path / "gone.py").write_text("from flwr.client.workload import Workload")
    with pytest.raises(
        OperatorError, match=r"written for another release of flwr: .*flwr\.client\.workload.* installed"
    ):
        load_task(f"flower:{tmp_path / 'gone.py'}:app", {})
    (tmp_path / "moved.py").write_text(
        "from flwr.client.typing import Mod\nfrom flwr.common.typing import UserConfig\n"
        "from flwr.clientapp import ClientApp\napp = ClientApp()\napp.train()(lambda m, c: m)"
    )
    assert load_task(f"flower:{tmp_path / 'moved.py'}:app", {})


# Apps with a client_fn


def test_an_app_with_client_fn_trains_from_a_list_of_arrays(job: Job):
    """Its mod for secure aggregation is left out: Murmur's own masks take its place."""
    task: Any = load_task(f"flower:{APPS}:earlier", {"initial": f"{APPS}:earlier_server"})
    assert task.recipe_defaults() == {"train": {"lr": 0.02}}
    initial_model(task, 0, job.model)
    result = run_job(task, replace(job, train=job.train.overriding(["lr"])))
    assert load_file(job.update)["0"].item() == pytest.approx(0.3, rel=1e-6)
    assert result.metrics["train_loss"] == (4.0, 4.0)
    assert result.metrics["loss"] == (60.0, 2.0)
    assert result.metrics["accuracy"] == (1.0, 2.0)
    assert result.metrics["ok"] == (2.0, 2.0)  # True


def test_a_module_is_a_list_for_an_app_with_client_fn(tmp_path: Path):
    (tmp_path / "nets.py").write_text("import torch\ndef net(): return torch.nn.BatchNorm1d(3)")
    task = load_task(f"flower:{APPS}:earlier", {"initial": f"{tmp_path / 'nets.py'}:net"})
    layout = initial_model(task, 0, tmp_path / "model")
    assert {t.name for t in layout.tensors} == {"0", "1", "2", "3", "4"}
    assert layout.buffers == {"2", "3", "4"}


# What an app reads


def careful(folder: Path) -> Any:
    """An app's folder, with pyproject.toml."""
    (folder / "pyproject.toml").write_text(
        f'[tool.flwr.app.components]\nclientapp = "{APPS}:careful"\nserverapp = "{APPS}:careful_server"\n'
        "[tool.flwr.app.config]\nlearning_rate = 0.25\n"
    )
    return load_task(f"flower:{folder}", {})


def test_the_apps_own_settings_are_defaults_and_the_first_model_may_go_unmeasured(
    job: Job, tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    task = careful(tmp_path)
    assert task.recipe_defaults() == {"train": {"lr": 0.25}}
    initial_model(task, 0, job.model)
    first = run_job(task, replace(job, round=1, train=Train(lr=0.5, batch_size=8, clip_norm=1.0)))
    assert first.metrics == {}
    assert "could not evaluate" not in caplog.text
    assert "never reads train.batch_size, train.clip_norm: changing this has no effect" in caplog.text
    again = run_job(task, replace(job, round=2, own=job.own_after.rename(tmp_path / "kept")))
    assert again.metrics == {"power": (3.0, 1.0)}  # which only its ServerApp sends
    assert run_job(task, replace(job, round=2, own=None)).update  # as in Flower, training does not depend on it
    assert "could not evaluate the model and continues: KeyError" in caplog.text


def test_murmurs_default_does_not_replace_the_apps_own_value(job: Job):
    """As in a run that was started without the app before any agent had reported its settings."""

    def rate_with(train: Train) -> float:
        configs: dict[str, Any] = {"project_config": {"learning_rate": 0.25}, "site_run_config": {}, "site_config": {}}
        return AppSettings(replace(job, train=train), FlowerMessages(), **configs).run_config()["learning_rate"]

    assert rate_with(Train()) == 0.25
    assert rate_with(Train().overriding(["lr"])) == 0.01


def test_a_real_site_fails_with_its_evaluation_unless_the_run_has_no_metrics(job: Job, tmp_path: Path):
    task = careful(tmp_path)
    initial_model(task, 0, job.model)
    with pytest.raises(KeyError, match=r"set metrics = \[\]"):
        run_job(task, replace(job, secret="ab" * 32))
    assert run_job(task, replace(job, secret="ab" * 32, metrics=())).update


def test_a_real_site_takes_numbers_from_a_recipe_but_no_text_or_metric_of_its_choice(job: Job, tmp_path: Path):
    task = careful(tmp_path)
    initial_model(task, 0, job.model)

    def state_after(task: Any, **messages: Any) -> Any:
        run_job(task, replace(job, round=1, secret="ab" * 32, train=Train(flower=messages)))
        return read_state(job.own_after)["trained"]["by"]

    assert state_after(task, train={"1": {"power": 5}}) == 5
    assert state_after(task, train={"1": {"power": "/a/path/of/the/admin"}}) == 3  # that of its own ServerApp
    with pytest.raises(OperatorError, match="the run asks for the metric 'age'"):
        state_after(task, train={"1": {}}, weight_key="age")
    with pytest.raises(OperatorError, match=r"sends power = 'all'.*set power in its option config"):
        state_after(task, train={"1": {"power": "all"}})
    for text in ("mmol/L", "/min", "org/model", "2026/12/31", "https://example.org/a"):
        with pytest.raises(OperatorError, match=f"sends power = '{text}'"):
            state_after(task, train={"1": {"power": text}})
    pinned = load_task(f"flower:{tmp_path}", {"config": {"power": 7}})
    assert state_after(pinned, train={"1": {"power": "all"}}) == 7


# Apps that answer queries


def test_numbers_in_an_answer_are_metrics(job: Job):
    task = load_task(f"flower:{APPS}:counts", {"node_config": {"partition-id": 2}})
    initial_model(task, 0, job.model)
    asked = replace(job, kind="evaluate", metrics=("rows",))
    assert run_job(task, asked).metrics == {"rows": (12.0, 1.0), "ages.0": (1.0, 1.0), "ages.1": (2.0, 1.0)}
    with pytest.raises(OperatorError, match=r"name none of the app's answers, which are ages\.0, ages\.1, rows"):
        run_job(task, job=replace(asked, metrics=("loss",)))
    with pytest.raises(OperatorError, match="set rounds = 0"):
        run_job(task, job)
    with pytest.raises(OperatorError, match=r"with text or settings \('documents'\), which belong to this site alone"):
        run_job(load_task(f"flower:{APPS}:texts", {}), asked)


def test_a_real_site_takes_no_setting_for_a_query_from_a_recipe(job: Job):
    task = load_task(f"flower:{APPS}:counts", {"node_config": {"partition-id": 2}})
    asked = replace(job, kind="evaluate", secret="ab" * 32, train=Train(flower={"train": {"1": {"min-age": 41}}}))
    with pytest.raises(OperatorError, match="the run sends min-age = 41"):
        run_job(task, asked)


# Several ranks


@pytest.mark.release
def test_every_rank_gets_the_message_and_rank_0_answers(job: Job, tmp_path: Path):
    """Two ranks with DDP: the mean of their gradients is that of all four rows, and 4 examples count, not 5."""
    with Trainer(APP, {}, processes=2, workdir=tmp_path) as trainer:
        result = trainer.run(job)
        assert load_file(job.update)["weight"].item() == pytest.approx(0.3, rel=1e-6)
        assert (result.examples, result.metrics["train_loss"]) == (4, (4.0, 4.0))  # 1.0, over 4
        kept = job.own_after.rename(tmp_path / "kept")
        assert trainer.run(replace(job, id="next", own=kept)).metrics["rounds"] == (2.0, 2.0)


@pytest.mark.release
def test_what_an_app_raises_is_a_failed_job_with_the_end_of_its_traceback(job: Job, tmp_path: Path):
    options = {"node_config": {"fault": "raises"}}
    with Trainer(APP, options, workdir=tmp_path) as trainer, pytest.raises(TrainerFailed) as failed:
        trainer.run(job)
    assert failed.value.kind == "LookupError"
    assert "flower_apps.py" in failed.value.detail and failed.value.detail.endswith("the drawer is empty")


@pytest.mark.release
def test_an_app_is_alive_while_it_steps_and_is_stopped_at_a_step(job: Job, tmp_path: Path):
    signs: list[JobProgress] = []
    with Trainer(APP, {"node_config": {"fault": "never ends"}}, workdir=tmp_path) as trainer:

        def on_progress(progress: JobProgress) -> None:
            if not progress.step:
                return
            signs.append(progress)
            if len(signs) == 2:
                threading.Thread(target=trainer.cancel).start()

        began = time.monotonic()
        with pytest.raises(Cancelled, match="of the app's steps"):
            trainer.run(job, on_progress)
        pids = trainer.pids
        assert pids, f"the ranks were killed after {time.monotonic() - began:.0f} s"
    assert [(sign.step, sign.steps) for sign in signs[:2]] == [(1, 0), (2, 0)]


def test_telemetry_is_off():
    from flwr.supercore import telemetry

    assert telemetry.FLWR_TELEMETRY_ENABLED == "0"


def test_a_mod_for_privacy_accepts_a_reply_in_the_order_of_a_torch_model(job: Job):
    app = ClientApp()

    @app.train(mods=[LocalDpMod(clipping_norm=10.0, sensitivity=1e-9, epsilon=1.0, delta=1e-5)])
    def train(message, context):
        arrays = ArrayRecord({"weight": Array(np.ones((1, 1), "float32")), "bias": Array(np.full(1, 2, "float32"))})
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    write_tensors({"weight": torch.zeros(1, 1), "bias": torch.zeros(1)}, job.model)
    run_job(FlowerTask(app), job)
    assert {name: round(tensor.item(), 4) for name, tensor in load_file(job.update).items()} == {"weight": 1, "bias": 2}


def test_the_seed_decides_the_first_model_of_a_server_app_that_has_run_before(tmp_path: Path):
    (tmp_path / "random_server.py").write_text(RANDOM_SERVER)
    task = load_task(APP, {"initial": f"{tmp_path}/random_server.py:app"})
    task.recipe_defaults()

    def first_model(seed: int) -> float:
        initial_model(task, seed, tmp_path / "model")
        return load_file(tmp_path / "model")["weight"].item()

    assert first_model(1) == first_model(1) != first_model(2)

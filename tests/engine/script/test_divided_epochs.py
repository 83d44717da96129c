"""`auto` ends rounds within a script's epoch, in plain loops and with trainers, also over a restart."""

import json
from itertools import groupby, takewhile
from pathlib import Path

import pytest

import murmur
from murmur import Script, simulate
from murmur.protocol.errors import OperatorError
from murmur.simulation.rounds import Simulation
from tests.scripts import in_release_but, largest_difference, write

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # other libraries' own warnings

SIZES = (400, 2500, 4000)
ROWS_PER_STEP = 100
POOLED_STEPS = sum(SIZES) // ROWS_PER_STEP  # of an epoch
# The script logs the rows and the rate of each step, and each measurement of a shared model.
START = """
import json, sys
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, DistributedSampler
import murmur

site = int(sys.argv[-1])
rows = []

def log(**entry):
    with open(f"log-{site}", "a") as file:
        print(json.dumps(entry), file=file)

def log_step(optimizer, *_):
    log(rows=rows[:], rate=optimizer.param_groups[0]["lr"])
    rows.clear()

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, row, labels=None):
        if self.training:
            rows.extend(row.tolist())
        else:
            rows.clear()
            log(shared=self.weight.item())
        return {"loss": (self.weight - site).square().sum()}

register_optimizer_step_post_hook(log_step)
dataset = [{"row": row, "labels": 0} for row in range((400, 2500, 4000)[site])]
steps = 2 * len(dataset) // 100
"""
PLAIN = """
model = Model()
sampler = DistributedSampler(dataset, 1, 0)
loader = DataLoader(dataset, 50, sampler=sampler)
steps = len(loader)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)

def train(step):
    for i, batch in enumerate(loader):
        model(**batch)["loss"].backward()
        if i % 2:
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            step += 1
        if step >= steps:
            break
    return step

step = 0
for epoch in murmur.epochs(range(2), model, loader, evaluate=lambda: model(None)):
    sampler.set_epoch(epoch)
    step = train(step)
    log(epoch=epoch, step=step)
"""
SET_BY_INDEX = """\
            optimizer.param_groups[0]["lr"] = 0.01 * (1 - (epoch * len(loader) + i) // 2 / steps)
            optimizer.step()
"""
BY_INDEX = PLAIN.replace("scheduler.step()", "pass").replace("            optimizer.step()\n", SET_BY_INDEX)
TRAINER = """
from transformers import Trainer, TrainerCallback, TrainingArguments

class Epochs(TrainerCallback):
    def on_save(self, args, state, control, **_):
        log(epoch=round(state.epoch) - 1, step=state.global_step)

arguments = TrainingArguments(
    f"out-{site}", num_train_epochs=2, per_device_train_batch_size=50, gradient_accumulation_steps=2,
    learning_rate=0.01, save_strategy="epoch", use_cpu=True, disable_tqdm=True,
)
trainer = Trainer(Model(), arguments, train_dataset=dataset, eval_dataset=dataset[:1], callbacks=[Epochs()])
murmur.join(trainer).train()
"""
LIGHTNING = """
import lightning

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = Model()

    def training_step(self, batch):
        return self.model(**batch)["loss"]

    def validation_step(self, batch):
        self.log("loss", self.model(**batch)["loss"], batch_size=1)

    def on_train_epoch_end(self):
        log(epoch=self.current_epoch, step=self.global_step)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), 0.01)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

trainer = lightning.Trainer(
    max_epochs=2, accumulate_grad_batches=2, accelerator="cpu", logger=False, enable_checkpointing=False,
    num_sanity_val_steps=0,
)
loader = DataLoader(dataset, 50, sampler=DistributedSampler(dataset, 1, 0))
murmur.join(trainer).fit(Module(), loader, DataLoader(dataset[:1]))
"""
IGNITE = """
from ignite.engine import Engine, Events

model = Model()
sampler = DistributedSampler(dataset, 1, 0)
loader = DataLoader(dataset, 100, sampler=sampler)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 2 * len(loader))

def train(engine, batch):
    optimizer.zero_grad()
    model(**batch)["loss"].backward()
    optimizer.step()
    scheduler.step()

trainer = murmur.join(Engine(train))
trainer.add_event_handler(Events.EPOCH_STARTED, lambda: sampler.set_epoch(trainer.state.epoch))
trainer.add_event_handler(Events.EPOCH_COMPLETED, lambda: log(epoch=trainer.state.epoch - 1, step=scheduler.last_epoch))
trainer.run(loader, max_epochs=2)
"""
# These have planned their schedules for the site's own data.
OWN_LIGHTNING = LIGHTNING.replace("self.trainer.estimated_stepping_batches", "steps")
OWN_TRAINER = TRAINER.replace(
    "trainer = Trainer(Model(),",
    """\
model = Model()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0, 1 - step / steps))
trainer = Trainer(model,""",
).replace("callbacks=", "optimizers=(optimizer, scheduler), callbacks=")

OWN_PLAIN = PLAIN.replace("0.0, steps)", "0.0, 2 * len(dataset) // 100)")

TRUE_LENGTH = {"plain": PLAIN, "by index": BY_INDEX, "Trainer": TRAINER, "Lightning": LIGHTNING}
STRETCHED = {"own plain": OWN_PLAIN, "own Trainer": OWN_TRAINER, "own Lightning": OWN_LIGHTNING}
LOOPS = TRUE_LENGTH | STRETCHED
KINDS = ("plain", "Trainer", "Lightning")


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)


def run(loop: str, **settings):
    file = write(Path.cwd(), START + loop)
    sites = {f"site-{site}": Script(file, [site]) for site in range(len(SIZES))}
    return simulate(sites, strategy={"name": "auto"}, **settings)


def take_log(site: int) -> list[dict]:
    file = Path(f"log-{site}")
    entries = [*map(json.loads, file.read_text().splitlines())]
    file.unlink()
    return entries


def rounds_in(log: list[dict]) -> list[list[dict]]:
    """Return the steps between each two measurements."""
    return [[*entries] for is_step, entries in groupby(log, lambda entry: "rows" in entry) if is_step]


def epochs_in(log: list[dict]) -> list[tuple[int, int]]:
    return [(entry["epoch"], entry["step"]) for entry in log if "epoch" in entry]


def check_rows(rounds: list[list[dict]], size: int) -> None:
    """Each round has enough rows, the first pass has all, and each pass has its own order."""
    assert len(rounds) == 10
    for steps in rounds:
        assert len({row for step in steps for row in step["rows"]}) >= min(size, 1000)

    batches = [tuple(step["rows"]) for steps in rounds for step in steps]
    assert sorted(row for batch in batches[: size // ROWS_PER_STEP] for row in batch) == [*range(size)]
    assert len(set(batches)) == len(batches)


@pytest.mark.parametrize("name", in_release_but("plain", TRUE_LENGTH))
def test_a_loader_with_its_true_length_gives_each_site_the_steps_and_rates_of_pooled_training(name: str, caplog):
    assert run(LOOPS[name]).recipe.rounds == 10
    assert not [record for record in caplog.records if record.name.startswith("murmur")]

    pooled_rates = [0.01 * (1 - step / (2 * POOLED_STEPS)) for step in range(2 * POOLED_STEPS)]
    for site, size in enumerate(SIZES):
        log = take_log(site)
        assert epochs_in(log) == [(0, POOLED_STEPS), (1, 2 * POOLED_STEPS)]
        assert [entry["rate"] for entry in log if "rate" in entry] == pytest.approx(pooled_rates)
        check_rows(rounds_in(log), size)


@pytest.mark.release
def test_an_ignite_engine_has_the_pooled_steps_and_the_same_model_after_restarts():
    uninterrupted = run(IGNITE)
    log = take_log(0)
    assert epochs_in(log) == [(0, POOLED_STEPS), (1, 2 * POOLED_STEPS)]

    def interrupt(finished) -> None:
        if finished.n in (2, 5, 7):
            raise KeyboardInterrupt

    resume = ""
    for _ in range(3):
        with pytest.raises(KeyboardInterrupt):
            run(IGNITE, store="store", resume=resume, on_round=interrupt)
        resume = murmur.interrupted_history().run
    history = run(IGNITE, store="store", resume=resume)
    assert epochs_in(take_log(0)) == epochs_in(log)
    assert largest_difference(history.state_dict(), uninterrupted.state_dict()) < 1e-6


@pytest.mark.release
@pytest.mark.parametrize("name", STRETCHED)
def test_a_schedule_for_the_sites_own_data_is_stretched(name: str):
    run(LOOPS[name])
    rates = [entry["rate"] for entry in take_log(2) if "rate" in entry]
    assert rates == pytest.approx([0.01 * (1 - step / len(rates)) for step in range(2 * POOLED_STEPS)], abs=2e-4)


@pytest.mark.release
def test_a_trainers_schedule_that_would_end_in_the_first_half_is_refused():
    with pytest.raises(OperatorError, match=r"LinearLR ends after 12% .*estimated_stepping_batches"):
        run(OWN_LIGHTNING.replace("0.0, steps)", "0.0, 2 * steps)"))


@pytest.mark.release
@pytest.mark.parametrize("name", LOOPS)
def test_restarts_within_an_epoch_and_at_its_end_change_no_step(name: str):
    def steps_and_epochs(log: list[dict]) -> tuple[list, list]:
        return [(step["rows"], round(step["rate"], 9)) for step in log if "rows" in step], epochs_in(log)

    def interrupt(finished) -> None:
        if finished.n in (2, 4, 5, 7):
            raise KeyboardInterrupt

    uninterrupted = run(LOOPS[name])
    expected = [steps_and_epochs(take_log(site)) for site in range(len(SIZES))]

    logs: list[list[dict]] = [[] for _ in SIZES]
    resume = ""
    for _ in range(5):
        try:
            history = run(LOOPS[name], store="store", resume=resume, on_round=interrupt)
        except KeyboardInterrupt:
            resume = murmur.interrupted_history().run
        for site, log in enumerate(logs):
            entries = take_log(site)
            discarded = [*takewhile(lambda entry: "rows" in entry, entries)]
            assert len(discarded) <= 1 or name in ("plain", "by index", "own plain")
            log += entries[len(discarded) :]

    assert [*map(steps_and_epochs, logs)] == expected
    # A plain loop may end its epoch between two steps, and a restart then loses half a step's gradient.
    assert largest_difference(history.state_dict(), uninterrupted.state_dict()) < 2e-3


@pytest.mark.release
@pytest.mark.parametrize("name", KINDS)
def test_a_run_that_stops_within_an_epoch_ends_the_script_with_the_shared_model(name: str):
    weight = "next((model if 'model' in dir() else trainer.model).parameters()).item()"
    recipe = murmur.Recipe(name="run", task="task", stop={"metric": "loss", "target": 2.4}, secure={"on": False})
    history = run(f"{LOOPS[name]}log(final={weight})\n", recipe=recipe)

    assert 1 < len(history.rounds) < 5
    log = take_log(2)
    assert len(rounds_in(log)) == len(history.rounds)
    assert log[-1]["final"] == next(iter(history.state_dict().values())).item()


@pytest.mark.release
@pytest.mark.parametrize("name", KINDS)
def test_a_site_that_misses_the_end_of_an_epoch_continues_in_the_next(name: str, monkeypatch, caplog):
    select_cohort = Simulation._select_cohort

    def without_largest_site(simulation: Simulation, round: int, *arguments):
        cohort = select_cohort(simulation, round, *arguments)
        if round in (3, 5, 6):
            del cohort["site-2"]
        return cohort

    monkeypatch.setattr(Simulation, "_select_cohort", without_largest_site)
    recipe = murmur.Recipe(name="run", task="task", cohort={"min": 2}, secure={"on": False})
    assert [len(round.cohort) for round in run(LOOPS[name], recipe=recipe).rounds].count(2) == 3
    log = take_log(2)
    assert [epoch for epoch, _ in epochs_in(log)] == [0, 1]
    assert rounds_in(log)[-1][-1]["rate"] < 0.001 or name == "plain"


@pytest.mark.release
@pytest.mark.parametrize("name", KINDS)
def test_a_site_that_is_out_of_time_trains_less_and_keeps_up_with_the_epochs(name: str):
    always_late = "import murmur.engine.script.inside.requests as inside\ninside.Requests._is_past = lambda *_: True\n"
    assert run(always_late + LOOPS[name]).recipe.rounds == 10

    log = take_log(0)
    rounds = rounds_in(log)
    assert [epoch for epoch, _ in epochs_in(log)] == [0, 1]
    assert sum(map(len, rounds)) < 1.2 * POOLED_STEPS  # in two epochs
    assert [len({row for step in steps for row in step["rows"]}) for steps in rounds] == [SIZES[0]] * 10
    if name in ("Trainer", "Lightning"):
        assert rounds[-1][-1]["rate"] == pytest.approx(0.01 / (2 * POOLED_STEPS))


@pytest.mark.release
def test_a_report_only_leaves_at_the_end_of_its_epoch_where_all_sites_have_one():
    loop = PLAIN.replace(", evaluate=lambda: model(None)", "")
    history = run(
        loop.replace(
            "        if i % 2:", "        if i == 30:\n            murmur.report(site=site)\n        if i % 2:"
        )
    )
    assert {n: metrics for n, metrics in enumerate(history.versions) if metrics}.keys() == {5, 10}


@pytest.mark.release
@pytest.mark.parametrize(("steps", "rounds"), [(1, 2), (30, 2), (100, 7)])
def test_a_run_has_whole_epochs_from_the_round_that_the_script_cannot_fill(steps: int, rounds: int):
    history = run(PLAIN.replace("if step >= steps:", f"if step >= {steps}:"))
    assert len(history.rounds) == history.recipe.rounds == rounds


@pytest.mark.release
def test_a_trainer_that_counts_steps_has_no_round_of_a_few_rows():
    history = run(
        TRAINER.replace("num_train_epochs=2", "max_steps=35").replace("dataset=dataset,", "dataset=9 * dataset,")
    )
    assert (history.recipe.rounds, history.recipe.train.epochs) == (3, 12)


STOP_EARLY = {
    "Trainer": TRAINER.replace(
        "class Epochs(TrainerCallback):",
        """class Epochs(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop |= state.global_step == 20
""",
    ),
    "Lightning": LIGHTNING.replace(
        "    def training_step(self, batch):",
        "    def training_step(self, batch):\n        self.trainer.should_stop |= self.global_step == 20",
    ),
}


@pytest.mark.release
@pytest.mark.parametrize("name", STOP_EARLY)
def test_a_trainer_that_stops_within_an_epoch_does_so_at_its_end(name: str, caplog):
    assert len(run(STOP_EARLY[name]).rounds) == 10
    assert "has left its loop" in caplog.text
    assert epochs_in(take_log(2))[0] == (0, POOLED_STEPS)


@pytest.mark.release
def test_a_loop_that_accumulates_more_than_its_rounds_have_gets_whole_epochs(caplog):
    history = run(PLAIN.replace("if i % 2:", "if i % 45 == 44:"))
    assert history.recipe.run_timetable.divided_rounds
    assert "each further round is a whole epoch" in caplog.text

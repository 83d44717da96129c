"""Real masked agents keep a script's first start for the whole run, unless that has read a wrong length."""

from pathlib import Path

import pytest

from murmur import Client
from murmur.client.access import find_access
from murmur.clients.settings import change_settings
from murmur.protocol.reasons import Why

from ..command import murmur
from ..scripts import write
from .sites import begun

pytestmark = pytest.mark.slow

SIZES = {"a": 40, "b": 80, "c": 120}
MEAN_BATCHES = (24 + 36) / 2  # Site c has half of the data, and needs a pass in each of an epoch's three rounds.
RECIPE = 'name = "script"\ntask = "script"\ncohort.attempts = 1'
HEAD = """
import sys, torch, murmur
from torch.utils.data import DataLoader, random_split

data = sys.argv[-1]
with open(data + ".starts", "a") as file:
    file.write("+")
rows = torch.linspace(-1, 1, int(open(data).read()) + 10)[:, None]
"""
SHARE = "rows = rows - murmur.shared(rows.mean(0))\n"
# The split draws before the model, so the first weights only agree after a new seed.
SPLIT = "train, test = random_split(rows, [len(rows) - 10, 10])\n"
MODEL = "model = torch.nn.Linear(1, 1)\n"
PLAIN = """
loader = DataLoader(train, 10, shuffle=True)
optimizer = torch.optim.Adam(model.parameters())
for epoch in murmur.epochs(range(2), model, loader):
    for x in loader:
        model(x).sum().backward()
        optimizer.step()
    metrics = {"val_" + "batches": len(loader)}
    murmur.report(**metrics)
"""
TRAINER = """
from transformers import Trainer, TrainingArguments

model.forward = lambda x, labels: {"loss": torch.nn.Linear.forward(model, x).sum()}
arguments = TrainingArguments(data + ".out", num_train_epochs=11, per_device_train_batch_size=10, use_cpu=True)
trainer = Trainer(model, arguments, train_dataset=[{"x": x, "labels": 0} for x in train])
open(data + ".steps", "w").write(str(murmur.join(trainer).train().global_step))
"""


def train(folder: Path, source: str, sizes: dict[str, int] = SIZES, exit_code: int = 0, runs: int = 1, **policy):
    """Return the last run, and each site's starts."""
    script = write(folder, HEAD + source)
    with begun(folder, RECIPE) as sites:
        for name, size in sizes.items():
            file = write(folder, str(size), f"{name}.txt")
            sites.enroll(name, "--task", f"script={script}", "--option", f"script.data={file}")
            if policy:
                change_settings(folder / name, ("policy",), policy)
            sites.join(name)
        sites.until(lambda: all(site["info"].get("code") for site in sites.told("coordinator", "clients")), "agents")

        for _ in range(runs):
            run = sites.told("run", "start", sites.recipe)["id"]
            with Client(find_access(sites.data)) as client:
                assert client.version(f"{run}@0").n == 0  # it waits while the run is prepared
                watched = murmur("run", "watch", run, "--timeout", "200", "--data", sites.data)
                assert watched.code == exit_code, watched.out + watched.err
                view = client.run(run).run
    return view, [len((folder / f"{name}.txt.starts").read_text()) for name in sizes]


def test_one_start_counts_compares_trains_and_names_its_metrics(tmp_path: Path):
    run, starts = train(tmp_path, SPLIT + MODEL + PLAIN)
    assert starts == [1, 1, 1]
    assert (run.rounds, run.latest["local_val_batches"]) == (6, MEAN_BATCHES)


@pytest.mark.release
def test_a_trainer_starts_once_and_takes_the_pooled_steps(tmp_path: Path):
    _, starts = train(tmp_path, SPLIT + MODEL + TRAINER)
    assert starts == [1, 1, 1]
    assert {file.read_text() for file in tmp_path.glob("*.steps")} == {"264"}


READS_LENGTH = PLAIN.replace("optimizer = ", "batches = len(loader)\noptimizer = ").replace(
    ": len(loader)", ": batches"
)


@pytest.mark.release
def test_a_script_that_reads_the_length_first_starts_twice_only_in_its_first_run(tmp_path: Path):
    run, starts = train(tmp_path, SPLIT + MODEL + READS_LENGTH, runs=2)
    assert starts == [2 + 1] * 3
    assert run.latest["local_val_batches"] == MEAN_BATCHES


@pytest.mark.release
def test_the_third_line_saves_that_start(tmp_path: Path):
    source = READS_LENGTH.replace("len(loader)", "len(murmur.loader(loader))")
    assert train(tmp_path, SPLIT + MODEL + source)[1] == [1, 1, 1]


FAULT_AT_ONE_SITE = """
loader = DataLoader(train, 2, shuffle=True)
optimizer = torch.optim.Adam(model.parameters())
rates = (1 - step / len(train) for step in range(1000))
for epoch in murmur.epochs(range(2), model, loader):
    for x in loader:
        model(x).sum().backward()
        optimizer.step()
        optimizer.param_groups[0]["lr"] = max(0, next(rates)) if len(train) == 40 else 1
"""


@pytest.mark.release
def test_a_rate_that_runs_out_at_one_site_ends_the_run_and_names_the_remedy(tmp_path: Path):
    run, _ = train(tmp_path, SPLIT + MODEL + FAULT_AT_ONE_SITE, SIZES | {"d": 100}, exit_code=1)
    assert run.state == "failed" and run.round < 2
    assert "from len(loader)" in run.why


@pytest.mark.parametrize(("epochs", "rounds"), [(2, 2), pytest.param(1, 1, marks=pytest.mark.release)])
def test_a_run_goes_on_with_whole_epochs_if_a_script_limits_its_batches(epochs: int, rounds: int, tmp_path: Path):
    limited = PLAIN.replace("for x in loader:", "for _, x in zip(range(len(train) // 5), loader):")
    run, _ = train(tmp_path, SPLIT + MODEL + limited.replace("range(2)", f"range({epochs})"), share_errors=False)
    assert (run.state, run.rounds, run.version) == ("finished", rounds, rounds)
    assert run.provenance.warnings == (Why.EPOCH_NOT_DIVISIBLE(),)


@pytest.mark.release
@pytest.mark.parametrize(("loop", "expected_starts"), [(PLAIN, 1), (READS_LENGTH, 2)], ids=["plain", "reads length"])
def test_shared_values_need_no_further_start(loop: str, expected_starts: int, tmp_path: Path):
    run, starts = train(tmp_path, SHARE + SPLIT + MODEL + loop)
    assert starts == [expected_starts] * 3
    assert run.latest["local_val_batches"] == MEAN_BATCHES


@pytest.mark.release
def test_a_start_whose_new_seed_has_changed_its_split_does_not_train(tmp_path: Path):
    _, starts = train(tmp_path, SPLIT + MODEL + SPLIT + PLAIN)
    assert starts == [2, 2, 2]


@pytest.mark.release
def test_the_default_is_fedavg_if_sites_allow_nothing_else(tmp_path: Path):
    run, _ = train(tmp_path, SPLIT + MODEL + PLAIN, algorithms=["fedavg"])
    assert (run.state, run.recipe.strategy.name, run.rounds) == ("finished", "fedavg", 2)

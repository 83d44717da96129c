"""With two lines, a loader has the length of pooled training, and so a script has its steps and rates."""

from pathlib import Path

import pytest

import murmur
from murmur import Script, simulate
from murmur.protocol.errors import OperatorError
from tests.scripts import in_release_but, largest_difference, write

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # other libraries' own warnings

# Two sites have 8 batches each, and 3 epochs. Site 0 writes the rate of each step.
HEAD = """
import sys, torch, murmur
from torch.utils.data import DataLoader
from utils import LinearDecay

site = int(sys.argv[-1])
loader = DataLoader(torch.full((32, 1), site + 1.0), 4, shuffle=True)
model = torch.nn.Linear(1, 1)
steps = 3 * len(loader)
optimizer = torch.optim.Adam(model.parameters(), 1.0)

def train(x):
    if not optimizer._optimizer_step_post_hooks and not site:
        file = open("rates", "w", buffering=1)
        optimizer.register_step_post_hook(lambda *_: print(float(optimizer.param_groups[0]["lr"]), file=file))
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
"""
UTILS = """
class LinearDecay:
    def __init__(self, optimizer, steps):
        self.optimizer = optimizer
        self.rates = (max(0, 1 - step / steps) for step in range(1, 1000))

    def step(self):
        self.optimizer.param_groups[0]["lr"] = next(self.rates)
"""
LOOP = """
for epoch in murmur.epochs(range(3), model, loader):
    for x in loader:
        train(x)
        schedule.step()
"""
IN_ANOTHER_FILE = "schedule = LinearDecay(optimizer, steps)" + LOOP
BY_LENGTH = """
done = 0
for epoch in murmur.epochs(range(3), model, loader):
    for i, x in enumerate(loader):
        optimizer.param_groups[0]["lr"] = max(0, 1 - (done + i) / steps)
        train(x)
    done += len(loader)
"""
IN_OPTIMIZER = """
class Decaying(torch.optim.RMSprop):
    rates = (max(0, 1 - step / steps) for step in range(1000))

    def step(self):
        self.param_groups[0]["lr"] = next(self.rates)
        super().step()

optimizer = Decaying(model.parameters(), 1.0)
""" + LOOP.replace("schedule.step()", "")
FROM_TABLE = """
table = [1 - step / steps for step in range(steps)]
for epoch in murmur.epochs(range(3), model, loader):
    for i, x in enumerate(loader):
        optimizer.param_groups[0]["lr"] = table[epoch * len(loader) + i]
        train(x)
"""
POOLED_RATES = [1 - step / 48 for step in range(48)]


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    write(tmp_path, UTILS, "utils.py")


def run(source: str, **settings):
    file = write(Path.cwd(), source)
    return simulate({f"site-{site}": Script(file, [site]) for site in range(2)}, strategy={"name": "auto"}, **settings)


def rates() -> list[float]:
    return [*map(float, Path("rates").read_text().split())]


LINEAR = "schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0, 1 - step / steps))"
BY_INDEX_OF_LOGGER = """
def log_every(batches):
    for batch in batches:
        yield batch

for epoch in murmur.epochs(range(3), model, loader):
    for i, x in enumerate(log_every(loader)):
        optimizer.param_groups[0]["lr"] = 1 - (epoch + i / len(loader)) / 3
        train(x)
"""
DRAWS_WITH_NEXT = """
schedule = LinearDecay(optimizer, steps)
for epoch in murmur.epochs(range(3), model, loader):
    batches = iter(loader)
    for _ in range(len(loader)):
        train(next(batches))
        schedule.step()
"""
OWN_CLASS = """
class Batches:
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows) // 4

    def __iter__(self):
        return (self.rows[4 * i : 4 * i + 4] for i in range(len(self)))

loader = Batches(loader.dataset)
steps = 3 * len(loader)
"""
PREFETCHER = """
class Prefetcher:
    def __init__(self, inner):
        self.inner = inner
        self.length = len(inner)

    def __len__(self):
        return self.length

    def __iter__(self):
        yield from self.inner

loader = Prefetcher(loader)
steps = 3 * len(loader)
"""
SUBCLASS = """
class Repeating(DataLoader):
    def __len__(self):
        return len(self.batch_sampler)

loader = Repeating(loader.dataset, 4, shuffle=True)
steps = 3 * len(loader)
"""
PREPARED = """
from accelerate import Accelerator
loader = Accelerator(cpu=True).prepare(loader)
assert steps == 3 * len(loader)
"""
AFTER_PASS = (
    """
for x in loader:
    pass
optimizer = torch.optim.Adam(model.parameters(), 1.0)
steps = 3 * len(loader)
"""
    + IN_ANOTHER_FILE
)
LOOPS = {
    "in another file": IN_ANOTHER_FILE,
    "by length": BY_LENGTH,
    "from a table": FROM_TABLE,
    "in optimizer": IN_OPTIMIZER,
    "by the index of a logger": BY_INDEX_OF_LOGGER,
    "with next": DRAWS_WITH_NEXT,
    "fixed number": "steps = 48\n" + IN_ANOTHER_FILE,
    "after a look at a batch": "next(iter(loader))\nsteps = 3 * len(loader)\n" + IN_ANOTHER_FILE,
    "after a pass": "mean = sum(x.mean() for x in loader) / len(loader)\nassert mean == site + 1\n" + AFTER_PASS,
    "data set is named": IN_ANOTHER_FILE.replace("model, loader)", "model, loader.dataset)"),
    "own class": OWN_CLASS + IN_ANOTHER_FILE,
    "prefetcher": PREFETCHER + IN_ANOTHER_FILE,
    "subclass": SUBCLASS + IN_ANOTHER_FILE,
    "Accelerate": PREPARED + IN_ANOTHER_FILE,
    "third line": "murmur.loader(loader)\nsteps = 3 * len(loader)\n" + IN_ANOTHER_FILE,
    "third line in the loop": IN_ANOTHER_FILE.replace("in loader:", "in murmur.loader(loader):"),
    "rate is a tensor": "optimizer = torch.optim.Adam(model.parameters(), torch.tensor(1.0))\n" + LINEAR + LOOP,
}


@pytest.mark.parametrize("name", in_release_but("in another file", LOOPS))
def test_a_loop_has_the_rates_of_pooled_training(name: str, caplog):
    run(HEAD + LOOPS[name])
    assert rates() == pytest.approx(POOLED_RATES, abs=1e-6)
    assert not [record for record in caplog.records if record.name.startswith("murmur")]


FROM_DATA_SET = "steps = 3 * len(loader.dataset) // 4\n"


@pytest.mark.release
def test_a_scheduler_for_the_sites_own_data_is_stretched():
    run(HEAD + FROM_DATA_SET + LINEAR + LOOP)
    assert rates() == pytest.approx([1 - step // 2 / 24 for step in range(48)])


@pytest.mark.release
def test_a_stretched_cosine_stays_so_after_a_restart():
    def interrupt(finished) -> None:
        if finished.n == 3:
            raise KeyboardInterrupt

    source = f"{HEAD}{FROM_DATA_SET}schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps){LOOP}"
    with pytest.raises(KeyboardInterrupt):
        run(source, store="store", on_round=interrupt)
    run(source, store="store", resume=murmur.interrupted_history().run)
    assert rates()[-1] < 0.01


@pytest.mark.release
def test_a_milestone_at_the_sites_own_steps_stays():
    run(f"{HEAD}schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [steps // 2], 0.5){LOOP}")
    assert rates() == [1.0] * 24 + [0.5] * 24


def test_a_rate_by_hand_that_runs_out_stops_the_run():
    with pytest.raises(OperatorError, match=r"has run out in the first half.* from len\(loader\)"):
        run(HEAD + FROM_DATA_SET + IN_ANOTHER_FILE)
    assert len(rates()) < 30


@pytest.mark.release
def test_so_does_one_that_rests_at_its_floor():
    rate = "max(0.25, 1 - (epoch * len(loader) + i) / steps)"
    with pytest.raises(OperatorError, match="has run out in the first half"):
        run(HEAD + FROM_DATA_SET + FROM_TABLE.replace("table[epoch * len(loader) + i]", rate))


@pytest.mark.release
@pytest.mark.parametrize("rate", ["0.01 ** epoch", "1 - i / len(loader)", "0.5 ** (epoch * len(loader) + i)"])
def test_a_rate_that_falls_fast_on_purpose_does_not_stop_it(rate: str):
    run(HEAD + FROM_TABLE.replace("table[epoch * len(loader) + i]", rate))
    assert len(rates()) == 48


MEASURES = """
def check(loader):
    rows = batches = 0
    for x in loader:
        rows += len(x)
        batches += 1
    assert (rows, batches) == (len(loader.dataset), len(loader)) == (32, 8)

check(loader)
same_size = DataLoader(loader.dataset, 4)
assert len(same_size) == 8
steps = 3 * len(loader)
schedule = LinearDecay(optimizer, steps)
for epoch in murmur.epochs(range(3), model, loader, evaluate=lambda: check(loader) or {"batches": len(loader)}):
    check(loader)
    for x in loader:
        train(x)
        schedule.step()
    check(loader)
    assert (len(loader), len(same_size)) == (16, 8)
open(f"after-{site}", "w").write(str(len(loader)))
"""


def test_a_loop_that_only_measures_has_one_pass_and_its_length():
    assert run(HEAD + MEASURES).final["batches"] == 8
    assert rates() == pytest.approx(POOLED_RATES)
    assert Path("after-0").read_text() == "8"


IN_ORDER = """
loader = DataLoader(torch.arange(32.0 + 20 * site)[:, None], 4)
for epoch in murmur.epochs(range(3), model, loader):
    assert torch.cat([x for x in loader]).equal(loader.dataset)
    for x in loader:
        train(x)
"""


@pytest.mark.release
def test_a_loop_that_measures_before_the_training_has_the_rows_in_their_order():
    run(HEAD + IN_ORDER)
    assert len(rates()) == 3 * 21


MEANS = """
loader = DataLoader(torch.utils.data.TensorDataset(loader.dataset), 4, shuffle=True)
KEPT
for epoch in murmur.epochs(range(3), model, loader):
    rows = batches = 0
    for (x,) in loader:
        train(x)
        rows += len(x)
        batches += 1
    murmur.report(train_ones=MEAN, val_ones=1, pair=(rows, rows))
"""


@pytest.mark.parametrize(
    ("kept", "mean", "expected"),
    [
        ("", "rows / len(loader.dataset)", {}),
        pytest.param("sizes = {'train': 32}", "rows / sizes['train']", {}, marks=pytest.mark.release),
        pytest.param("", "batches / len(loader)", {"local_train_ones": 1}, marks=pytest.mark.release),
    ],
)
def test_a_mean_over_the_data_sets_length_is_withheld(kept: str, mean: str, expected: dict, caplog):
    history = run(HEAD + MEANS.replace("KEPT", kept).replace("MEAN", mean))
    assert history.final == {"local_val_ones": 1, "local_pair": 1, **expected}
    assert ("so the run doesn't show it" in caplog.text) == (not expected)


LIMITED = """
loader = DataLoader(torch.ones(200, 1), 4, shuffle=True)
for epoch in murmur.epochs(range(3), model, loader):
    for i, x in enumerate(loader):
        if i >= len(loader.dataset) // 4:
            break
        train(x)
"""


@pytest.mark.parametrize("statement", in_release_but("break", ["break", "continue"]))
def test_a_loop_that_limits_its_batches_goes_on_with_whole_epochs(statement: str, caplog):
    history = run(HEAD + LIMITED.replace("break", statement), store="store")
    assert (len(history.rounds), history.recipe.rounds) == (3, 3)
    assert caplog.text.count("each further round is a whole epoch") == 1
    assert len(rates()) == 2 * 50 + 50  # the restart repeats the first round, and discards that


@pytest.mark.release
@pytest.mark.parametrize("batches", ["itertools.cycle(loader)", "(x for _ in itertools.count() for x in loader)"])
def test_an_endless_round_fails(batches: str):
    loop = f"import itertools\n{LOOP}".replace("in loader:", f"in {batches}:").replace("schedule.step()", "")
    with pytest.raises(OperatorError, match="its epoch has not ended"):
        run(HEAD + loop)


WITH_OPACUS = """
from opacus import PrivacyEngine
from torch.utils.data import TensorDataset

engine = PrivacyEngine(accountant="rdp")
loader = DataLoader(TensorDataset(loader.dataset), 8)
model, optimizer, loader = engine.make_private_with_epsilon(
    module=model, optimizer=optimizer, data_loader=loader, target_epsilon=3, target_delta=1e-3, epochs=3,
    max_grad_norm=1,
)
for epoch in murmur.epochs(range(3), model, loader):
    for (x,) in loader:
        optimizer.zero_grad()
        model(x).sum().backward()
        optimizer.step()
open(f"epsilon-{site}", "w").write(str(engine.get_epsilon(1e-3)))
"""


@pytest.mark.release
def test_a_script_with_opacus_spends_its_own_epsilon(caplog):
    run(HEAD + WITH_OPACUS)
    assert float(Path("epsilon-0").read_text()) == pytest.approx(3, abs=0.02)
    assert "doesn't repeat the data of a script with Opacus" in caplog.text


COUNTS_ON_SELF = """
class Trainer:
    def fit(self, loader):
        self.tokens = 0
        for epoch in murmur.epochs(range(3), model, loader):
            for x in loader:
                train(x)
                self.tokens += torch.tensor(4)
            murmur.report(val_tokens=self.tokens)

Trainer().fit(loader)
"""


@pytest.mark.release
def test_a_counter_of_the_loops_own_object_survives_a_restart():
    def interrupt(finished) -> None:
        if finished.n == 3:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run(HEAD + COUNTS_ON_SELF, store="store", on_round=interrupt)
    resumed = run(HEAD + COUNTS_ON_SELF, store="store", resume=murmur.interrupted_history().run)
    assert resumed.final["local_val_tokens"] == 4 * 48


NOT_A_SCHEDULE = """
class NoiseScheduler(torch.nn.Module):
    def step(self, x):
        return x

class EpochLoader(DataLoader):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

noise = NoiseScheduler()
loader = EpochLoader(loader.dataset, 4, shuffle=True)
for epoch in murmur.epochs(range(3), model, loader):
    loader.set_epoch(epoch)
    for x in loader:
        assert loader.epoch == epoch
        train(noise.step(x))
"""


@pytest.mark.release
def test_a_noise_scheduler_and_a_loaders_epoch_are_left_alone():
    run(HEAD + NOT_A_SCHEDULE)
    assert len(rates()) == 48


PERSISTENT = """
loader = DataLoader(torch.arange(3000.0)[:, None], 100, shuffle=True, num_workers=1, persistent_workers=True)
for epoch in murmur.epochs(range(3), model, loader, evaluate=lambda: {"batches": sum(1 for _ in loader)}):
    rows = []
    for x in loader:
        train(x)
        rows += x.flatten().tolist()
    assert len(set(rows[:3000])) == 3000
"""


@pytest.mark.release
def test_an_evaluation_on_the_training_loader_does_not_end_the_pass_of_its_workers():
    run(HEAD + PERSISTENT)
    assert len(rates()) == 3 * 60


@pytest.mark.release
def test_maximizing_the_negated_loss_gives_the_same_model():
    source = HEAD.replace("Adam(model.parameters(), 1.0)", "SGD(model.parameters(), 0.01)") + LOOP
    source = source.replace("schedule.step()", "")
    maximizing = source.replace("0.01)", "0.01, maximize=True)").replace(".mean()", ".mean().neg()")
    assert largest_difference(run(source).state_dict(), run(maximizing).state_dict()) < 1e-6


ACCELERATE = """
from accelerate import Accelerator

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=3)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
steps = 0
for epoch in murmur.epochs(range(3), model, loader):
    assert len(loader) == 16
    for batch, x in enumerate(loader, 1):
        with accelerator.accumulate(model):
            accelerator.backward(model(x).sum())
            optimizer.step()
            optimizer.zero_grad()
        assert accelerator.sync_gradients == (batch % 3 == 0 or batch == 16)  # not at the end of the first pass
        steps += accelerator.sync_gradients
    murmur.report(val_steps=steps)
"""


@pytest.mark.release
def test_a_long_loader_survives_accelerates_prepare_and_accumulates_over_its_passes():
    assert run(HEAD + ACCELERATE).final["local_val_steps"] == 3 * 6


@pytest.mark.release
def test_a_long_loader_with_other_data_is_refused():
    with pytest.raises(OperatorError, match="give both the training loader"):
        run(HEAD + "murmur.loader(DataLoader(torch.ones(5, 1)))\n" + IN_ANOTHER_FILE)

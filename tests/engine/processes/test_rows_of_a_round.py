"""Tasks and scripts train on the rows that their site has chosen, and give no few rows a step to themselves.

Each model has one weight for each row, whose gradient is 1 over the size of its batch. So an update shows how much each
row has counted.
"""

from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from murmur.clients.agent.row_selection import RowAgreement
from murmur.clients.site.record import Record
from murmur.clients.site.trained_rows import TrainedRows
from murmur.engine.compute.ranks import Ranks
from murmur.engine.processes.task_runner import TaskRunner
from murmur.engine.task.job import Job, Result
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.recipes.training import Train
from murmur.protocol.task_references import ARGS_OPTION
from tests.scripts import in_release_but, write

pytestmark = pytest.mark.slow

COMMON = """
import sys, numpy as np, torch, murmur
from torch.utils.data import *

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.counted = torch.nn.Parameter(torch.zeros(100))

    def forward(self, rows, labels=None):
        loss = -self.counted[rows.flatten()].mean()
        return loss if labels is None else {"loss": loss}

class Own(Dataset):
    def __init__(self, rows): self.rows = rows
    def __len__(self): return len(self.rows)
    def __getitem__(self, row): return self.rows[row], 0

def read(file):
    return torch.tensor(np.loadtxt(file, "int64"))[:, None]
"""
TASK = """
class Task:
    def __init__(self, data): self.file = data
    def model(self):
        model = Model()
        model.forward = lambda rows: -model.counted[rows.flatten()]
        return model
    def loss(self, output, target): return output.sum()
    def data(self, split): return Own(read(self.file)) if split == "train" else None
    def labels(self, split): return [0] * len(read(self.file))
"""
LOOP = """
x = read(sys.argv[-1])
model = Model()
optimizer = torch.optim.SGD(model.parameters(), 1.0)
data = {data}
for epoch in murmur.epochs(range(1), model, data):
    for rows, *_ in {batches}:
        optimizer.zero_grad()
        model(rows).backward()
        optimizer.step()
"""
TRAINER = """
from transformers import Trainer, TrainingArguments
settings = dict(learning_rate=1.0, optim="sgd", lr_scheduler_type="constant", max_grad_norm=0, save_strategy="no")
arguments = TrainingArguments(sys.argv[-1] + ".out", num_train_epochs=1, {batches}, **settings)
data = [{{"rows": row, "labels": 0}} for row in read(sys.argv[-1])]
murmur.join(Trainer(Model(), arguments, train_dataset=data)).train()
"""
LIGHTNING = """
import lightning

class Module(Model, lightning.LightningModule):
    def training_step(self, batch): return self(batch[0])
    def configure_optimizers(self): return torch.optim.SGD(self.parameters(), 1.0)

trainer = lightning.Trainer(max_epochs=1, logger=False, enable_checkpointing=False)
murmur.join(trainer).fit(Module(), DataLoader(Own(read(sys.argv[-1])), 8, shuffle=True))
"""
WITH_BATCHES = {
    "lightning": LIGHTNING,
    "task": TASK,
    "tensors in a loader": LOOP.format(data="DataLoader(TensorDataset(x), 8, shuffle=True)", batches="data"),
    "own data set": LOOP.format(data="DataLoader(Own(x), 8)", batches="data"),
    "own sampler": LOOP.format(
        data="DataLoader(Own(torch.cat([x[:3] + 90, x])), 8, sampler=SubsetRandomSampler(range(3, 3 + len(x))))",
        batches="data",
    ),
    "list of rows": LOOP.format(
        data="DataLoader(Own(torch.cat([x[:3] + 90, x])), 8, sampler=[*range(3, 3 + len(x))])", batches="data"
    ),
    "trainer": TRAINER.format(batches="per_device_train_batch_size=8"),
    "accumulation": TRAINER.format(batches="per_device_train_batch_size=1, gradient_accumulation_steps=8"),
}
SOURCES = WITH_BATCHES | {
    "tensors": LOOP.format(data="(x,)", batches="[(x,)]"),
    "stored count": LOOP.format(data="(x,); n = len(read(sys.argv[-1]))", batches="[(x[torch.randperm(n)],)]"),
    "copy in a loader": LOOP.format(
        data="(x,); loader = DataLoader(TensorDataset(read(sys.argv[-1])), 100)", batches="loader"
    ),
    "arrays": LOOP.format(data="(x,)", batches="[(torch.tensor(x),)]").replace("[-1])", "[-1]).numpy()"),
}


class Site:
    def __init__(self, folder: Path, source: str) -> None:
        self.folder = folder
        self.record = Record(folder / "record")
        file = write(folder, COMMON + source)
        self._reference = f"{file}:Task" if "class Task" in source else str(file)
        self.result: Result

    def train(self, run: str, rows, *, min_rows: int = 5, seed: int = 0, arguments=(), **train) -> np.ndarray:
        """Return how much each row has counted."""
        np.savetxt(self.folder / "rows.txt", rows, "%d")
        runner = TaskRunner(Ranks.alone("cpu"), self._reference, {"data": str(self.folder / "rows.txt")}, {})
        files = {"model": self.folder / "model", "update": self.folder / "update"}
        settings = {
            "train": Train(**{"lr": 1.0, "batch_size": 8} | train),
            "mu": 0,
            "metrics": ("loss",),
            "seed": seed,
            "client": "a",
        }
        job = Job(id="", kind="train", run=run, round=1, min_rows=min_rows, row_key="ab" * 32, **files, **settings)
        job = replace(job, task_options={ARGS_OPTION: dict(arguments)} if arguments else {})
        runner.run(replace(job, kind="create", update=job.model, random_only=False), None, None)

        agreement = RowAgreement(replace(job, min_test_rows=min_rows), "task", TrainedRows(self.record))
        self.result = agreement.run(partial(runner.run, report=None, stop=None))
        return load_file(job.update)["counted"]

    def close(self) -> None:
        self.record.close()


@pytest.mark.parametrize("kind", in_release_but("tensors in a loader", SOURCES))
def test_a_new_row_waits_and_a_withdrawn_one_takes_four_with_it(kind: str, tmp_path: Path, caplog):
    with closing(Site(tmp_path, SOURCES[kind])) as site:
        assert np.flatnonzero(site.train("first", range(40))).tolist() == [*range(40)]
        assert np.flatnonzero(site.train("second", [50, *range(40)])).tolist() == [*range(40)]
        assert "leaves out rows" in caplog.text

        trained = {*np.flatnonzero(site.train("third", range(1, 40)))}
        assert len(trained) == 35 and trained < {*range(1, 40)}
        assert site.result.examples == 35


def test_a_run_with_noise_lets_no_new_row_into_a_masked_one(tmp_path: Path):
    with closing(Site(tmp_path, TASK)) as site:
        site.train("masked", range(40))
        assert np.count_nonzero(site.train("with noise", range(41), min_rows=0)) == 41
        assert np.count_nonzero(site.train("masked again", range(41))) == 40


def test_data_keeps_its_name_when_it_returns_and_while_rows_wait(tmp_path: Path):
    with closing(Site(tmp_path, TASK)) as site:
        names = []
        for run, rows in (("x", 40), ("x", 50), ("x", 40), ("y", 50), ("z", 42)):
            site.train(run, range(rows))
            names.append(TrainedRows(site.record).name_of(run))
    assert names == ["x", "x#2", "x", "x#2", "x"]


def test_the_runs_seed_changes_the_batches_of_a_trainer_that_has_its_own(tmp_path: Path):
    with closing(Site(tmp_path, SOURCES["trainer"])) as site:  # the last batch has six rows, which count more
        first, again, other = (
            site.train(run, range(46), seed=seed) for run, seed in zip("abc", (1, 1, 2), strict=True)
        )
    assert (first == again).all() and (first != other).any()


STREAM = (
    TASK.replace("Own(read(self.file))", "Lines(self.file)")
    + """
class Lines(IterableDataset):
    def __init__(self, file): self.rows = read(file)
    def __len__(self): return len(self.rows)
    def __iter__(self): return ((row, 0) for row in self.rows)
"""
)
COPY = LOOP.format(data="None", batches="[(x,)]").replace("model, data)", "model, (x + 0,))")


@pytest.mark.parametrize("source", [STREAM, COPY], ids=["stream", "copy"])
def test_rows_that_cannot_be_selected_only_refuse_a_change_of_a_few(source: str, tmp_path: Path, caplog):
    with closing(Site(tmp_path, source)) as site:
        site.train("first", range(40))
        assert ("can't compare all rows" in caplog.text) == (source is STREAM)
        for _ in range(2):
            with pytest.raises(PrivacyRefusal, match="change at least 5"):
                site.train("second", range(41))
        assert "leaves out rows" not in caplog.text
        assert np.count_nonzero(site.train("third", range(45))) == 45


FURTHER_ARRAY = """
x = read(sys.argv[-1])
doubled = 2 * x.numpy()
model = Model()
optimizer = torch.optim.SGD(model.parameters(), 1.0)
data = {data}
for epoch in murmur.epochs(range(1), model, data):
    (rows, *further), = {batches}
    assert (doubled[{places}] == 2 * rows.numpy()).all() and (rows.diff(dim=0) > 0).all()
    model(rows).backward()
    optimizer.step()
"""
WITH_FURTHER_ARRAY = {
    "tensors": FURTHER_ARRAY.format(data="(x,)", batches="[(x,)]", places=":"),
    "order": FURTHER_ARRAY.format(data="(x,); order = np.arange(len(x))", batches="[(x[order],)]", places="order"),
    "stored length": FURTHER_ARRAY.format(
        data="(x := x.numpy(),)\nn = len(x); order = np.flatnonzero(x >= 0)",
        batches="[(torch.tensor(x[order]).view(n, 1),)]",
        places="order",
    ),
    "by position": FURTHER_ARRAY.format(data="DataLoader(Own(x), 100)", batches="data", places=":"),
    "by index": FURTHER_ARRAY.format(
        data="DataLoader(TensorDataset(x, torch.arange(len(x))), 100)", batches="data", places="further[0]"
    ),
}


@pytest.mark.parametrize("kind", in_release_but("by position", WITH_FURTHER_ARRAY))
def test_the_other_rows_keep_their_order_and_their_values_in_further_arrays(kind: str, tmp_path: Path):
    with closing(Site(tmp_path, WITH_FURTHER_ARRAY[kind])) as site:
        site.train("first", range(11, 51))
        assert np.count_nonzero(site.train("second", range(10, 51))) == (35 if kind == "by index" else 40)


SCALED = LOOP.format(data="DataLoader(TensorDataset(x, x / x.float().mean()), 8)", batches="data")


def test_a_correction_that_changes_a_mean_in_other_rows_takes_five_with_it(tmp_path: Path):
    with closing(Site(tmp_path, SCALED)) as site:
        site.train("first", range(40))
        corrected, again = (site.train(run, [90, *range(1, 40)]) for run in ("second", "third"))
        assert np.count_nonzero(corrected) == 35 and ((corrected > 0) == (again > 0)).all()


FRAGILE = LOOP.format(data="(x,)", batches="[(x[torch.arange(40)],)]")


@pytest.mark.release
@pytest.mark.parametrize(("source", "rows"), [(COPY, 40), (SCALED, 8), (FRAGILE, 40)], ids=["copy", "small", "fragile"])
def test_five_corrections_are_never_refused(source: str, rows: int, tmp_path: Path, caplog):
    with closing(Site(tmp_path, source)) as site:
        site.train("first", range(rows))
        assert np.count_nonzero(site.train("second", range(5, rows + 5))) == rows
        assert "can't compare all rows" in caplog.text


MEASURES = """
x = read(sys.argv[-1])
y = x.numpy()
train = DataLoader(Own(torch.arange(20)[:, None]), 8)
model = Model()
optimizer = torch.optim.SGD(model.parameters(), 1.0)
def mean(batches):
    seen = torch.cat([rows for rows, *_ in batches if model(rows) is not None])
    assert (seen.numpy() == y).all()
    return {{"loss": seen.float().mean().item()}}
{data}
for epoch in murmur.epochs(range(1), model, train, {named}):
    for rows, _ in train:
        model(rows).backward()
        optimizer.step()
"""
WITH_TEST_ROWS = {
    "task": TASK.replace(
        'Own(read(self.file)) if split == "train" else None',
        'Own(read(self.file) if split == "test" else torch.arange(20)[:, None])',
    )
    + """
    def evaluate(self, context):
        rows = [row.item() for row, _ in context.data]
        return {"loss": (sum(rows), len(rows))}
""",
    "named": MEASURES.format(data="test = DataLoader(Own(x), 8)", named="test=test, evaluate=lambda: mean(test)"),
    "loader": MEASURES.format(data="test = DataLoader(Own(x), 8)", named="evaluate=lambda: mean(test)"),
    "spare loader": MEASURES.format(data="spare = DataLoader(Own(x[:9] * 0))", named="evaluate=lambda: mean([(x,)])"),
    "list": MEASURES.format(
        data="y = {'y': x.tolist()}; test = DataLoader(Own(x))", named="evaluate=lambda: mean(test)"
    ).replace("== y)", "== y['y'])"),
    "attribute": MEASURES.format(data="test = DataLoader(Own(x))", named="evaluate=lambda: mean(test)").replace(
        "== y)", "== test.dataset.rows.numpy())"
    ),
    "data set": MEASURES.format(data="test = TensorDataset(x.clone())", named="evaluate=lambda: mean([test[:]])"),
    "tensors": MEASURES.format(data="", named="evaluate=lambda: mean([(x,)])"),
}


def means_of(source: str, folder: Path, tables: list) -> list[float | None]:
    means = []
    with closing(Site(folder, source)) as site:
        for number, rows in enumerate(tables):
            site.train(f"run {number}", rows)
            total, count = site.result.metrics.get("loss", (0, 0))
            means.append(round(total / count, 3) if count else None)
    return means


@pytest.mark.parametrize("kind", in_release_but("loader", WITH_TEST_ROWS))
def test_a_new_test_row_waits_too(kind: str, tmp_path: Path):
    assert means_of(WITH_TEST_ROWS[kind], tmp_path, [range(30), [90, *range(30)], range(35)]) == [14.5, 14.5, 17]


@pytest.mark.release
@pytest.mark.parametrize("labels", ["y", "y.tolist()", "__import__('pandas').Series(y[:, 0])"])
@pytest.mark.parametrize("inputs", ["[(x,)]", "DataLoader(TensorDataset(x), 8)"])
def test_a_corrected_label_beside_the_test_inputs_takes_others_with_it(labels: str, inputs: str, tmp_path: Path):
    data = f"y = {labels}; x = torch.arange(len(x))[:, None] + 50; test = {inputs}"
    evaluate = "evaluate=lambda: [model(rows) for rows, in test] and {'loss': len(y)}"
    source = MEASURES.format(data=data, named=evaluate)
    first, corrected = means_of(source, tmp_path, [range(1, 31), [90, *range(2, 31)]])
    assert first == 30 and corrected in (25, None)


@pytest.mark.release
@pytest.mark.parametrize(
    ("data", "labels"),
    [
        ("test = DataLoader(Own(x)); other = DataLoader(Own(x.flip(0)))", "y"),
        ("test = DataLoader(Own(x), sampler=[*range(len(x))]); model.y = y.copy(); del y", "model.y"),
        ("ids = [*range(5, len(x))]; test = DataLoader(Own(x), sampler=ids)", "y[ids]"),
    ],
    ids=["equal splits", "labels out of reach", "positions"],
)
def test_labels_that_would_no_longer_fit_their_loader_give_no_wrong_metric(data: str, labels: str, tmp_path: Path):
    predicted = "torch.cat([rows for rows, _ in test if model(rows) is not None]).numpy()"
    source = MEASURES.format(data=data, named=f"evaluate=lambda: {{'loss': ({predicted} == {labels}).mean()}}")
    assert means_of(source, tmp_path, [range(1, 31), [90, *range(1, 31)]]) in ([1, None], [1, 1])


@pytest.mark.release
def test_neighbouring_batch_sizes_repeat_other_rows(tmp_path: Path):
    def counted(size: int) -> np.ndarray:
        with closing(Site(tmp_path, LOOP.format(data=f"DataLoader(Own(x), {size})", batches="data"))) as site:
            return (size * site.train("run", range(60), arguments={"batch_size": size})).round()

    assert np.count_nonzero(counted(5) != counted(6)) >= 5


def test_an_error_of_the_loader_fails_the_round(tmp_path: Path):
    data = "DataLoader(Own(x), 8, collate_fn=lambda rows: default_collate(rows) if rows[0][0] < 16 else 1 / 0)"
    with closing(Site(tmp_path, LOOP.format(data=data, batches="data"))) as site, pytest.raises(ZeroDivisionError):
        site.train("first", range(40))


def test_test_rows_that_cannot_be_selected_or_are_too_few_give_no_metrics(tmp_path: Path, caplog):
    hidden = MEASURES.format(data="model.x, model.y = x, y; del x, y", named="evaluate=lambda: mean([(model.x,)])")
    source = hidden.replace("== y)", "== model.y)")
    assert means_of(source, tmp_path, [range(30), range(31), range(35), range(4)]) == [14.5, None, 17, None]
    assert "gets no metrics" in caplog.text


@pytest.mark.release
@pytest.mark.parametrize(
    ("data", "evaluate"),
    [
        ("", "lambda x=x: mean([(x,)])"),
        ("n = len(x)", "lambda: mean([(x,)])"),
        ("even = torch.arange(0, 30, 2)", "lambda: mean([(x,)])"),
    ],
    ids=["bound", "length", "positions"],
)
def test_a_script_that_would_keep_or_misread_waiting_test_rows_gives_no_metrics(
    data: str, evaluate: str, tmp_path: Path
):
    source = MEASURES.format(data=data, named=f"evaluate={evaluate}")
    assert means_of(source, tmp_path, [range(30), [90, *range(30)]]) == [14.5, None]


@pytest.mark.release
def test_a_validation_loader_hides_no_test_tensors(tmp_path: Path):
    data = "validation = DataLoader(Own(x[:12] * 0))"
    source = MEASURES.format(
        data=data, named="evaluate=lambda: [model(rows) for rows, _ in validation] and mean([(x,)])"
    )
    assert means_of(source, tmp_path, [range(30), [90, *range(30)]]) == [14.5, 14.5]


@pytest.mark.release
def test_an_unused_loader_of_the_same_size_hides_no_test_tensors(tmp_path: Path):
    data = "spare = DataLoader(Own(torch.zeros(30, 2)))"
    source = MEASURES.format(data=data, named="evaluate=lambda: mean([(x,)])")
    assert means_of(source, tmp_path, [range(30), [90, *range(30)]]) in ([14.5, 14.5], [14.5, None])


def test_a_task_with_groups_waits_for_five_people(tmp_path: Path):
    source = TASK + "    def groups(self, split): return read(self.file).flatten() // 5\n"
    with closing(Site(tmp_path, source)) as site:
        assert [np.count_nonzero(site.train(str(rows), range(rows))) for rows in (40, 45, 65)] == [40, 40, 65]
        with pytest.raises(PrivacyRefusal, match="fewer than 5 rows or people"):
            site.train("four", range(80, 100))


@pytest.mark.parametrize("kind", WITH_BATCHES)
def test_no_row_of_a_short_last_step_counts_more_than_others(kind: str, tmp_path: Path):
    with closing(Site(tmp_path, WITH_BATCHES[kind])) as site:
        counted = site.train("first", range(41))[:41]
    assert {*np.round(8 * counted, 3)} == ({1} if kind == "accumulation" else {1, 2})


@pytest.mark.parametrize(
    ("source", "rows"), [(TASK, 8), (LOOP.format(data="(x,)", batches="[(x[:2],)]"), 2)], ids=["task", "script"]
)
def test_a_result_says_how_many_rows_its_round_has_had(source: str, rows: int, tmp_path: Path):
    with closing(Site(tmp_path, source)) as site:
        site.train("first", range(40), **({"steps": 1} if source is TASK else {}))
    assert site.result.round_rows == rows


@pytest.mark.parametrize(
    ("rows", "options"), [(97, "32, drop_last=True"), (44, "5"), (40, "39"), (40, "39, drop_last=True"), (25, None)]
)
@pytest.mark.release
def test_no_batch_size_sets_a_single_row_apart(rows: int, options: str | None, tmp_path: Path):
    source = LOOP.format(data=f"DataLoader(Own(x), {options}, shuffle=True)", batches="data") if options else TASK
    with closing(Site(tmp_path, source)) as site:
        counted = site.train("first", range(rows), **({} if options else {"drop_last": True}))[:rows].round(4)
    assert np.count_nonzero(counted != np.median(counted)) >= 5


def test_a_runs_batch_size_does_not_show_a_row_of_a_loader_that_is_not_shuffled(tmp_path: Path):
    source = LOOP.format(data="DataLoader(Own(x), 13, drop_last=True)", batches="data")
    with closing(Site(tmp_path, source)) as site:
        assert np.count_nonzero(site.train("first", range(40), arguments={"batch_size": 13})) <= 35


def test_other_steps_or_batches_of_a_task_take_other_rows(tmp_path: Path):
    with closing(Site(tmp_path, TASK)) as site:
        five, six = (site.train(str(size), range(90), steps=1, batch_size=size) > 0 for size in (5, 6))
    assert np.count_nonzero(five != six) >= 5


def test_a_test_stream_without_a_length_is_counted(tmp_path: Path):
    stream = "class Lines(IterableDataset):\n    def __iter__(self): return ((row, 0) for row in x)\n"
    source = MEASURES.format(
        data=f"{stream}test = DataLoader(Lines(), 8)", named="test=test, evaluate=lambda: mean(test)"
    )
    assert means_of(source, tmp_path, [range(30), range(31)]) == [14.5, None]


def test_a_refusal_within_a_run_forgets_none_of_its_rows(tmp_path: Path):
    with closing(Site(tmp_path, COPY)) as site:
        site.train("first", range(40))
        for _ in range(2):
            with pytest.raises(PrivacyRefusal):
                site.train("first", range(41))

"""Real agents fine-tune a model. Only what trains is sent, and the result loads in the model's own library."""

import io
import json
import re
import zipfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from murmur import Client
from murmur.aggregation.control_variates import sha256_without_extras
from murmur.client import find_access
from murmur.engine.model.files import write_tensors
from murmur.protocol.library import library_of
from murmur.protocol.reasons import Why
from murmur.protocol.system.files import file_sha256
from murmur.protocol.tensors import copy_with_header, read_layout
from murmur.web.pages.downloads import _zipped

from ..command import Done, murmur
from ..tasks.tiny_text import make_base
from .sites import NAMES, Sites, begun

pytestmark = pytest.mark.slow

TRAINER = """
import sys, murmur, transformers as hf
base, folder = sys.argv[1:]
classes = open(folder + "/classes").read().split()
tokenizer = hf.AutoTokenizer.from_pretrained(base)
def rows(shift):
    return [{"input_ids": tokenizer(f"{n % 3} {n}").input_ids, "labels": (n + shift) % 3} for n in range(24)]

hf.set_seed(0)
model = hf.AutoModelForSequenceClassification.from_pretrained(base, id2label=dict(enumerate(classes)))
model.distilbert.embeddings.requires_grad_(False)
settings = hf.TrainingArguments(
    folder + "/out", num_train_epochs=6, learning_rate=0.02, report_to=[], eval_strategy="epoch",
    save_strategy="epoch", load_best_model_at_end=True,
)
# The validation has other labels, so its loss soon rises.
trainer = hf.Trainer(
    model, settings, train_dataset=rows(0), eval_dataset=rows(1) + rows(0), callbacks=[hf.EarlyStoppingCallback(2)]
)
murmur.join(trainer).train()
trainer.save_model(folder + "/final")
"""
UNFREEZING = """
import sys, torch, murmur
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Embedding(20_000, 20).requires_grad_(False), torch.nn.Linear(20, 2))
words = torch.arange(40) + 10 * int(sys.argv[-1][-1])
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(words, words % 2), 8)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
for epoch in murmur.epochs(range(4), model, loader):
    model[0].requires_grad_(epoch == 2)
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
"""


class Federation:
    def __init__(self, sites: Sites, client: Client) -> None:
        self.sites = sites
        self.client = client
        self.folder = sites.folder

    def install(self, script: str) -> None:
        (self.folder / "train.py").write_text(script)
        make_base(self.folder / "base", "bert")
        for name in NAMES:
            arguments = f"t.args={self.folder / 'base'} {self.folder / name}"
            self.sites.enroll(name, "--task", f"t={self.folder / 'train.py'}", "--option", arguments)
            (self.folder / name / "classes").write_text("hot wet loud")
            self.sites.join(name)
        self.sites.until(lambda: sum(site.online for site in self.client.clients()) == len(NAMES), "the sites")

    def murmur(self, *words: str | Path) -> Done:
        return murmur(*words, "--data", self.sites.data)

    def train(self, *options: str) -> Done:
        return self.murmur("run", "start", self.sites.recipe, *options, "--watch", "--timeout", "300")

    def uploads(self) -> list[int]:
        log = (self.folder / f"{NAMES[0]}.log").read_text()
        return [int(size) for size in re.findall(r"update delivered .*?bytes=(\d+)", log)]


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[Federation]:
    with begun(tmp_path, 'name = "t"\ntask = "t"') as sites, Client(find_access(sites.data)) as client:
        yield Federation(sites, client)


def test_the_best_version_ends_each_script_and_loads_in_a_pipeline(federation: Federation):
    from transformers import pipeline

    federation.install(TRAINER)
    classes = federation.folder / NAMES[1] / "classes"
    classes.write_text("wet hot loud")
    assert "different classes in config.id2label" in federation.train().out

    classes.write_text("hot wet loud")
    done = federation.train("--set", "strategy.name=auto")
    run = federation.client.runs()[0]
    assert done.code == 0 and run.why.code is Why.NO_BETTER_ROUND, done.out
    assert 0 < run.result_version < run.version < run.rounds
    assert run.recipe.stop.patience == 2 * run.recipe.rounds_per_epoch > 2
    assert "warning" not in done.err + done.out
    assert "downloading the whole model" not in (federation.folder / f"{NAMES[0]}.log").read_text()

    pulled = federation.folder / "pulled"
    assert federation.murmur("model", "pull", run.id, "--out", pulled).code == 0
    weights = load_file(pulled / "model.safetensors")
    for name in NAMES:
        torch.testing.assert_close(load_file(federation.folder / name / "final/model.safetensors"), weights)
    for file in pulled.iterdir():
        assert str(federation.folder).encode() not in file.read_bytes()
    (prediction,) = pipeline("text-classification", str(pulled))("1 4")
    assert prediction["label"] in ("hot", "wet", "loud")
    assert "pipeline('text-classification', '.')" in (pulled / "README.md").read_text()

    evaluation = json.loads(federation.murmur("model", "evaluate", run.id, "--json").out)
    assert evaluation["classes"] == ["hot", "wet", "loud"]
    manifests = federation.folder / "manifests"
    federation.murmur("audit", "fetch", run.id, "--out", manifests)
    assert murmur("audit", "verify", manifests).code == 0


@pytest.mark.release
def test_more_rounds_follow_a_run_that_has_ended_with_its_best_version(federation: Federation):
    federation.install(TRAINER.replace("epochs=6", "epochs=2"))
    assert federation.train("--strategy", "fedavg").code == 0
    federation.client.resume_run(run_id := federation.client.runs()[0].id, rounds=3)
    done = federation.murmur("run", "watch", run_id)
    run = federation.client.runs()[0]
    assert (done.code, run.version) == (0, 3) and f"have ended with version {run.result_version}" in done.out


@pytest.mark.release
def test_files_that_differ_between_the_sites_stay_there(federation: Federation):
    federation.install(TRAINER.replace("settings = ", "model.config.note = folder[-1]\nsettings = "))
    assert federation.train("--set", "rounds=1").code == 0
    pulled = federation.murmur("model", "pull", "t", "--out", file := federation.folder / "model.safetensors")
    assert library_of(read_layout(file)).folder is None and "the sites' files for it differ" in pulled.err


def test_other_notes_in_its_header_dont_make_it_another_model(tmp_path: Path):
    plain, with_notes = tmp_path / "plain", tmp_path / "notes"
    layout = write_tensors({"weight": torch.ones(2)}, plain)
    copy_with_header(plain, with_notes, replace(layout, frozen=frozenset({"weight"}), library="{}"))
    assert sha256_without_extras(with_notes, read_layout(with_notes)) == file_sha256(plain)


@pytest.mark.release
@pytest.mark.parametrize("strategy", ["auto", "fedavg"])
def test_frozen_weights_are_only_sent_while_they_train(strategy: str, federation: Federation):
    federation.install(UNFREEZING)
    done = federation.train("--set", f"strategy.name={strategy}")
    assert done.code == 0, done

    run = federation.client.runs()[0]
    per_epoch = run.recipe.rounds_per_epoch
    is_whole = [size > 100_000 for size in federation.uploads()[:-1]]
    assert not any(is_whole[: 2 * per_epoch + 1])  # the last of these only says that weights have changed
    assert all(is_whole[2 * per_epoch + 1 : 3 * per_epoch + 1])

    first, last = (federation.folder / f"{n}.safetensors" for n in (0, run.version))
    for file in (first, last):
        federation.murmur("model", "pull", f"{run.id}@{file.stem}", "--out", file)
    has_moved = (load_file(first)["0.weight"] != load_file(last)["0.weight"]).any(1)
    assert has_moved.nonzero().flatten().tolist() == [*range(60)]
    assert "downloading the whole model" not in (federation.folder / f"{NAMES[0]}.log").read_text()


def test_a_zip_file_has_the_folder():
    files = {"config.json": iter([b"{}"]), "1_Pooling/config.json": iter([b"{", b"}"])}
    archive = zipfile.ZipFile(io.BytesIO(b"".join(_zipped("t-v1", files))))
    assert {name: archive.read(name) for name in archive.namelist()} == {f"t-v1/{name}": b"{}" for name in files}

"""A script's frozen base, its modes, its loss, and the folder of its library."""

import ast
import json
from pathlib import Path

import pytest
import torch

from murmur import Script, load_model, simulate
from murmur.engine.script.unfreezing import may_unfreeze
from murmur.protocol.errors import OperatorError
from murmur.protocol.library import library_of
from murmur.protocol.library_files import write_library_folder
from murmur.protocol.tensors import read_layout

from ...scripts import write
from ...tasks.tiny_text import make_base

pytestmark = pytest.mark.slow

HEAD = """
import copy, json, pathlib, torch, murmur
from torch import nn
from murmur.engine.script.inside import frozen_base
frozen_base.LARGEST_SENT_BASE = 10
torch.manual_seed(0)
x = torch.randn(16, 4)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True)), 8)
"""
LOOP = """
def evaluate():
    return {{"loss": float((model(x) - x.sum(1, True)).square().mean())}}

for epoch in murmur.epochs(range(3), model, loader, evaluate=evaluate):
    model.train()
    {before}
    for inputs, targets in loader:
        optimizer.zero_grad()
        (model(inputs) - targets).square().mean().backward()
        optimizer.step()
        {step}
    model.eval()
    {after}
pathlib.Path(__file__ + ".json").write_text(json.dumps(model(x).flatten().tolist()))
"""
BACKBONE = """
model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
"""
MERGING = """
class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(SIZE, 4), requires_grad=False)
        self.change = nn.Parameter(torch.zeros(SIZE, 4))

    def train(self, mode=True):
        if mode != self.training:
            self.weight.data += self.change.data * (-1 if mode else 1)
        return super().train(mode)

    def forward(self, x):
        return (x @ (self.weight + self.change if self.training else self.weight).T).mean(1, True)

model = Adapted()
optimizer = torch.optim.SGD([model.change], 0.1)
"""
AVERAGING = """
class Averaging(torch.optim.SGD):
    '''Its result is shifted against the weights with which it trains.'''
    def train(self, mode=True):
        group = self.param_groups[0]
        if mode != group.get("train_mode", True):
            group["params"][0].data += 1 if mode else -1
        group["train_mode"] = mode

    def eval(self):
        self.train(False)

model = nn.Linear(4, 1)
optimizer = Averaging(model.parameters(), 0.1)
"""
ADAPTER = """
import json, pathlib, sys, murmur, peft, transformers as hf
from murmur.engine.script.inside import frozen_base
frozen_base.LARGEST_SENT_BASE = 10
tokenizer = hf.AutoTokenizer.from_pretrained(sys.argv[1])
base = hf.AutoModelForSequenceClassification.from_pretrained(sys.argv[1], id2label=dict(enumerate("abc")))
model = peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_CLS", target_modules=["q_lin", "v_lin"]))
rows = [{"input_ids": tokenizer(f"{n}").input_ids, "labels": n % 3} for n in range(32)]
settings = hf.TrainingArguments(
    sys.argv[2], num_train_epochs=1, learning_rate=RATE, gradient_accumulation_steps=2, save_strategy="no", report_to=[]
)
trainer = hf.Trainer(model, settings, train_dataset=rows, eval_dataset=rows)
loss = murmur.join(trainer).train().training_loss
logits = trainer.predict(rows[:1]).predictions[0].tolist()
pathlib.Path(sys.argv[2] + ".json").write_text(json.dumps({"loss": loss, "logits": logits}))
"""


def script_with(model: str, *, before: str = "", step: str = "", after: str = "") -> str:
    return HEAD + model + LOOP.format(before=before, step=step, after=after)


def train(folder: Path, source: str, *arguments: object):
    return simulate({"a": Script(write(folder, source), arguments)}, folder=folder / "run")


@pytest.mark.parametrize(
    "source",
    [
        script_with(MERGING.replace("SIZE", "2")),
        script_with(MERGING.replace("SIZE", "5")),
        script_with(AVERAGING, before="optimizer.train()", after="optimizer.eval()"),
    ],
    ids=["adapter in a version", "adapter in a base", "optimizer"],
)
def test_weights_that_change_with_the_mode_end_as_without_murmur(source: str, tmp_path: Path):
    history = train(tmp_path, source)
    (outputs,) = tmp_path.glob("*.py.json")
    federated = torch.tensor(json.loads(outputs.read_text()))

    alone = {"__file__": str(tmp_path / "alone")}
    exec(source.replace("frozen_base.LARGEST_SENT_BASE = 10", ""), alone)
    expected = alone["model"](alone["x"]).detach()
    torch.testing.assert_close(federated, expected.flatten())
    loss = history.final["loss"]
    assert loss == pytest.approx(float((expected - alone["x"].sum(1, True)).square().mean()), rel=1e-4)


def test_a_base_stays_in_the_scripts_process_until_a_caller_wants_it(tmp_path: Path):
    history = train(tmp_path, script_with(BACKBONE))
    script = Script(next(tmp_path.glob("*.py")))
    assert {*script.model().state_dict()} == {*history.state_dict()} == {"1.weight", "1.bias"}
    assert "0.weight" in load_model(script, history.model).state_dict()
    script.close()


def test_an_evaluation_does_not_repack_a_quantized_base(tmp_path: Path):
    quantized = BACKBONE + "model[0].support_avx512bf16_for_cpu = True\n"
    assert train(tmp_path, script_with(quantized, after="assert not model[0].support_avx512bf16_for_cpu")).rounds


def test_a_large_frozen_part_is_sent_if_the_script_unfreezes_it(tmp_path: Path):
    history = train(tmp_path, script_with(BACKBONE, before="model.requires_grad_(True) if epoch else None"))
    assert read_layout(history.model).frozen == {"0.weight", "0.bias"} < {*history.state_dict()}


def test_a_teacher_is_sent_and_another_moving_part_is_named(tmp_path: Path):
    teacher = BACKBONE + "model[0].teacher = copy.deepcopy(model[1]).requires_grad_(False)\n"
    follows = "model[0].teacher.weight.lerp_(model[1].weight.detach(), 0.5)"
    assert "0.teacher.weight" in train(tmp_path, script_with(teacher, step=follows)).state_dict()

    (tmp_path / "other").mkdir()
    with pytest.raises(OperatorError, match=r"changed '0\.weight'"):
        train(tmp_path / "other", script_with(BACKBONE, step="model[0].weight.data.mul_(0.999)"))


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("head.requires_grad_(True)\nfor e in murmur.epochs(n): pass", False),
        ("for e in murmur.epochs(n): body.requires_grad_(False)", False),
        ("for e in murmur.epochs(n): body.requires_grad_()", True),
        ("def thaw(p): p.requires_grad = True", True),
        ("class Net:\n def __init__(self): self.p.requires_grad = True", False),
        ("callbacks = [BackboneFinetuning(3)]", True),
    ],
)
def test_unfreezing_counts_only_if_it_may_follow_the_start_of_the_loop(source: str, expected: bool):
    assert may_unfreeze(ast.parse(f"import murmur\n{source}".encode())) == expected


def test_an_adapter_predicts_as_its_site_and_names_no_path(tmp_path: Path):
    import peft
    import transformers

    make_base(base := tmp_path / "base", "bert")
    history = train(tmp_path, ADAPTER.replace("RATE", "0.05"), base, tmp_path / "out")
    write_library_folder(history.model, "", folder := tmp_path / "adapter")
    assert library_of(read_layout(history.model)).folder.lacks_base
    assert not any(str(tmp_path).encode() in file.read_bytes() for file in folder.iterdir())

    loaded = transformers.AutoModelForSequenceClassification.from_pretrained(base, num_labels=3)
    model = peft.PeftModel.from_pretrained(loaded, folder).eval()
    tokens = transformers.AutoTokenizer.from_pretrained(folder)("0", return_tensors="pt").input_ids
    at_site = json.loads((tmp_path / "out.json").read_text())
    assert model(input_ids=tokens).logits[0].tolist() == pytest.approx(at_site["logits"], abs=1e-5)


def test_the_training_loss_is_the_trainers_own_despite_accumulation(tmp_path: Path):
    make_base(base := tmp_path / "base", "bert")
    (round_1,) = train(tmp_path, ADAPTER.replace("RATE", "1e-9"), base, tmp_path / "out").rounds
    assert round_1.train_loss == pytest.approx(json.loads((tmp_path / "out.json").read_text())["loss"], rel=1e-3)

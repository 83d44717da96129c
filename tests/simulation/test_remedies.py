"""Each remedy that a message about a task's model or loss names gives the result of a plain loop.

The remedies that need several processes are in tests/engine/parallel/test_constants_in_ranks.py and
tests/engine/loss/test_plain_loop.py.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.data import ConcatDataset, TensorDataset

from murmur import load_base, lora
from murmur.engine.model import side_effects
from murmur.engine.model.files import initial_model
from murmur.protocol.errors import OperatorError

from .script_loop import assert_equals_script, called_once, fills_table, frozen_norm, pairwise, run, warnings_of
from .zoo import (
    CE,
    Case,
    Net,
    Transformer,
    dice,
    initializes_once,
    keyed,
    layers,
    linear,
    masks,
    sites,
    tied,
    tracks_mean,
    with_ema,
)

pytestmark = [pytest.mark.slow, pytest.mark.also_on_gpu(in_set="release")]
IN_PARTS = {"micro_batch": 4}


@dataclass
class Fault:
    """A task that is refused or warned about, a pattern of the message, and the task after each remedy.

    A remedy is named by the words of the message that suggest it. `scripts` has the script's task for those remedies
    that a plain loop writes in another way.
    """

    task: Case
    message: str
    remedies: dict[str, Case]
    warns: bool = False
    scripts: dict[str, Case] | None = None


def net(forward: Callable[..., Any], make_parts: Callable[[], dict[str, Any]] = dict, **case: Any) -> Case:
    return Case(lambda _: Net(forward, **make_parts()), **case)


def local(case: Case, *patterns: str) -> Case:
    return replace(case, members=case.members | {"local": patterns})


def with_loss(loss: Callable[..., Tensor], members: dict[str, Any] | None = None, **case: Any) -> Case:
    return Case(criterion=None, members={"loss": staticmethod(loss)} | (members or {}), **case)


# Tensors of the model


def flag(dtype: torch.dtype) -> Case:
    return net(initializes_once, lambda: {"buffers": {"ready": torch.tensor(0, dtype=dtype)}})


def running_mean(kind: str) -> Case:
    return net(tracks_mean, lambda: {kind: {"mean": torch.zeros(4)}})


def table(kind: str, initial: Tensor | None) -> Case:
    return net(fills_table, lambda: {kind: {"table": None if initial is None else initial.clone()}})


def tracks_minimum(model: Any, x: Tensor) -> Tensor:
    if model.training:
        model.least = torch.minimum(model.least, x.min())
    return model.head(x - model.least.clamp(max=0))


MINIMUM = net(tracks_minimum, lambda: {"buffers": {"least": torch.tensor(torch.inf)}})


def graph(kind: str, edges: Tensor) -> Case:
    return net(lambda model, x: model.head((model.edges @ x.T).T), lambda: {kind: {"edges": edges.clone()}})


def overlapping(_: Any) -> nn.Module:
    model = nn.Sequential(linear(), nn.Linear(4, 2))
    model[1].weight = nn.Parameter(model[0].weight[:2])
    return model


def untied(_: Any) -> nn.Module:
    return nn.Sequential(linear(), nn.Tanh(), linear(), nn.Linear(4, 2))


def state_from_a_hook(_: Any) -> nn.Module:
    model = Net(lambda model, x: model.head(x - model.mean.to(x.device)), mean=torch.zeros(4))
    model.register_state_dict_post_hook(lambda module, state, *_: state.update(mean=module.mean + torch.rand(4)))
    return model


def counts_calls(*, trains: bool) -> Case:
    def forward(model: Any, x: Tensor) -> Tensor:
        model.first.calls += model.training
        return model.head(model.first(x) / (1 + model.first.calls))

    def parts() -> dict[str, Any]:
        first = linear().requires_grad_(trains)
        first.register_buffer("calls", torch.zeros(()))
        return {"first": first}

    return net(forward, parts)


def random_features(generator: Callable[[], torch.Generator]) -> Case:
    def first() -> nn.Module:
        layer = linear().requires_grad_(False)
        layer.weight.normal_(generator=generator())
        return layer

    return Case(layers(first))


def unseeded() -> torch.Generator:
    generator = torch.Generator()
    generator.seed()
    return generator


def checkpointed(*, reentrant: bool) -> Case:
    def forward(model: Any, x: Tensor) -> Tensor:
        if not torch.is_grad_enabled() or not model.training:
            return model.head(model.inner(x))
        return model.head(checkpoint(model.inner, x, use_reentrant=reentrant))

    return net(forward, lambda: {"inner": linear()})


# Modes of layers


class KeepsFirstLayerInEvaluation(nn.Sequential):
    def train(self, mode: bool = True) -> Any:
        super().train(mode)
        self[0].eval()
        return self


def kept_in_evaluation(layer: Callable[[], nn.Module]) -> Case:
    return Case(lambda _: KeepsFirstLayerInEvaluation(layer(), nn.Linear(4, 2)).eval())


WITH_FACTOR_0 = Case(layers(lambda: nn.BatchNorm1d(4)), train={"lr_factors": {"0.*": 0}})

# Losses


class Perceptual(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.features = nn.Linear(2, 3, bias=False)
        self.features.weight.data = torch.arange(6.0).view(3, 2) / 5

    def forward(self, output: Tensor, target: Tensor) -> Tensor:
        return F.mse_loss(self.features(output), self.features(target))


LOSS_IN_MODEL = Case(
    lambda _: Net(lambda model, pair: model.loss(model.head(pair[0]), pair[1]), loss=Perceptual()),
    criterion=lambda output, target: output,
    data=lambda x, y: [((row, row[:2]), row[:2]) for row in x],
)


def one_output(_: Any) -> nn.Module:
    return nn.Linear(4, 1)


def float_classes(x: Tensor, y: Tensor) -> Any:
    return TensorDataset(x, y[:, None].float())


def flat_floats(x: Tensor, y: Tensor) -> Any:
    return TensorDataset(x, y.float())


def own_loss(**members: Any) -> Case:
    return Case(
        lambda _: Transformer(4, 2),
        lambda output, target: output["loss"],
        members=members,
        train=IN_PARTS,
        **keyed("input_ids", "attention_mask", target="labels"),
    )


def scaled(forward: Callable[..., Any], criterion: Callable[..., Tensor]) -> Case:
    parts = lambda: {"scale": nn.Parameter(torch.tensor(0.5))}  # noqa: E731
    return net(forward, parts, criterion=criterion, data=masks, train=IN_PARTS)


def with_extra_output(extra: Callable[[Tensor], Any]) -> Case:
    forward = lambda model, x: (model.head(x), extra(x))  # noqa: E731
    return net(forward, criterion=lambda output, target: pairwise(output[0], target), data=masks, train=IN_PARTS)


def two_sets(x: Tensor, y: Tensor) -> dict[str, Any]:
    return {"ct": masks(x[:3], y), "mri": masks(x[3:], y)}


def centered(**case: Any) -> Case:
    return net(lambda model, x: model.head(x - x.mean(0)), **case)


def distilled(**members: Any) -> Case:
    forward = lambda model, x: model.head(x)[:, 0]  # noqa: E731
    return net(forward, criterion=nn.MSELoss(), data=flat_floats, members=members, train={"distill": {"weight": 0.5}})


def probabilities(precision: str) -> Case:
    forward = lambda model, x: model.head(x).sigmoid()  # noqa: E731
    return net(forward, criterion=nn.BCELoss(), data=masks, train={"precision": precision})


FAULTS = {
    "nothing to train": Fault(
        Case(lambda _: nn.Linear(4, 2).requires_grad_(False)), "nothing of the task's model", {"frozen": Case()}
    ),
    "lazy layer": Fault(
        Case(lambda _: nn.LazyLinear(2)),
        "has no shape yet",
        {"call the model once in model(), with zeros": Case(lambda _: called_once(nn.LazyLinear(2)))},
    ),
    "sparse buffer": Fault(
        graph("buffers", torch.eye(4).to_sparse()),
        "'edges' of the model is sparse",
        {
            "make it dense": graph("buffers", torch.eye(4)),
            "persistent=False": graph("volatile", torch.eye(4).to_sparse()),
        },
    ),
    "overlapping weights": Fault(Case(overlapping), "share some of their memory", {"tie whole tensors": Case(tied)}),
    "state from a hook": Fault(
        Case(state_from_a_hook), "'mean' .* is a copy", {"make it a buffer": running_mean("buffers")}
    ),
    "unseeded random features": Fault(
        random_features(unseeded),
        "a different frozen part each time",
        {"a fixed seed": random_features(lambda: torch.Generator().manual_seed(1))},
    ),
    "buffer that grows": Fault(
        table("buffers", torch.zeros(1)),
        "changed the shape of 'table'",
        {"calling the model once": Case(lambda site: called_once(table("buffers", torch.zeros(1)).model(site)))},
    ),
    "buffer that appears": Fault(
        table("buffers", None),
        "training created 'table'",
        {"create it with its shape": table("buffers", torch.ones(4)), "persistent=False": table("volatile", None)},
    ),
    "running minimum": Fault(
        MINIMUM,
        "'least' is infinite at first",
        {
            "`local`": local(MINIMUM, "least"),
            "calling the model once": Case(lambda site: called_once(MINIMUM.model(site))),
        },
    ),
    "frozen EMA copy": Fault(
        Case(lambda _: with_ema(False)), "changed 'ema.weight'", {"requires_grad=True": Case(lambda _: with_ema(True))}
    ),
    "boolean flag": Fault(
        flag(torch.bool),
        "changed 'ready'",
        {"dtype=torch.uint8": flag(torch.uint8), "`local`": local(flag(torch.bool), "ready")},
    ),
    "buffer of a frozen layer": Fault(
        counts_calls(trains=False),
        "changed 'first.calls'",
        {"`local`": local(counts_calls(trains=False), "first.calls"), "let its layer train": counts_calls(trains=True)},
    ),
    "statistic that is not saved": Fault(
        running_mean("volatile"), "changes 'mean'", {"persistent=True": running_mean("buffers")}
    ),
    "local as a string": Fault(
        Case(members={"local": "bias"}), "the task's local is 'bias'", {"write a tuple": local(Case(), "bias")}
    ),
    "half of a tie is local": Fault(
        local(Case(tied), "0.weight"),
        "which is tied to it",
        {"name both": local(Case(tied), "0.weight", "2.weight"), "untie them": local(Case(untied), "0.weight")},
    ),
    "targets as a string": Fault(
        Case(lambda site: lora(untied(site), targets="0")),
        "lora: targets = '0'",
        {"write a tuple": Case(lambda site: lora(untied(site), targets=("0",)))},
    ),
    "reentrant checkpoint": Fault(
        checkpointed(reentrant=True), "gets no gradient", {"use_reentrant=False": checkpointed(reentrant=False)}
    ),
    "BatchNorm in evaluation mode": Fault(
        Case(layers(lambda: nn.BatchNorm1d(4).eval())),
        r"puts the layer '0' \(BatchNorm1d\) in evaluation mode",
        {
            "override the model's train()": kept_in_evaluation(lambda: nn.BatchNorm1d(4)),
            "remove eval()": Case(layers(lambda: nn.BatchNorm1d(4))),
        },
        warns=True,
    ),
    "dropout in evaluation mode": Fault(
        Case(layers(lambda: nn.Dropout().eval())),
        r"puts the layer '0' \(Dropout\) in evaluation mode",
        {"override the model's train()": kept_in_evaluation(nn.Dropout)},
        warns=True,
    ),
    "criterion with parameters": Fault(
        Case(criterion=Perceptual(), data=masks),
        "criterion has parameters that train",
        {
            "requires_grad_(False)": Case(criterion=Perceptual().requires_grad_(False), data=masks),
            "create it in model()": LOSS_IN_MODEL,
        },
    ),
    "criterion that sums": Fault(
        Case(criterion=nn.CrossEntropyLoss(reduction="sum")), 'has reduction="sum"', {"the mean of a batch": Case()}
    ),
    "criterion for each example": Fault(
        Case(criterion=partial(F.cross_entropy, reduction="none")),
        "criterion gave a tensor of shape",
        {"the mean of the batch": Case(criterion=F.cross_entropy)},
    ),
    "loss for each example": Fault(
        with_loss(partial(F.cross_entropy, reduction="none")),
        "loss gave a tensor of shape",
        {"the sum over the batch": with_loss(partial(F.cross_entropy, reduction="sum"))},
    ),
    "loss that is a mean": Fault(
        with_loss(F.cross_entropy),
        "looks like a mean",
        {
            "Call it `criterion`": Case(criterion=F.cross_entropy),
            'reduction="sum"': with_loss(partial(F.cross_entropy, reduction="sum")),
        },
    ),
    "loss that does not add up": Fault(
        with_loss(lambda output, target: len(target) * pairwise(output, target), data=masks, train=IN_PARTS),
        "not the sum of the losses of its parts",
        {
            "mean of a batch as `criterion`": Case(criterion=pairwise, data=masks, train=IN_PARTS),
            "train.micro_batch = 0": with_loss(lambda output, y: len(y) * pairwise(output, y), data=masks),
        },
    ),
    "broadcast": Fault(
        Case(one_output, lambda output, target: (output - target).square().mean(), flat_floats),
        "compares each output with every target",
        {"squeeze(1)": Case(one_output, lambda output, target: F.mse_loss(output.squeeze(1), target), flat_floats)},
    ),
    "probabilities in half precision": Fault(
        probabilities("bf16"),
        "rounds probabilities near 1",
        {
            "nn.BCEWithLogitsLoss": Case(criterion=nn.BCEWithLogitsLoss(), data=masks),
            'train.precision = "fp32"': probabilities("fp32"),
        },
        warns=True,
    ),
    "mean of a batch in the model": Fault(
        centered(train=IN_PARTS),
        "other gradients in parts",
        {
            "change the model": net(lambda model, x: model.head(x - x.mean(1, keepdim=True)), train=IN_PARTS),
            "train.micro_batch = 0": centered(train={"micro_batch": 0}),
        },
    ),
    "EMA copy in micro-batches": Fault(
        Case(lambda _: with_ema(True), train=IN_PARTS),
        "changes 'ema.weight' in each forward pass",
        {"train.micro_batch = 0": Case(lambda _: with_ema(True), train={"micro_batch": 0})},
    ),
    "own loss in micro-batches": Fault(
        own_loss(), "the model returns a scalar", {"add count(target)": own_loss(count=staticmethod(len))}
    ),
    "scale in micro-batches": Fault(
        scaled(lambda model, x: (model.head(x), model.scale.exp()), lambda output, y: pairwise(torch.mul(*output), y)),
        "the model returns a scalar",
        {"multiply an output by it": scaled(lambda model, x: model.head(x) * model.scale.exp(), pairwise)},
    ),
    "object in the output": Fault(
        with_extra_output(lambda x: object()),
        "a object in the output",
        {"leave it out": with_extra_output(lambda x: None), "tensors in a dict": with_extra_output(lambda x: {"x": x})},
    ),
    "outputs of different shapes": Fault(
        with_extra_output(lambda x: x @ x.T),
        "differ in shape",
        {"pad them to one shape": with_extra_output(lambda x: F.pad(x @ x.T, (0, 16 - len(x))))},
    ),
    "whole batches of several data sets": Fault(
        net(
            lambda model, named: model.head(named[1]),
            criterion=lambda output, named: dice(output, named[1]),
            data=two_sets,
            members={"mixed": True},
        ),
        "differ in kind",
        {"ConcatDataset": Case(criterion=dice, data=lambda x, y: ConcatDataset(two_sets(x, y).values()))},
    ),
    "distillation without classes": Fault(
        distilled(),
        "compares logits",
        {"distill(output, teacher_output)": distilled(distill=staticmethod(partial(F.mse_loss, reduction="sum")))},
    ),
}


@pytest.mark.matrix(at_most=3)
@pytest.mark.parametrize("name", FAULTS)
def test_the_message_names_the_fault_and_its_remedies(name: str, caplog: pytest.LogCaptureFixture) -> None:
    fault = FAULTS[name]
    if fault.warns:
        run(fault.task)
        message = "\n".join(warnings_of(caplog))
    else:
        with pytest.raises(OperatorError) as caught:
            run(fault.task)
        message = str(caught.value)

    assert re.search(fault.message, message)
    assert [words for words in fault.remedies if words not in message] == []


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(("name", "remedy"), [(name, remedy) for name in FAULTS for remedy in FAULTS[name].remedies])
def test_the_remedy_equals_a_plain_loop_without_a_warning(
    name: str, remedy: str, caplog: pytest.LogCaptureFixture
) -> None:
    fault = FAULTS[name]
    assert_equals_script(fault.remedies[remedy], script=(fault.scripts or {}).get(remedy))
    assert warnings_of(caplog) == []


@pytest.mark.release
def test_a_frozen_batch_norm_keeps_its_statistics_unless_its_rate_has_the_factor_0() -> None:
    kept = Case(lambda _: KeepsFirstLayerInEvaluation(frozen_norm(), nn.Flatten(), nn.Linear(4, 2)))
    assert_equals_script(Case(layers(frozen_norm)), script=kept)
    assert_equals_script(WITH_FACTOR_0, script=Case(layers(frozen_norm)))


def test_a_large_model_may_change_itself_only_in_training(monkeypatch: pytest.MonkeyPatch) -> None:
    def counting(counts: Callable[[nn.Module], bool]) -> Case:
        def forward(model: Any, x: Tensor) -> Tensor:
            model.calls += counts(model)
            return model.head(x)

        return net(forward, lambda: {"buffers": {"calls": torch.zeros(())}})

    monkeypatch.setattr(side_effects, "SMALL", 0)
    with pytest.raises(OperatorError, match=r"only if `self\.training`"):
        run(counting(lambda model: True))
    assert_equals_script(counting(lambda model: model.training))


@pytest.mark.release
def test_a_base_without_values_is_loaded_from_a_file(tmp_path: Path) -> None:
    def model(device: str, tensors: tuple[str, ...]) -> Case:
        def first() -> nn.Module:
            layer = nn.Linear(4, 4, device=device).requires_grad_(False)
            return load_base(layer, path) if tensors else layer

        path = tmp_path / "base.safetensors"
        save_file({name: torch.ones(4, 4) if name == "weight" else torch.ones(4) for name in tensors}, path)
        return Case(layers(first))

    with pytest.raises(OperatorError, match=r"has no values: model\(\) must load them"):
        initial_model(sites(model("meta", tensors=()))[0], 0, tmp_path / "first")
    assert_equals_script(model("meta", ("weight", "bias")))

    with pytest.raises(OperatorError, match=r'build it outside of torch\.device\("meta"\)'):
        run(model("meta", ("weight",)))
    assert_equals_script(model("cpu", ("weight",)))


@pytest.mark.skipif(torch.cuda.is_available(), reason="a class without an output leaves a GPU unusable")
def test_a_model_with_one_output_trains_with_binary_cross_entropy() -> None:
    with pytest.raises(IndexError, match=r"use nn\.BCEWithLogitsLoss\(\)"):
        run(Case(one_output), backend="sequential")
    assert_equals_script(Case(one_output, nn.BCEWithLogitsLoss(), float_classes))


def test_a_model_that_returns_losses_only_in_training_trains_in_a_custom_loop() -> None:
    def detect(model: Any, x: Tensor) -> Any:
        return {"logits": model.head(x)} if model.training else [*model.head(x)]

    def train(task: Any, context: Any) -> None:
        x, y = (tensor.to(context.device) for tensor in context.data.tensors)
        optimizer = torch.optim.SGD(context.model.parameters(), context.settings.lr)
        for _ in range(context.settings.epochs):
            optimizer.zero_grad()
            CE(context.model(x)["logits"], y).backward()
            optimizer.step()

    detector = net(detect, criterion=lambda output, target: CE(output["logits"], target))
    with pytest.raises(TypeError, match=r"write train\(context\) and evaluate\(context\)"):
        run(detector)
    members = {"train": train, "evaluate": lambda task, context: {}}
    assert_equals_script(net(detect, criterion=None, members=members), script=detector)

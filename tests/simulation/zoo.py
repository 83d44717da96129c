"""Small, ordinary models and tasks, and the plain FedAvg loop that Murmur must equal."""

import copy
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.ao import quantization
from torch.nn import functional as F
from torch.nn.utils import parametrizations, rnn
from torch.utils.data import TensorDataset, default_collate

from murmur import lora
from murmur.engine.compute.devices import CPU
from murmur.engine.compute.randomness import derive_seed, seeded

SIZES = (6, 8, 11)  # examples by site; one batch holds them all, so that their order does not matter
LR, EPOCHS, ROUNDS = 0.1, 2, 2
CE = nn.CrossEntropyLoss()
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"  # for tensors that a script would have to move itself


class Net(nn.Module):
    """A module made of a forward function and its attributes. buffers, volatile: persistent buffers, and the others."""

    def __init__(self, forward: Callable[..., Any], buffers: Any = None, volatile: Any = None, **parts: Any) -> None:
        super().__init__()
        self.run, self.head = forward, nn.Linear(4, 2)
        for name, part in parts.items():
            setattr(self, name, part)
        for name, value in {**(buffers or {}), **(volatile or {})}.items():
            self.register_buffer(name, value, persistent=name in (buffers or {}))

    def forward(self, x: Any) -> Any:
        return self.run(self, x)


@dataclass
class Case:
    """model: of the site's task. data: of 4 inputs and a class. batch: a script's collate function."""

    model: Callable[[Any], nn.Module] = lambda _: nn.Linear(4, 2)
    criterion: Any = CE
    data: Callable[[Tensor, Tensor], Any] = TensorDataset
    batch: Callable[[list[Any]], Any] = default_collate
    members: dict[str, Any] = field(default_factory=dict[str, Any])  # of the task's class
    train: dict[str, Any] = field(default_factory=dict[str, Any])
    refusal: str = ""
    same_test_loss: bool = True  # as the script's; not if evaluation draws random numbers or changes the criterion


class Site:
    def __init__(self, case: Case, number: int) -> None:
        self.case, self.number = case, number
        self.x = torch.randn(SIZES[number], 4, generator=torch.Generator().manual_seed(number)) + number
        self.y = (torch.arange(len(self.x)) % 3 == 0).long()
        if case.criterion is not None:
            self.criterion = case.criterion

    def model(self) -> nn.Module:
        torch.manual_seed(0)
        return self.case.model(self)

    def data(self, split: str) -> Any:
        return self.case.data(self.x, self.y)


def sites(case: Case) -> list[Any]:
    kind = type("Task", (Site,), case.members)
    return [kind(case, number) for number in range(len(SIZES))]


def site(number: int, entry: str = "linear") -> Any:
    """One site's task, for an agent's trainer. A job's `task_options` choose the entry."""
    return sites(ZOO[entry])[number]


site.shared_options = ("entry",)  # pyright: ignore[reportFunctionMemberAccess]


class Script:
    """One site's training script. It has its own model and criterion, and keeps them from round to round."""

    def __init__(self, case: Case, number: int) -> None:
        self.case, self.number = case, number
        self.task = sites(case)[number]
        if isinstance(case.criterion, nn.Module):
            self.task.criterion = copy.deepcopy(case.criterion)
        self.model, self.data = self.task.model(), self.task.data("train")

    def loss(self) -> Tensor:
        x, y = self.case.batch([self.data[row] for row in range(len(self.data))])
        return self.task.criterion(self.model(**x) if isinstance(x, dict) else self.model(copy.deepcopy(x)), y)

    def train(self, state: dict[str, Tensor], round: int) -> dict[str, Tensor]:
        settings = {"lr": LR} | self.case.train
        self.model.load_state_dict(state)
        kind = getattr(torch.optim, settings.get("optimizer", "SGD"))
        optimizer = kind(self.model.parameters(), settings["lr"], **settings.get("optimizer_options", {}))
        with seeded(derive_seed("job", 0, round, f"client-{self.number}", 0), CPU):
            for _ in range(EPOCHS):
                optimizer.zero_grad()
                self.loss().backward()
                optimizer.step()
        return self.model.state_dict()

    def test(self, state: dict[str, Tensor]) -> float:
        self.model.load_state_dict(state)
        self.model.eval()
        if isinstance(self.task.criterion, nn.Module):
            self.task.criterion.eval()
        return self.loss().item()


def fedavg(case: Case, rounds: int = ROUNDS) -> tuple[dict[str, Tensor], float]:
    """The weights and the test loss after these rounds, as a script computes them on the CPU."""
    scripts = [Script(case, number) for number in range(len(SIZES))]
    state = copy.deepcopy(scripts[0].model.state_dict())
    for round in range(1, rounds + 1):
        state = weighted_mean([script.train(state, round) for script in scripts])
    losses = [script.test(state) for script in scripts]
    return state, sum(n * loss for n, loss in zip(SIZES, losses, strict=True)) / sum(SIZES)


def weighted_mean(states: list[dict[str, Tensor]]) -> dict[str, Tensor]:
    first = states[0]
    means = {name: sum(n * one[name] for n, one in zip(SIZES, states, strict=True)) / sum(SIZES) for name in first}
    return {name: (m if m.dtype == first[name].dtype else m.round().to(first[name])) for name, m in means.items()}


def layers(*make: Callable[[], nn.Module]) -> Callable[[Any], nn.Module]:
    """Layers from 4 numbers to 4, and a head."""
    return lambda _: nn.Sequential(*(one() for one in make), nn.Flatten(), nn.Linear(4, 2))


def image() -> nn.Module:
    return nn.Unflatten(1, (1, 2, 2))


def linear() -> nn.Module:
    return nn.Linear(4, 4)


def dice(output: Tensor, target: Tensor) -> Tensor:
    p = output.sigmoid()
    return (1 - (2 * (p * target).sum(1) + 1) / (p.sum(1) + target.sum(1) + 1)).mean()


def masks(x: Tensor, y: Tensor) -> Any:
    return TensorDataset(x, (x[:, :2] > 1).float())


def twice(items: list[Any]) -> Any:
    x, y = default_collate(items)
    return torch.cat([x, -x]), torch.cat([y, y])


def keyed(*keys: str, target: str) -> dict[str, Any]:
    """Data of dicts, and the script's batches."""

    def batch(items: list[Any]) -> Any:
        rows = default_collate(items)
        return rows if len(keys) > 1 else rows[keys[0]], rows[target]

    return {
        "data": lambda x, y: [{**dict.fromkeys(keys, a), target: b} for a, b in zip(x, y, strict=True)],
        "batch": batch,
    }


class Transformer(nn.Linear):
    """Called like the models of Hugging Face."""

    def forward(self, input_ids: Any = None, attention_mask: Any = None, labels: Any = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        logits = super().forward(input_ids * (attention_mask > 0))
        return {"loss": F.cross_entropy(logits, labels), "logits": logits}


class OnlyLoss(nn.Linear):
    def forward(self, x: Tensor, y: Tensor) -> Tensor:  # pyright: ignore[reportIncompatibleMethodOverride]
        return CE(super().forward(x), y)


class TwoInputs(nn.Bilinear):
    def forward(self, image: Tensor, table: Tensor, **_: Any) -> Tensor:  # pyright: ignore[reportIncompatibleMethodOverride]
        return super().forward(image, table)


def padded(items: list[Any]) -> Any:
    rows, classes = zip(*items, strict=True)
    return (rnn.pad_sequence([*rows], batch_first=True), torch.tensor([len(row) for row in rows])), torch.stack(classes)


def packed(net: Any, given: Any) -> Tensor:
    return net.head(net.lstm(rnn.pack_padded_sequence(*given, batch_first=True, enforce_sorted=False))[1][0][-1])


def with_ema(trains: bool) -> nn.Module:
    def forward(net: Any, x: Tensor) -> Tensor:
        for average, value in zip(net.ema.parameters(), net.head.parameters(), strict=True) if net.training else ():
            average.data.lerp_(value.data, 0.3)
        return net.head(x) if net.training else net.ema(x)

    net = Net(forward)
    net.ema = copy.deepcopy(net.head).requires_grad_(trains)
    return net


def initializes_once(net: Any, x: Tensor) -> Tensor:
    if net.training and not net.ready:
        net.head.bias.data.copy_(x.mean(0)[:2])
        net.ready.fill_(1)
    return net.head(x)


def tracks_mean(net: Any, x: Tensor) -> Tensor:
    if net.training:
        net.mean = 0.5 * net.mean + 0.5 * x.mean(0)
    return net.head(x - net.mean)


def caches(net: Any, x: Tensor) -> Tensor:
    net.cache = x.mean(0) if net.cache is None else net.cache
    return net.head(x - net.cache)


def tied(_: Any) -> nn.Module:
    model = nn.Sequential(linear(), nn.Tanh(), linear(), nn.Linear(4, 2))
    model[2].weight = model[0].weight
    return model


def masked_gradient(_: Any) -> nn.Module:
    model = nn.Linear(4, 2)
    model.weight.register_hook(lambda gradient: gradient.tril())
    return model


def hooked(site: Any, *, backward: bool) -> nn.Module:
    model = nn.Sequential(linear(), nn.ReLU(), nn.Linear(4, 2))
    if backward:
        model[2].register_full_backward_hook(lambda _, gradients, __: (-gradients[0],))
    else:
        model.register_forward_pre_hook(lambda _, inputs, n=site.number: (inputs[0] - n,))
    return model


class Centered(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(2, affine=False)

    def forward(self, output: Tensor, target: Tensor) -> Tensor:
        return CE(self.norm(output), target)


def ctc(output: Tensor, target: Tensor) -> Tensor:
    lengths = torch.ones(len(target), dtype=torch.int64)
    return F.ctc_loss(output.log_softmax(-1), torch.ones_like(target)[:, None], 2 * lengths, lengths)


def time_first(_: Any) -> nn.Module:
    return Net(lambda net, x: torch.stack([net.head(x), net.head(-x)]))


def weighs_classes(task: Any, split: str) -> Any:
    if split == "train":
        task.criterion = nn.CrossEntropyLoss(weight=torch.tensor([1.0, 2.0 + task.number]), reduction="mean")
    return TensorDataset(task.x, task.y)


def keeps_model(task: Any) -> nn.Module:
    task.net = nn.Linear(4, 2)
    return task.net


def penalized(task: Any, output: Tensor, target: Tensor) -> Tensor:
    return CE(output, target) + task.net.weight.square().sum()


def prices(x: Tensor, y: Tensor) -> Any:
    return TensorDataset(x, 2e6 + 3e5 * x[:, :2])


def tokens(x: Tensor, y: Tensor) -> Any:
    return TensorDataset((x > 1).long(), y)


def subtracts(net: Any, x: Tensor) -> Tensor:
    return net.head(x - net.mean)


def clipped_gradient(_: Any) -> nn.Module:
    def clip(weight: Any) -> None:
        weight.grad.clamp_(-0.01, 0.01)

    model = nn.Linear(4, 2)
    model.weight.register_post_accumulate_grad_hook(clip)
    return model


def quantized(_: Any) -> nn.Module:
    observer = quantization.FakeQuantize()
    observer(torch.linspace(-1, 1, 4))
    return nn.Sequential(observer, nn.Linear(4, 2))


def other_test_tokens(task: Any, split: str) -> Any:
    return TensorDataset((task.x > 1).long() + 2 * (split == "test"), task.y)


def adapts(net: Any, x: Tensor) -> Tensor:
    if not net.training:
        net.head.bias.data += x.mean()
        net.shift = x.mean()
        net.seen.append(len(x))
    return net.head(x - net.shift + len(net.seen))


class Annealed(nn.Linear):
    temperature = torch.tensor(1.0)

    def get_extra_state(self) -> Tensor:
        return self.temperature.clone()

    def set_extra_state(self, state: Tensor) -> None:
        self.temperature = state.clone()

    def forward(self, input: Tensor) -> Tensor:
        if self.training:
            self.temperature = 0.9 * self.temperature
        return super().forward(input) / self.temperature


def state_from_a_hook(_: Any) -> nn.Module:
    net = Net(tracks_mean, mean=torch.zeros(4, device=DEVICE))
    net.register_state_dict_post_hook(lambda module, state, *_: state.update(mean=module.mean.clone()))
    return net


class MaxNorm(nn.Linear):
    """EEGNet's constraint, which replaces the storage of its weight."""

    def __init__(self) -> None:
        super().__init__(4, 4)

    def forward(self, input: Tensor) -> Tensor:
        self.weight.data = torch.renorm(self.weight.data, 2, 0, 0.7)
        return super().forward(input)


class WarmUp(nn.Module):
    """Counts its steps in a plain attribute, and only acts from the second round on."""

    steps = 0

    def forward(self, x: Tensor) -> Tensor:
        self.steps += self.training
        return x * max(1, self.steps - EPOCHS + 0.5)


class Tracker:
    def __init__(self) -> None:
        self.history = {"means": np.zeros(1, np.float32)}


class DeepState(nn.Module):
    """Keeps an array in a dict of another object, and also changes it in evaluation."""

    def __init__(self) -> None:
        super().__init__()
        self.tracker = Tracker()

    def forward(self, x: Tensor) -> Tensor:
        self.tracker.history["means"] += 0.1 * x.mean().item()
        return x - float(self.tracker.history["means"][0])


class Noisy(nn.Module):
    """Multiplies by one random number, so that the order of the examples does not matter. It does so in both modes."""

    def __init__(self, source: str = "torch") -> None:
        super().__init__()
        self.source, self.generator = source, np.random.default_rng(0)

    def forward(self, x: Tensor) -> Tensor:
        draw = {"torch": lambda: torch.rand(()), "numpy": np.random.rand, "python": random.random}
        return x * (0.5 + float(draw.get(self.source, self.generator.random)()))


class Balancing(nn.Module):
    """Weighs each class by how rarely training has seen it."""

    def __init__(self) -> None:
        super().__init__()
        self.seen = torch.ones(2)

    def forward(self, output: Tensor, target: Tensor) -> Tensor:
        if self.training:
            self.seen += target.cpu().bincount(minlength=2)
        return (F.cross_entropy(output, target, reduction="none") * (9 / self.seen).to(output.device)[target]).mean()


class SmoothingSchedule(nn.Module):
    """Looks like torch's own loss in each single call."""

    calls = 0

    def forward(self, output: Tensor, target: Tensor) -> Tensor:
        self.calls += 1
        return F.cross_entropy(output, target, label_smoothing=min(1.0, self.calls / 10))


class SmoothInTraining(nn.Module):
    def forward(self, output: Tensor, target: Tensor) -> Tensor:
        return F.cross_entropy(output, target, label_smoothing=0.5 * self.training)


def random_smoothing(output: Tensor, target: Tensor) -> Tensor:
    return F.cross_entropy(output, target, label_smoothing=random.random())


def annealed(task: Any, output: Tensor, target: Tensor) -> Tensor:
    task.temperature *= 0.8
    return CE(output / task.temperature, target)


def supervises_deeply(output: Any, target: Tensor) -> Tensor:
    if isinstance(output, list):
        return torch.stack([CE(each, target) for each in output]).sum()
    return CE(output, target)


def forces(net: Any, x: Tensor) -> Tensor:
    x = x.clone().requires_grad_()
    return torch.autograd.grad(net.head(x).tanh().sum(), x, create_graph=True)[0][:, :2]


def adversarial(net: Any, x: Tensor) -> Tensor:
    def logits(x: Tensor) -> Tensor:
        return net.head(net.norm(x.view(-1, 1, 2, 2)).flatten(1))

    if net.training:
        x = x.clone().requires_grad_()
        x = (x + 0.05 * torch.autograd.grad(logits(x).logsumexp(1).sum(), x)[0]).detach()
    return logits(x)


def only_real_batches(items: list[Any]) -> Any:
    assert len(items) >= min(SIZES), "a trial with fewer examples"
    return default_collate(items)


def initialized_by_a_hook(_: Any) -> nn.Module:
    def initialize(layer: Any, inputs: Any) -> None:
        if layer.training:
            layer.bias.data.copy_(inputs[0].mean(0)[:2])
            handle.remove()

    model = nn.Linear(4, 2)
    handle = model.register_forward_pre_hook(initialize)
    return model


def unfreezes(net: Any, x: Tensor) -> Tensor:
    if net.training:
        net.steps += 1
        net.body.requires_grad_(net.steps > EPOCHS)
    return net.head(net.body(x))


def cache_cleared_by_loading(_: Any) -> nn.Module:
    def forward(net: Any, x: Tensor) -> Tensor:
        net.anchor = net.head.bias.detach().clone() if net.anchor is None else net.anchor
        return net.head(x) + 3 * net.anchor

    net = Net(forward, anchor=None)
    net.register_load_state_dict_post_hook(lambda module, _: setattr(module, "anchor", None))
    return net


class MergesInEvaluation(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 4)
        self.weight.requires_grad_(False)
        self.change, self.merged = nn.Parameter(torch.zeros(4, 4)), False

    def train(self, mode: bool = True) -> Any:
        if self.merged == mode:
            self.weight.data += -self.change.data if mode else self.change.data
            self.merged = not mode
        return super().train(mode)

    def forward(self, input: Tensor) -> Tensor:
        return F.linear(input, self.weight if self.merged else self.weight + self.change, self.bias)


def weighs_by_norms(task: Any, output: Tensor, target: Tensor) -> Tensor:
    return F.cross_entropy(output, target, weight=task.net.weight.detach().norm(dim=1) ** 4)


def scaled_as_in_training(task: Any, split: str) -> Any:
    if task.scale is None:
        task.scale = 3.0 if split == "train" else 1.0
    return TensorDataset(task.x / task.scale, task.y)


class Focal(nn.CrossEntropyLoss):
    def __init__(self) -> None:
        super().__init__(reduction="none")

    def forward(self, input: Tensor, target: Tensor) -> Tensor:
        losses = super().forward(input, target)
        return ((1 - (-losses).exp()) ** 2 * losses).mean()


def in_place() -> nn.Module:
    return nn.SiLU(inplace=True)


ZOO = {
    "linear": Case(),
    "mlp": Case(layers(linear, nn.ReLU)),
    "prelu": Case(layers(linear, nn.PReLU)),
    "convolution": Case(layers(image, lambda: nn.Conv2d(1, 1, 3, padding=1))),
    "layer norm": Case(layers(linear, lambda: nn.LayerNorm(4))),
    "group norm": Case(layers(linear, lambda: nn.GroupNorm(1, 4))),
    "instance norm": Case(layers(image, lambda: nn.InstanceNorm2d(1, track_running_stats=True))),
    "batch norm": Case(layers(linear, lambda: nn.BatchNorm1d(4))),
    "batch norm of pixels": Case(layers(lambda: nn.BatchNorm1d(4)), data=lambda x, y: TensorDataset(6e3 * x, y)),
    "batch norm without momentum": Case(layers(lambda: nn.BatchNorm1d(4, momentum=None))),
    "weight norm": Case(layers(lambda: parametrizations.weight_norm(linear()))),
    "spectral norm": Case(layers(lambda: parametrizations.spectral_norm(linear()))),
    "gru": Case(lambda _: Net(lambda net, x: net.head(net.gru(x.T[..., None])[1][0]), gru=nn.GRU(1, 4))),
    "attention": Case(
        layers(lambda: nn.Unflatten(1, (1, 4)), lambda: nn.TransformerEncoderLayer(4, 1, 4, 0, batch_first=True))
    ),
    "embedding": Case(layers(lambda: nn.Embedding(2, 1, padding_idx=0)), data=tokens),
    "sparse gradients": Case(layers(lambda: nn.Embedding(2, 1, sparse=True)), data=tokens, train={"clip_norm": 1e3}),
    "tied weights": Case(tied),
    "gradient hook": Case(masked_gradient),
    "hook after accumulation": Case(clipped_gradient),
    "quantization observer": Case(quantized),
    "embedding with max_norm": Case(
        layers(lambda: nn.Embedding(4, 1, max_norm=0.1)), members={"data": other_test_tokens}
    ),
    "adaptation to test data": Case(lambda _: Net(adapts, shift=0, seen=[])),
    "extra state": Case(lambda _: Annealed(4, 2)),
    "state from a hook": Case(state_from_a_hook, refusal="'mean'.*make it a buffer"),
    "first layer in place": Case(layers(in_place)),
    "first layer in place with micro-batches": Case(
        layers(in_place), lambda output, target: CE(output, target).sqrt(), train={"micro_batch": 4}
    ),
    "first layer in place with stored batches": Case(
        layers(in_place),
        data=lambda x, y: [(x, y)] * len(x),
        batch=lambda items: items[0],
        members={"collate": staticmethod(lambda items: items[0])},
    ),
    "reversed gradient": Case(lambda site: hooked(site, backward=True)),
    "hook of the site": Case(lambda site: hooked(site, backward=False)),
    "frozen embedding": Case(layers(lambda: nn.Embedding(2, 1, max_norm=0.1).requires_grad_(False)), data=tokens),
    "buffer that appears": Case(lambda _: Net(caches, {"cache": None}), refusal="created 'cache'"),
    "running minimum": Case(
        lambda _: Net(lambda net, x: net.head(x - net.least.clamp_(max=0)), {"least": torch.tensor(torch.inf)}),
        refusal="'least' is infinite at first",
    ),
    "criterion with statistics": Case(criterion=Centered()),
    "time first": Case(time_first, ctc),
    "micro-batches with time first": Case(time_first, ctc, train={"micro_batch": 4}, refusal="first dimension"),
    "EMA copy in micro-batches": Case(lambda _: with_ema(True), train={"micro_batch": 4}, refusal="'ema.weight' in"),
    "micro-batches with a counter of examples": Case(
        lambda _: Net(lambda net, x: (net.seen.add_(len(x) * net.training), net.head(x))[1], {"seen": torch.zeros(())}),
        train={"micro_batch": 4},
    ),
    "frozen layer": Case(layers(lambda: linear().requires_grad_(False))),
    "unused layer": Case(lambda _: Net(lambda net, x: net.head(x), spare=linear())),
    "lora": Case(lambda _: lora(nn.Sequential(nn.Linear(4, 2)), rank=1, alpha=1)),
    "float64": Case(lambda _: nn.Linear(4, 2).double(), data=lambda x, y: TensorDataset(x.double(), y)),
    "complex parameter": Case(
        lambda _: Net(
            lambda net, x: net.head(torch.fft.irfft(torch.fft.rfft(x) * net.filter)),
            filter=nn.Parameter(torch.ones(3, dtype=torch.cfloat)),
        )
    ),
    "lazy layer": Case(lambda _: nn.LazyLinear(2), refusal="call the model once"),
    "infinite mask": Case(
        lambda _: Net(lambda net, x: net.head((x + net.mask).softmax(1)), {"mask": torch.tensor([0, 0, 0, -torch.inf])})
    ),
    "boolean mask": Case(lambda _: Net(lambda net, x: net.head(x * net.mask), {"mask": torch.arange(4) > 0})),
    "boolean flag": Case(lambda _: Net(initializes_once, {"ready": torch.tensor(False)}), refusal="'ready'.*uint8"),
    "integer flag": Case(lambda _: Net(initializes_once, {"ready": torch.tensor(0, dtype=torch.uint8)})),
    "frozen ema": Case(lambda _: with_ema(False), refusal="'ema.weight'.*requires_grad=True"),
    "ema": Case(lambda _: with_ema(True)),
    "running mean": Case(lambda _: Net(tracks_mean, {"mean": torch.zeros(4)})),
    "running mean that is not saved": Case(
        lambda _: Net(tracks_mean, volatile={"mean": torch.zeros(4)}), refusal="persistent=True"
    ),
    "buffer of the site": Case(lambda site: Net(subtracts, volatile={"mean": site.x.mean(0)})),
    "attribute of the site": Case(lambda site: Net(subtracts, mean=site.number)),
    "closure of the site": Case(lambda site: Net(lambda net, x, n=site.number: net.head(x - n))),
    "option of the site": Case(lambda site: nn.Sequential(nn.LeakyReLU(site.number / 4), nn.Linear(4, 2))),
    "cache of the site": Case(lambda _: Net(caches, cache=None)),
    "class weights": Case(criterion=nn.CrossEntropyLoss(torch.tensor([1.0, 3.0]), label_smoothing=0.1)),
    "class weights from data": Case(members={"data": weighs_classes}),
    "penalty on the task's model": Case(keeps_model, None, members={"criterion": penalized}),
    "soft labels": Case(data=lambda x, y: TensorDataset(x, x[:, :2].softmax(1))),
    "positive weight": Case(criterion=nn.BCEWithLogitsLoss(pos_weight=torch.tensor([2.0, 3.0])), data=masks),
    "dice": Case(criterion=dice, data=masks),
    "prices": Case(criterion=nn.MSELoss(), data=prices, train={"lr": 1e-8}),
    "two views": Case(batch=twice, members={"collate": staticmethod(twice)}),
    "two views with dice": Case(criterion=dice, data=masks, batch=twice, members={"collate": staticmethod(twice)}),
    "two outputs": Case(
        lambda _: Net(lambda net, x: (net.head(x), net.aux(x)), aux=nn.Linear(4, 2)),
        lambda output, target: CE(output[0], target) + 0.4 * CE(output[1], target),
    ),
    "auxiliary loss": Case(
        lambda _: Net(lambda net, x: (net.head(x), net.head.weight.abs().mean())),
        lambda output, target: CE(output[0], target) + output[1],
    ),
    "image and label": Case(**keyed("image", target="label")),
    "crops": Case(
        data=lambda x, y: [[{"image": a, "label": b}, {"image": -a, "label": b}] for a, b in zip(x, y, strict=True)],
        batch=lambda items: [*default_collate([row for item in items for row in item]).values()],
    ),
    "own loss": Case(
        lambda _: Transformer(4, 2),
        lambda output, target: output["loss"],
        **keyed("input_ids", "attention_mask", target="labels"),
    ),
    "only a loss": Case(
        lambda _: OnlyLoss(4, 2),
        lambda output, target: output,
        lambda x, y: [({"x": a, "y": b}, b) for a, b in zip(x, y, strict=True)],
    ),
    "two inputs": Case(lambda _: TwoInputs(4, 4, 2), **keyed("image", "table", target="y")),
    "dict without a target": Case(**keyed("image", target="mask"), refusal="its target is unclear"),
    "packed sequences": Case(
        lambda _: Net(packed, lstm=nn.LSTM(1, 4, batch_first=True)),
        data=lambda x, y: [(x[n, : 1 + n % 4, None], y[n]) for n in range(len(x))],
        batch=padded,
        members={"collate": staticmethod(padded)},
    ),
    "sequences without padding": Case(
        lambda _: Net(lambda net, x: net.head(x.mean(1))),
        data=lambda x, y: [(x[: 1 + n % 4], y[n]) for n in range(len(x))],
        refusal="collate.*micro_batch = 1",
    ),
    "criterion that looks at types": Case(criterion=lambda out, y: CE(out * 2 if isinstance(out, Tensor) else out, y)),
    "micro-batches": Case(criterion=dice, data=masks, train={"micro_batch": 4}),
    "micro-batches of a batch's mean": Case(
        lambda _: Net(lambda net, x: net.head(x - x.mean(0))), train={"micro_batch": 4}, refusal="micro_batch = 0"
    ),
    "micro-batches of own loss": Case(
        lambda _: Transformer(4, 2),
        lambda output, target: output["loss"],
        members={"count": staticmethod(len)},
        train={"micro_batch": 4},
        **keyed("input_ids", "attention_mask", target="labels"),
    ),
    "max-norm constraint": Case(layers(MaxNorm), same_test_loss=False),
    "counter in an attribute": Case(layers(linear, WarmUp)),
    "state in another object": Case(layers(linear, DeepState)),
    **{
        f"random numbers from {source}": Case(layers(linear, partial(Noisy, source)), same_test_loss=False)
        for source in ("torch", "numpy", "python", "a layer's generator")
    },
    "criterion with a plain tensor": Case(criterion=Balancing()),
    "criterion with a schedule": Case(criterion=SmoothingSchedule(), same_test_loss=False),
    "criterion with two modes": Case(criterion=SmoothInTraining()),
    "random criterion": Case(criterion=random_smoothing, same_test_loss=False),
    "state in the task": Case(
        criterion=None, members={"criterion": annealed, "temperature": 2.0}, same_test_loss=False
    ),
    "hook that removes itself": Case(initialized_by_a_hook),
    "layer that is frozen for some steps": Case(lambda _: Net(unfreezes, body=linear(), steps=0)),
    "cache that loading clears": Case(cache_cleared_by_loading),
    "adapter that is merged for evaluation": Case(layers(MergesInEvaluation)),
    "merged adapter with micro-batches": Case(layers(MergesInEvaluation), train={"micro_batch": 4}),
    "class weights from the model": Case(
        keeps_model, None, members={"criterion": weighs_by_norms}, same_test_loss=False
    ),
    "scaler that the first call fits": Case(members={"data": scaled_as_in_training, "scale": None}),
    "subclass that takes the mean itself": Case(criterion=Focal()),
    "deep supervision": Case(
        lambda _: Net(lambda net, x: [net.head(x), net.aux(x)] if net.training else net.head(x), aux=nn.Linear(4, 2)),
        supervises_deeply,
    ),
    "gradient as output": Case(lambda _: Net(forces)),
    "adversarial examples": Case(lambda _: Net(adversarial, norm=nn.BatchNorm2d(1))),
    "collate that only takes real batches": Case(
        layers(image, lambda: nn.BatchNorm2d(1)), members={"collate": staticmethod(only_real_batches)}
    ),
    "momentum": Case(train={"optimizer_options": {"momentum": 0.9, "weight_decay": 0.1}}),
}

"""Small, ordinary models and tasks, and the plain FedAvg loop that Murmur must equal."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.ao import quantization
from torch.nn import functional as F
from torch.nn.utils import parametrizations, rnn
from torch.utils.data import TensorDataset, default_collate

from murmur import lora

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


def fedavg(case: Case) -> tuple[dict[str, Tensor], float]:
    """The weights and the test loss after ROUNDS rounds, as a script computes them on the CPU."""
    tasks, settings = sites(case), {"lr": LR} | case.train
    state = tasks[0].model().state_dict()

    def loaded(task: Any) -> tuple[nn.Module, Callable[[], Tensor]]:
        model, data = task.model(), task.data("train")
        model.load_state_dict(state)
        x, y = case.batch([data[row] for row in range(len(data))])
        return model, lambda: task.criterion(model(**x) if isinstance(x, dict) else model(copy.deepcopy(x)), y)

    for _ in range(ROUNDS):
        trained: list[dict[str, Tensor]] = []
        for model, loss in map(loaded, tasks):
            kind = getattr(torch.optim, settings.get("optimizer", "SGD"))
            optimizer = kind(model.parameters(), settings["lr"], **settings.get("optimizer_options", {}))
            for _ in range(EPOCHS):
                optimizer.zero_grad()
                loss().backward()
                optimizer.step()
            trained.append(model.state_dict())
        means = {name: sum(n * one[name] for n, one in zip(SIZES, trained, strict=True)) / sum(SIZES) for name in state}
        state = {name: (m if m.dtype == state[name].dtype else m.round().to(state[name])) for name, m in means.items()}
    losses = [(model.eval(), loss().item())[1] for model, loss in map(loaded, tasks)]
    return state, sum(n * loss for n, loss in zip(SIZES, losses, strict=True)) / sum(SIZES)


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
    "criterion with statistics": Case(criterion=Centered(), refusal="'norm.running_mean' of the task's criterion"),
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
        lambda _: Net(tracks_mean, volatile={"mean": torch.zeros(4)}), refusal="'mean'.*persistent=True"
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
    "dict without a target": Case(**keyed("image", target="mask"), refusal="name exactly one of them label"),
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
    "momentum": Case(train={"optimizer_options": {"momentum": 0.9, "weight_decay": 0.1}}),
}

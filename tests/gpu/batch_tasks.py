"""One task in many forms of batches, which all train the same model."""

from collections import UserDict, UserList, defaultdict, namedtuple
from dataclasses import dataclass, field
from functools import cached_property
from types import MappingProxyType, SimpleNamespace

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

FEATURES = torch.randn(20, 4, generator=torch.Generator().manual_seed(0))
CLASSES = torch.arange(20) % 2

Named = namedtuple("Named", "values")


@dataclass(frozen=True, slots=True)
class Frozen:
    values: torch.Tensor
    doubled: torch.Tensor = field(init=False)

    def __post_init__(self):
        object.__setattr__(self, "doubled", self.values * 2)


class Graph:
    """Moves itself in place, as the batches of PyTorch Geometric do."""

    def __init__(self, values):
        self.values = values

    def to(self, device):
        self.values = self.values.to(device)
        return self


class AttributeDict(dict):
    def __init__(self, **members):
        super().__init__(members)
        self.__dict__ = self


class DotDict(dict):
    __getattr__ = dict.__getitem__


class Couple(tuple):
    def __new__(cls, first, second):
        couple = super().__new__(cls, (first, second))
        couple.first = first
        return couple


@dataclass
class Derived:
    values: torch.Tensor

    def __post_init__(self):
        self.copied = self.values + 0
        assert self.cached is not None

    @cached_property
    def cached(self):
        return self.copied + 0


@dataclass
class Hasty:
    """Moves itself without waiting, also to the CPU."""

    values: torch.Tensor

    def to(self, device):
        return Hasty(self.values.to(device, non_blocking=True))


class Store:
    """Moves the members of a dict in place."""

    def __init__(self, values):
        self.members = {"x": values}

    def to(self, device):
        self.members["x"] = self.members["x"].to(device)


FORMS = {  # how to wrap a tensor, and how to read it
    "user dict": (lambda values: UserDict(x=values), lambda batch: batch.data["x"]),
    "default dict": (lambda values: defaultdict(int, x=values), lambda batch: batch["x"] + batch.default_factory()),
    "read-only mapping": (lambda values: MappingProxyType({"x": values}), lambda batch: batch["x"]),
    "named tuple": (Named, lambda batch: batch.values),
    "dataclass": (Frozen, lambda batch: batch.doubled // 2 if batch.doubled.dtype == torch.int64 else batch.values),
    "namespace": (lambda values: SimpleNamespace(values=values), lambda batch: batch.values),
    "attribute dict": (lambda values: AttributeDict(x=values), lambda batch: batch.x),
    "dot dict": (lambda values: DotDict(x=values), lambda batch: batch.x),
    "user list": (lambda values: UserList([values]), lambda batch: batch.data[0]),
    "tuple subclass": (lambda values: Couple(values, None), lambda batch: batch.first),
    "derived attributes": (Derived, lambda batch: batch.cached),
    "dataclass with to": (Hasty, lambda batch: batch.values),
    "object with a dict": (Store, lambda batch: batch.members["x"]),
    "object with to": (Graph, lambda batch: batch.values),
    "nested": (lambda values: {"x": ([Graph(values)], "text", None)}, lambda batch: batch["x"][0][0].values),
}
TRANSPARENT_FORMS = [form for form in FORMS if form not in ("object with a dict", "object with to", "nested")]


class Plain:
    def model(self):
        return nn.Linear(4, 2)

    def data(self, split):
        return TensorDataset(FEATURES, CLASSES)

    def criterion(self, output, target):  # it needs whole batches, so their parts must be joined
        return F.cross_entropy(output, target) + output.std(0).sum()

    def scores(self, output, target):
        return {"score": float(output.numpy()[target.numpy() == 1, 1].mean())}


class SparseEmbedding(Plain):
    def model(self):
        return nn.Embedding(2, 2, sparse=True)

    def data(self, split):
        return TensorDataset(CLASSES, CLASSES)


class WrongClass(Plain):
    def data(self, split):
        return TensorDataset(FEATURES, CLASSES + 1)


class WrappedInputs(Plain):
    def __init__(self, form):
        self.wrap, self.read = FORMS[form]

    def model(self):
        model = super().model()
        model.register_forward_pre_hook(lambda _, arguments: self.read(arguments[0]))
        return model

    def collate(self, items):
        features, classes = torch.utils.data.default_collate(items)
        return self.wrap(features), classes


class AllWrapped(WrappedInputs):
    """Outputs and targets have the form, too."""

    def model(self):
        model = super().model()
        model.register_forward_hook(lambda _, arguments, output: self.wrap(output))
        return model

    def collate(self, items):
        inputs, classes = super().collate(items)
        return inputs, self.wrap(classes)

    def criterion(self, output, target):
        return super().criterion(self.read(output), self.read(target))

    def scores(self, output, target):
        return super().scores(self.read(output), self.read(target))

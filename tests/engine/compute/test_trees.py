"""Walking through the containers of a batch."""

from collections import deque
from collections.abc import MutableMapping
from dataclasses import dataclass

import torch

from murmur.engine.compute.trees import clone_tensors, leaves_of, map_leaves, select_rows, with_leaves


@dataclass
class Batch:
    values: object
    note: str = "words"


class Store(MutableMapping):
    """A mapping whose shallow copy would share its members, and whose constructor takes no dict."""

    def __init__(self, **members):
        self.members = members

    def __getitem__(self, key):
        return self.members[key]

    def __setitem__(self, key, value):
        self.members[key] = value

    def __delitem__(self, key):
        del self.members[key]

    def __iter__(self):
        return iter(self.members)

    def __len__(self):
        return len(self.members)


def test_leaves_are_listed_and_replaced_in_one_order():
    value = {"a": Batch([1, (2,)]), "b": deque([3])}
    assert leaves_of(value) == [1, 2, "words", 3]
    assert with_leaves(value, "wxyz") == {"a": Batch(["w", ("x",)], "y"), "b": deque("z")}


def test_a_mapping_that_cannot_be_rebuilt_becomes_a_dict_and_stays_unchanged():
    store = Store(a=1)
    assert map_leaves(store, str) == {"a": "1"}
    assert store.members == {"a": 1}


def test_rows_are_taken_in_every_tensor():
    batch = {"a": torch.arange(6).view(3, 2), "b": Batch(torch.arange(3))}
    cut = select_rows(batch, slice(1, 3))
    assert cut["a"].tolist() == [[2, 3], [4, 5]]
    assert (cut["b"].values.tolist(), cut["b"].note) == ([1, 2], "words")


def test_a_clone_shares_no_tensor_with_an_object_that_moves_itself():
    class Graph:
        def __init__(self):
            self.nodes = torch.ones(2)

        def to(self, device):
            return self

    batch = Batch(Graph())
    clone_tensors(batch).values.nodes.zero_()
    assert batch.values.nodes.tolist() == [1, 1]

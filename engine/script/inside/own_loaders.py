"""Loaders of a script's own class, whose length counts batches."""

from collections.abc import Iterable, Iterator, Sized
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, Dataset

from murmur.protocol.errors import OperatorError

from ...compute.devices import current_device
from ...compute.randomness import seeded
from ...compute.trees import leaves_of
from ...data.digests import digest_of
from ...task.task import report_progress
from ...task_share import Share


def unwrapped(data: Any) -> Any:
    """Return the DataLoader whose batches an object passes on, as a prefetcher or tqdm does, or else the object."""
    if not _may_have_batches(data):
        return data
    loaders = [value for value in vars(data).values() if isinstance(value, DataLoader)]
    return loaders[0] if len(loaders) == 1 else data


def has_batches(data: object) -> bool:
    """Return whether an object is a DataLoader, a wrapper of one, or a loader of the script's own class."""
    return isinstance(data, DataLoader) or _may_have_batches(data)


def is_own_loader(data: Any) -> bool:
    """Return whether an object makes its batches itself."""
    return _may_have_batches(data) and isinstance(data, Sized) and unwrapped(data) is data


def count_rows(loader: Any) -> int:
    """Return the examples in one pass."""
    batches = _one_pass(loader, seed=0)
    lengths = [{len(leaf) for leaf in leaves_of(batch) if getattr(leaf, "ndim", 0)} for batch in batches]
    if all(len(of_batch) == 1 for of_batch in lengths):
        return sum(map(sum, lengths))
    if isinstance(dataset := getattr(loader, "dataset", None), Sized):
        return len(dataset)
    raise OperatorError(
        f"the batches of the script's {type(loader).__name__} don't show their size: give murmur.epochs the number of "
        "examples instead"
    ).without_data()


def divide_batches(loader: Any, share: Share) -> bool:
    """Leave a loader only a site's batches. Return False if it shuffles, so that each site would see all rows."""
    first, second = ([*map(digest_of, _one_pass(loader, seed))] for seed in (0, 1))
    if first != second or not share.sites <= len(first) <= len(loader):
        return False

    whole = object.__new__(type(loader))
    whole.__dict__ = vars(loader)
    members: dict[str, Any] = {
        "__iter__": lambda _: islice(whole, share.place, None, share.sites),
        "__len__": lambda _: len(first[share.place :: share.sites]),
    }
    loader.__class__ = type(type(loader).__name__, (type(loader),), members)
    return True


def _may_have_batches(data: Any) -> bool:
    is_known = isinstance(data, DataLoader | Dataset) or hasattr(type(data), "__getitem__")
    return isinstance(data, Iterable) and hasattr(data, "__dict__") and not is_known


def _one_pass(loader: Any, seed: int) -> Iterator[Any]:
    with seeded(seed, current_device()):
        for batch in islice(loader, len(loader) + 1):  # one more, so that it reaches its end, if it has one
            report_progress()
            yield batch

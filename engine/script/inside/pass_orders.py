"""Gives each pass of an epoch its own order, also with a sampler that only shuffles anew for another epoch."""

from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, SequentialSampler

from .own_loaders import unwrapped

_SEEDS = ("seed", "initial_seed")  # to which torch's and Accelerate's samplers add the epoch
_SEEDS_PER_PASS = 10_007  # more than a script has epochs, so that no pass gets the order of a later one


def shuffles(loader: object) -> bool:
    """Return whether it is known that a loader doesn't simply read its rows from first to last."""
    loader = unwrapped(loader)
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return False
    *_, sampler = samplers_of(loader)
    return not isinstance(sampler, SequentialSampler) and getattr(sampler, "shuffle", True) is not False


class PassOrders:
    """Changes the seeds of a loader's samplers. Their epoch stays true, because more than the order may follow it."""

    def __init__(self, loader: object) -> None:
        members = [vars(member) for member in samplers_of(unwrapped(loader)) if _follows_epoch(member)]
        self._seeds = [(member, name, member[name]) for member in members for name in _SEEDS if _has_int(member, name)]
        # Accelerate's loaders count their passes, and take that for the epoch.
        self._iterations = [(member, member["iteration"]) for member in members if _has_int(member, "iteration")]

    def begin_pass(self, number: int) -> None:
        for member, name, seed in self._seeds:
            member[name] = seed + number * _SEEDS_PER_PASS
        for member, epoch in self._iterations:
            member["iteration"] = epoch

    def close(self) -> None:
        """Leave the loader as a single pass would."""
        for member, name, seed in self._seeds:
            member[name] = seed
        for member, epoch in self._iterations:
            member["iteration"] = epoch + 1


def samplers_of(loader: Any) -> Iterator[Any]:
    """Yield a loader, and then each sampler that the one before reads from."""
    member = loader
    while member is not None:
        yield member
        inner = (getattr(member, name, None) for name in ("whole", "batch_sampler", "sampler"))
        member = next((sampler for sampler in inner if sampler is not None), None)


def _follows_epoch(member: object) -> bool:
    return hasattr(member, "set_epoch") and hasattr(member, "__dict__")


def _has_int(attributes: dict[str, Any], name: str) -> bool:
    return type(attributes.get(name)) is int

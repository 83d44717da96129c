"""What Murmur needs in order to replace the methods of loaders, which may call each other's."""

import inspect
import sys
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any

from torch.utils.data import DataLoader

from .own_loaders import unwrapped

_END = object()


def loader_classes(method: str, named: object = None) -> list[type]:
    """Return the classes of loaders that define this method, and that of the `named` loader."""
    classes: list[type] = [DataLoader]
    for loader_class in classes:  # the list grows
        classes += loader_class.__subclasses__()
    if accelerate := sys.modules.get("accelerate.data_loader"):
        classes += (member for _, member in inspect.getmembers(accelerate, _is_prepared_loader))

    defining = [loader_class for loader_class in classes if method in vars(loader_class)]
    return [*dict.fromkeys([*defining, type(named)] if hasattr(type(named), method) else defining)]


class Fetching(threading.local):
    """A context for Murmur's own calls of a loader. That may wrap another one, which must then stay as it is."""

    def __init__(self) -> None:
        self._depth = 0

    def __enter__(self) -> None:
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1

    @property
    def is_active(self) -> bool:
        return self._depth > 0

    def each(self, iterate: Callable[[], Iterator[object]]) -> Generator[object]:
        """Yield the batches of an iterator. The context ends whenever the caller has one."""
        with self:
            batches = iterate()
        while True:
            with self:
                batch = next(batches, _END)
            if batch is _END:
                return
            yield batch


class SizedBatches:
    """An iterator with the length and the attributes of another object, such as the loader's own iterator."""

    def __init__(self, sized: Any, batches: Iterator[object]) -> None:
        self._sized = sized
        self._batches = batches

    def __iter__(self) -> SizedBatches:
        return self

    def __next__(self) -> object:
        return next(self._batches)

    def __len__(self) -> int:
        return len(self._sized)

    def __getattr__(self, name: str) -> object:
        return getattr(vars(self).get("_sized"), name)


@contextmanager
def with_other_workers(loader: Any) -> Generator[None]:
    """Let the block read a loader within a pass. With persistent workers, a second loop would restart the first."""
    loader = unwrapped(loader)
    loader = getattr(loader, "base_dataloader", loader)
    if not getattr(loader, "persistent_workers", False):
        yield
        return

    paused_pass = loader._iterator
    loader._iterator = None
    yield
    loader._iterator = paused_pass


def _is_prepared_loader(member: object) -> bool:
    return isinstance(member, type) and member.__name__ in ("DataLoaderShard", "DataLoaderDispatcher")

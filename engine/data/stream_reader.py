"""Reads a stream for training, so that each round continues where the last one stopped.

A *reading* is one `iter()` of the task's stream, up to its end. Training takes one reading after the other, and a
*position* counts the examples over all of them.
"""

import logging
import random
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError

from ..compute.devices import CPU
from ..compute.randomness import derive_seed, seed_all
from ..task.task import report_progress
from .loader_state import pack_state, state_from_tensors, state_to_tensors, unpack_state

log = logging.getLogger(__name__)

STREAM = "stream/"  # prefix of a bookmark's tensors in the client's local state and in checkpoints


@dataclass(frozen=True, kw_only=True, slots=True)
class Bookmark:
    """A place in a stream, at which any process can continue.

    Attributes:
        seed: Determines the random numbers that the stream draws from the global generators.
        position: The number of examples before this place, over all readings.
        reading: The number of earlier readings.
        offset: The number of examples before this place in the current reading.
        state: The stream's `state_dict()` and the state of its random numbers. If None, the reading must be repeated
            up to `offset`.
    """

    seed: int
    position: int = 0
    reading: int = 0
    offset: int = 0
    state: tuple[Any, Any] | None = None

    def to_tensors(self, prefix: str = "") -> dict[str, Tensor]:
        """Return the bookmark as tensors whose names have this prefix."""
        tensors = state_to_tensors({name: getattr(self, name) for name in self.__slots__}, "bookmark")
        return {prefix + name: tensor for name, tensor in tensors.items()}

    @classmethod
    def from_tensors(cls, tensors: Mapping[str, Tensor]) -> Bookmark:
        """Rebuild a bookmark from the result of `to_tensors`, without the prefix."""
        return cls(**state_from_tensors(tensors, "bookmark"))


class ForwardReader(Dataset[Any]):
    """Access to a stream's examples by position, in ascending order. Only the last micro-batch is in memory.

    Attributes:
        source: The task's stream.
        examples: The number of examples in an epoch.
    """

    def __init__(self, source: Any, examples: int) -> None:
        self.source = source
        self.examples = examples
        self._cache: dict[int, Any] = {}  # the last micro-batch by position; filling up a batch repeats examples

    def __len__(self) -> int:
        return self.examples

    def __getitem__(self, position: int) -> Any:
        return self.__getitems__([position])[0]

    def __getitems__(self, positions: Sequence[int]) -> list[Any]:
        previous = self._cache
        self._cache = {}
        for position in positions:
            if position not in self._cache:
                self._cache[position] = previous[position] if position in previous else self._read(position)
        return [self._cache[position] for position in positions]

    def _read(self, position: int) -> Any:
        """Advance the source to this position, and return the example there."""
        raise NotImplementedError

    def _announce_reading(self, reading: int) -> None:
        if set_epoch := getattr(self.source, "set_epoch", None):
            set_epoch(reading)

    def _refuse_short_reading(self, examples_read: int) -> NoReturn:
        raise OperatorError(
            f"the task's stream ended after {examples_read} of {self.examples} examples: correct the task's "
            "examples(split), or make each iter() start at the beginning, for example by opening its file again"
        ) from None


class StreamReader(ForwardReader):
    """The training's access to a stream. Its iterator stays open between rounds, so no example is read twice.

    While the stream is read, the global generators have a separate state, which depends only on the position. A stream
    that shuffles with them thus has the same order on all ranks and after a restart.

    If the stream has `state_dict()` and `load_state_dict(state)`, the first `iter()` after `load_state_dict` must
    continue after the last example, like torchdata's loaders.
    """

    def __init__(self, source: Any, examples: int) -> None:
        super().__init__(source, examples)
        self._items: Iterator[Any] | None = None
        self._start = Bookmark(seed=0)  # where `_items` started, or will start
        self._position = 0  # of the next example
        self._random_state: Any = None
        self._saves_state = is_stateful(source)

        self._first_state: Any = None
        if self._saves_state:
            with suppress(Exception):  # it may have no state before its first example
                self._first_state = _copy_of(self.source.state_dict())

    @property
    def is_open(self) -> bool:
        """Whether it is in the middle of a reading."""
        return self._items is not None

    def seek(self, bookmark: Bookmark) -> None:
        """Continue at a bookmark. The open iterator is kept if it is the shortest way there."""
        self._cache = {}
        is_same_reading = (bookmark.seed, bookmark.reading) == (self._start.seed, self._start.reading)
        distance = bookmark.position - self._position
        is_shortest_way = distance == 0 or (distance > 0 and bookmark.state is None)
        if not (self.is_open and is_same_reading and is_shortest_way):
            self._close_at(bookmark)

    def bookmark(self) -> Bookmark:
        """Return the place after the last example that was read."""
        if not self.is_open:
            return self._start
        return replace(self._start, position=self._position, offset=self._offset, state=self._state())

    def bookmark_at(self, position: int) -> Bookmark:
        """Return the place at a position, after skipping the examples before it, which other ranks have used."""
        if position > self._position:
            self.__getitems__([position - 1])
        return self.bookmark()

    def close(self) -> None:
        """Give up the iterator and remember its place. Call this before any other `iter()`, which may disturb it."""
        self._close_at(self.bookmark())

    def reset_source(self) -> None:
        """Give a stream with a state its first one again, because some continue at each `iter()`."""
        if self._first_state is not None:
            with suppress(Exception):  # it may accept only states from the middle of a reading
                self.source.load_state_dict(_copy_of(self._first_state))

    def __getitems__(self, positions: Sequence[int]) -> list[Any]:
        with self._own_random_numbers():
            try:
                return super().__getitems__(positions)
            except BaseException:
                self._close_at(self._start)  # a generator that has raised would look as if it had ended
                raise

    @property
    def _offset(self) -> int:
        return self._start.offset + self._position - self._start.position

    def _close_at(self, bookmark: Bookmark) -> None:
        self._items = None
        self._start = bookmark
        self._position = bookmark.position

    def _read(self, position: int) -> Any:
        assert position >= self._position, "a schedule reads a stream in ascending order"
        if not self.is_open:
            self._open(self._start)
        while self._position < position:
            self._next_example()
        return self._next_example()

    def _next_example(self) -> Any:
        """Return the next example, from a new reading if the current one has ended.

        Raises OperatorError if a whole reading has fewer examples than an epoch.
        """
        while True:
            assert self._items is not None, "`_read` opens it"
            try:
                example = next(self._items)
            except StopIteration:
                if self._offset < self.examples:
                    self._refuse_short_reading(self._offset)
            else:
                self._position += 1
                return example
            self._open(Bookmark(seed=self._start.seed, position=self._position, reading=self._start.reading + 1))

    def _open(self, bookmark: Bookmark) -> None:
        """Start an iterator at a bookmark: from its state, or else by repeating its reading up to there."""
        self._items = None
        seed_all(derive_seed(bookmark.seed, bookmark.reading), CPU)
        self._announce_reading(bookmark.reading)

        if bookmark.state is not None and is_stateful(self.source):
            source_state, random_state = bookmark.state
            self.source.load_state_dict(_copy_of(source_state))
            self._close_at(bookmark)
            self._items = iter(self.source)
            _set_random_state(random_state)
            return

        if bookmark.reading == 0:
            self.reset_source()
        self._close_at(replace(bookmark, position=bookmark.position - bookmark.offset, offset=0, state=None))
        self._items = iter(self.source)
        while self._position < bookmark.position:
            self._next_example()
            report_progress()

    def _state(self) -> tuple[Any, Any] | None:
        """Return a copy of the stream's state and that of its random numbers, or None if it can't be stored."""
        if not self._saves_state:
            return None
        source_state = self.source.state_dict()
        try:
            return _copy_of(source_state), self._random_state
        except TypeError as error:
            log.warning("the stream's state is not saved, so a restart reads it again", extra={"why": str(error)})
            self._saves_state = False
            return None

    @contextmanager
    def _own_random_numbers(self) -> Generator[None]:
        """Give the global generators the stream's state inside the block."""
        outer_state = _get_random_state()
        if self._random_state is not None:
            _set_random_state(self._random_state)
        try:
            yield
        finally:
            self._random_state = _get_random_state()
            _set_random_state(outer_state)


def is_stateful(value: object) -> bool:
    return all(callable(getattr(value, name, None)) for name in ("state_dict", "load_state_dict"))


def _copy_of(state: Any) -> Any:
    """Return a deep copy of a state. Raises TypeError if it has more than plain values and tensors."""
    return unpack_state(*pack_state(state, "state"))


def _get_random_state() -> tuple[Any, ...]:
    """Return the state of the global generators of torch, Python and numpy, as plain values and tensors."""
    numpy_generator, numpy_words, *numpy_rest = np.random.get_state()
    numpy_state = (numpy_generator, np.asarray(numpy_words).tolist(), *numpy_rest)
    return torch.default_generator.get_state(), random.getstate(), numpy_state


def _set_random_state(state: tuple[Any, ...]) -> None:
    torch_state, python_state, numpy_state = state
    torch.default_generator.set_state(torch_state)
    random.setstate(python_state)
    np.random.set_state(numpy_state)

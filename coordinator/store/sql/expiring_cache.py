"""A short-lived cache for data that every request needs and that rarely changes, such as its sender."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

from .database import Database

FRESH_S = 300.0
SHARED_S = 5.0  # with other writing processes, the maximum delay until a revocation takes effect
KEPT = 50_000

T = TypeVar("T")


class ExpiringCache(Generic[T]):
    """Values by key, read again after a while, and after `clear`."""

    def __init__(self, db: Database) -> None:
        self._db = db
        self._lifetime_s = SHARED_S if db.shared else FRESH_S
        self._values: dict[str, tuple[float, T]] = {}

    def peek(self, key: str) -> T | None:
        """The cached value, without reading."""
        found = self._values.get(key)
        return found[1] if found is not None and 0 <= self._db.clock() - found[0] < self._lifetime_s else None

    def get(self, key: str, read: Callable[[], T]) -> T:
        if (known := self.peek(key)) is not None:
            return known
        now = self._db.clock()
        values = self._values
        if len(values) >= KEPT:
            values.clear()
        value = read()
        if value is None:
            return value  # unknown keys are not cached, because they may be added at any time
        values[key] = (now, value)  # has no effect if `clear` replaced the dictionary meanwhile
        return value

    def clear(self) -> None:
        """Clear the cache. Concurrent reads write to the old dictionary, which is no longer used."""
        self._values = {}

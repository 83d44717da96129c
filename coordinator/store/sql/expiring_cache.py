"""A short-lived cache for data that every request needs and that rarely changes, such as its sender."""

from collections.abc import Callable

from .database import Database

FRESH_S = 300.0  # lifetime of an entry if this process is the only writer, and so clears the cache itself
SHARED_S = 5.0  # with other writing processes, the maximum delay until a revocation takes effect
MAX_ENTRIES = 50_000


class ExpiringCache[T]:
    """Values by key, read again after a while, and after `clear`."""

    def __init__(self, db: Database) -> None:
        self._db = db
        self._lifetime_s = SHARED_S if db.shared else FRESH_S
        self._entries: dict[str, tuple[float, T]] = {}  # by key: when the value was read, and the value

    def peek(self, key: str) -> T | None:
        """Return the cached value without reading the database; None if there is none or it has expired."""
        entry = self._entries.get(key)
        if entry is None:
            return None
        read_at, value = entry
        age_s = self._db.clock() - read_at
        return value if 0 <= age_s < self._lifetime_s else None

    def get(self, key: str, read: Callable[[], T]) -> T:
        """Return the cached value, or else call `read` and cache what it returns. A full cache is emptied first."""
        if (cached := self.peek(key)) is not None:
            return cached

        now = self._db.clock()
        entries = self._entries
        if len(entries) >= MAX_ENTRIES:
            entries.clear()

        value = read()
        if value is None:
            return value  # unknown keys are not cached, because they may be added at any time
        entries[key] = (now, value)  # has no effect if `clear` replaced the dictionary meanwhile
        return value

    def clear(self) -> None:
        """Clear the cache. Concurrent reads write to the old dictionary, which is no longer used."""
        self._entries = {}

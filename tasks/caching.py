"""Which cache a task uses: that of its site, its code and its settings."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

from pydantic import PrivateAttr

from murmur.protocol.encoding import sha256_hex

from .cache import Cache, open_cache
from .options import Options


class Caching(Options):
    """A task that keeps what it has prepared: at a site for later starts, and elsewhere until the process ends."""

    _cache_folder: Path | None = PrivateAttr(default=None)

    def use_cache_folder(self, folder: Path) -> None:
        """Keep prepared data in this folder. A site calls it before it asks for data."""
        self._cache_folder = folder

    @property
    def has_lasting_cache(self) -> bool:
        return self._cache_folder is not None

    @property
    def is_built_in(self) -> bool:
        """False for a user's subclass, which may make its inputs from any option or cell."""
        return type(self).__module__.rpartition(".")[0] == __package__

    def cache(self, subject: str, settings: Mapping[str, Any]) -> Cache:
        """Return the cache of what this code prepares with these settings."""
        classes = [owner for owner in type(self).__mro__ if issubclass(owner, Caching)]
        key = {
            "subject": subject,
            "settings": settings,
            "options": None if self.is_built_in else self.model_dump(),
            "code": [(owner.__qualname__, _hash_code_around(owner)) for owner in classes],
        }
        return open_cache(self._cache_folder, key)


@cache
def _hash_code_around(owner: type) -> str:
    """Return a hash of the Python files in the folder of a class, any of which it may use."""
    file = getattr(sys.modules.get(owner.__module__), "__file__", None)
    if file is None:  # a notebook's class
        return str(id(owner))
    sources = [path.read_bytes() for path in sorted(Path(file).parent.glob("*.py")) if path.is_file()]
    return sha256_hex(b"".join(sources))

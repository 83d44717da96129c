"""Which cache a task uses: that of its site, its code and its settings."""

import sys
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

from pydantic import PrivateAttr

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.task_references import GROUP

from ..options import Options
from .cache import Cache, open_cache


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
        return type(self).__module__.rpartition(".")[0] == GROUP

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
    """Return a hash of the Python files that a class may use: all of the built-in tasks, or those in its folder."""
    file = getattr(sys.modules.get(owner.__module__), "__file__", None)
    if file is None:  # a notebook's class
        return str(id(owner))
    is_built_in = owner.__module__.startswith(f"{GROUP}.")
    files = Path(__file__).parents[1].rglob("*.py") if is_built_in else Path(file).parent.glob("*.py")
    sources = [path.read_bytes() for path in sorted(files) if path.is_file()]
    return sha256_hex(b"".join(sources))

"""The pretrained models that offered code may read: those in Hugging Face's cache that it names.

The site's staff have read these names. The rest of the cache may hold private models and data sets.
"""

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

_FOLDER_PREFIX = "models--"
_NAME = re.compile(r"[\w./-]+")
_QUOTED_NAME = re.compile(rf"""["']({_NAME.pattern})(?=["'])""")


def hub_cache() -> Path:
    """Return the folder that Hugging Face's libraries choose for their cache. The agent doesn't import them."""
    caches = os.environ.get("XDG_CACHE_HOME", "~/.cache")
    home = os.environ.get("HF_HOME", f"{caches}/huggingface")
    folder = os.environ.get("HF_HUB_CACHE") or os.environ.get("HUGGINGFACE_HUB_CACHE") or f"{home}/hub"
    return Path(os.path.expandvars(os.path.expanduser(folder))).resolve()


def named_model_paths(offered_texts: Iterable[str], site_options: Iterable[str]) -> list[str]:
    """Return the paths of each cached model whose name is a string of the offer, or a word of the site's options."""
    names = {name for text in offered_texts for name in _QUOTED_NAME.findall(text)}
    names |= {name for option in site_options for name in _NAME.findall(option)}

    paths: list[Path] = []
    with suppress(OSError):  # a site that uses no such model may have a home that it can't read
        for folder in sorted(hub_cache().glob(f"{_FOLDER_PREFIX}*")):
            if folder.name.removeprefix(_FOLDER_PREFIX).replace("--", "/") in names:
                paths += [folder, *filter(_is_shared_blob, folder.glob("blobs/*"))]
    return [str(path) for path in paths]


def _is_shared_blob(path: Path) -> bool:
    """Return whether a model's file is a link into the store in which the cache keeps the large files of all models."""
    return path.is_file() and path.resolve().is_relative_to(hub_cache() / "blobs")

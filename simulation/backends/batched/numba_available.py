"""Checks whether numba, which is optional, is installed and works."""

import logging
from functools import cache
from importlib import import_module
from importlib.util import find_spec

log = logging.getLogger(__name__)


@cache
def can_use_kernels(module_name: str) -> bool:
    """Return whether numba is installed and a module of kernels, such as "kernels.network", can be imported."""
    if find_spec("numba") is None:
        return False
    try:
        import_module(f".{module_name}", __package__)
    except Exception as error:  # no writable cache folder, an incompatible numpy, …
        log.warning("numba is here but cannot be used", extra={"why": str(error)})
        return False
    return True

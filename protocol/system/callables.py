"""The parameters of a user's function or class."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return its signature, even if an annotation names what is only imported under `TYPE_CHECKING`."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)  # noqa: TID251

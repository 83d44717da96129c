"""Errors in an algorithm's own functions, with the line where they occurred."""

import traceback
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from murmur.protocol.errors import MurmurError, OperatorError

from .base import Algorithm


@contextmanager
def user_code(algorithm: Algorithm, function: str) -> Generator[None]:
    """Convert exceptions of the algorithm's function to OperatorError."""
    try:
        yield
    except MurmurError:
        raise
    except Exception as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        description = f"{type(error).__name__}: {error}".strip().rstrip(":")
        file = Path(frame.filename).name
        raise OperatorError(
            f"{type(algorithm).__name__}.{function} failed: {description} ({file}, line {frame.lineno})"
        ) from error

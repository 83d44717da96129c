"""Notes on errors that say where in a simulation they happened."""

from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager

from murmur.protocol.messages import Assignment


def blame_client(client: str, assignment: Assignment) -> AbstractContextManager[None]:
    """Add a note with the round and the client to any exception from the block."""
    return noting(f"in round {assignment.round} at {client}")


@contextmanager
def noting(note: str) -> Generator[None]:
    """Add a note to any exception from the block."""
    try:
        yield
    except Exception as error:
        error.add_note(note)
        raise

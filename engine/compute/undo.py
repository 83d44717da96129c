"""The three ways to keep a block of code from leaving changes behind.

    with untraced(state): ...               undo the changes, as after a trial or an evaluation
    with unchanged(error) as watch: ...     refuse them, as a simulation's shortcuts do
    with memory.recalled(parts): ...        keep them for one site, as simulated sites do with objects that they share

`LoadedTask.state` lists what can change at a site.
"""

from collections.abc import Callable, Generator, Iterable
from contextlib import ExitStack, contextmanager
from typing import Any, Protocol

from .snapshot import Snapshot, size_of

MAX_KEPT_CONSTANT = 10_000  # values of a tensor up to which each site keeps it, even if it has not changed


class State(Protocol):
    """Something as it was when this object was created, such as a `Snapshot`."""

    def restore(self) -> None:
        """Restore it. This can be repeated."""
        ...


class States:
    """Several states as one."""

    def __init__(self, *states: State) -> None:
        self._states = states

    def restore(self) -> None:
        """Restore all of them, the first one last, even if one of them fails."""
        with ExitStack() as restorations:
            for state in self._states:
                restorations.callback(state.restore)


@contextmanager
def untraced(*states: State) -> Generator[None]:
    """Restore the states after the block, also after an error."""
    try:
        yield
    finally:
        States(*states).restore()


@contextmanager
def unchanged(error: Exception) -> Generator[Callable[[Iterable[Any]], None]]:
    """Yield a function that watches parts from then on. If the block changes one, restore all and raise the error.

    They are also restored if the block fails, so that it can be repeated in another way.
    """
    snapshots: list[Snapshot] = []
    watched_ids: set[int] = set()

    def watch(parts: Iterable[Any]) -> None:
        if new_parts := [part for part in parts if id(part) not in watched_ids]:
            watched_ids.update(map(id, new_parts))
            snapshots.append(Snapshot(new_parts))

    try:
        yield watch
        if any(snapshot.changed() for snapshot in snapshots):
            raise error
    except BaseException:
        for snapshot in reversed(snapshots):
            snapshot.restore()
        raise


class Memory:
    """One site's state of objects that other sites may have too, such as a criterion in the body of a class.

    An agent has its own objects, and creates them again for each run. So the state is only in the objects during the
    site's jobs.
    """

    def __init__(self, *, keeps_constants: bool) -> None:
        """Start empty. With `keeps_constants`, always keep small parts, which the `data` of another site may set."""
        self._keeps_constants = keeps_constants
        self._state: Snapshot | None = None

    def __bool__(self) -> bool:
        return self._state is not None

    @contextmanager
    def recalled(self, parts: list[Any]) -> Generator[None]:
        """Give the parts this site's state inside the block. Afterwards, keep what the block made of it."""
        before = Snapshot(parts)
        with untraced(before):
            if self._state is not None:
                self._state.restore()
            yield

            kept_ids = {id(part) for part in before.changed()}
            # A move to another device replaces a module's buffers, so a changed one needs the dict that holds it.
            if kept_ids or self._keeps_constants:
                kept_ids |= {id(part) for part in parts if size_of(part) <= MAX_KEPT_CONSTANT}
            self._state = Snapshot(part for part in parts if id(part) in kept_ids) if kept_ids else None

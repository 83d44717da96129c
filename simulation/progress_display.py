"""Shows a simulation's progress in notebooks and terminals; other outputs, such as pipes, get nothing."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from html import escape
from typing import Any

from murmur.protocol.messages import TRAIN_LOSS

from .history import Round


@contextmanager
def shown(rounds: int, *, on: bool) -> Generator[Callable[[Round], None]]:
    """Show the progress of a run; yields what is to be called after each round."""
    if on and _in_notebook():
        yield _Notebook(rounds).update
    elif on and sys.stderr.isatty():
        with _terminal(rounds) as update:
            yield update
    else:
        yield lambda _: None


def _figures(done: Round) -> str:
    figures = done.metrics | ({TRAIN_LOSS: done.train_loss} if done.trained else {})
    return "  ".join(f"{name} {value:.4g}" for name, value in sorted(figures.items()))


@contextmanager
def _terminal(rounds: int) -> Generator[Callable[[Round], None]]:
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
    from rich.table import Column

    columns = (
        TextColumn("simulating"),
        BarColumn(),
        MofNCompleteColumn(),
        TimeRemainingColumn(compact=True, elapsed_when_finished=True),
        TextColumn("{task.fields[said]}", style="dim", markup=False, table_column=Column(ratio=1, no_wrap=True)),
    )
    with Progress(*columns, console=Console(stderr=True, highlight=False, emoji=False), expand=True) as bar:
        task = bar.add_task("simulating", total=rounds, said="")
        yield lambda done: bar.update(task, completed=done.n, said=_figures(done))


def _in_notebook() -> bool:
    """Whether this process is the kernel of a notebook."""
    found: Any = sys.modules.get("IPython")
    shell = found.get_ipython() if found else None
    return shell is not None and hasattr(shell, "kernel")


class _Notebook:
    """A bar and a sentence in the cell's output, which change in place."""

    def __init__(self, rounds: int) -> None:
        from IPython.display import display  # pyright: ignore

        self._rounds = rounds
        self._began = time.monotonic()
        self._done = 0
        self._figures = ""
        self._display: Any = display(self, display_id=True)  # pyright: ignore

    def update(self, done: Round) -> None:
        self._done, self._figures = done.n, _figures(done)
        self._display.update(self)

    def __repr__(self) -> str:
        seconds = time.monotonic() - self._began
        said = f"{self._done} of {self._rounds} rounds, {seconds:.0f} s"
        return f"{said}: {self._figures}" if self._figures else said

    def _repr_html_(self) -> str:
        return f'<progress value="{self._done}" max="{self._rounds}"></progress> {escape(repr(self))}'

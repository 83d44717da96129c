"""Shows a simulation's progress in notebooks and terminals; other outputs, such as pipes, get nothing."""

import sys
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from html import escape
from typing import Any

from murmur.protocol.messages import TRAIN_LOSS
from murmur.protocol.recipe import Recipe

from .history import History, Round

UpdateBar = Callable[[int, int, str], None]  # takes the finished rounds or clients, their total, and a text


@dataclass(frozen=True, slots=True)
class ProgressDisplay:
    """A progress bar with the newest metrics."""

    update_bar: UpdateBar
    rounds: int
    rounds_per_step: int = 1  # a training round, and those that only measure for it

    def show_round(self, finished: Round) -> None:
        """Show a round's training loss, and the metrics of the version that it began with."""
        metrics = finished.metrics
        if finished.trained:
            metrics = metrics | {TRAIN_LOSS: finished.train_loss}
        self.update_bar(finished.n // self.rounds_per_step, self.rounds, _format_metrics(metrics))

    def show_end(self, history: History) -> None:
        """Show the metrics of the final model, which no round has measured."""
        final_metrics = history.versions[-1] if history.versions else {}
        self.update_bar(
            len(history.rounds) // self.rounds_per_step, history.recipe.rounds, _format_metrics(final_metrics)
        )


@contextmanager
def display_progress(recipe: Recipe, *, on: bool) -> Generator[ProgressDisplay]:
    """Show the progress of a run while the block lasts."""
    with _bar("simulating", recipe.rounds, "rounds", on=on) as update:
        yield ProgressDisplay(update, recipe.rounds, rounds_per_step=1 + recipe.strategy.measuring_rounds)


def with_progress(clients: Sequence[str], activity: str, *, on: bool) -> Iterator[str]:
    """Yield the clients, and show for how many of them the activity is finished."""
    with _bar(activity, len(clients), f"clients, {activity}", on=on) as update:
        for finished, client in enumerate(clients, 1):
            yield client
            update(finished, len(clients), "")


@contextmanager
def _bar(activity: str, total: int, unit: str, *, on: bool) -> Generator[UpdateBar]:
    if on and _in_notebook():
        yield _NotebookBar(total, unit).update
    elif on and sys.stderr.isatty():
        with _terminal_bar(activity, total) as update:
            yield update
    else:
        yield lambda _finished, _total, _text: None


def _format_metrics(metrics: Mapping[str, float]) -> str:
    return "  ".join(f"{name} {value:.4g}" for name, value in sorted(metrics.items()))


@contextmanager
def _terminal_bar(activity: str, total: int) -> Generator[UpdateBar]:
    """Show a progress bar on standard error, and yield the function that advances it."""
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
    from rich.table import Column

    columns = (
        TextColumn(activity),
        BarColumn(),
        MofNCompleteColumn(),
        TimeRemainingColumn(compact=True, elapsed_when_finished=True),
        TextColumn("{task.fields[metrics]}", style="dim", markup=False, table_column=Column(ratio=1, no_wrap=True)),
    )
    with Progress(*columns, console=Console(stderr=True, highlight=False, emoji=False), expand=True) as bar:
        task = bar.add_task(activity, total=total, metrics="")
        yield lambda finished, total, text: bar.update(task, completed=finished, total=total, metrics=text)


def _in_notebook() -> bool:
    """Return whether this process is the kernel of a notebook."""
    ipython: Any = sys.modules.get("IPython")
    shell = ipython.get_ipython() if ipython else None
    return shell is not None and hasattr(shell, "kernel")


class _NotebookBar:
    """A bar and a sentence in the cell's output, which change in place."""

    def __init__(self, total: int, unit: str) -> None:
        from IPython.display import display  # pyright: ignore

        self._total = total
        self._unit = unit
        self._began = time.monotonic()
        self._finished = 0
        self._metrics_text = ""
        self._display: Any = display(self, display_id=True)  # pyright: ignore

    def update(self, finished: int, total: int, metrics_text: str) -> None:
        self._finished = finished
        self._total = total
        self._metrics_text = metrics_text
        self._display.update(self)

    def __repr__(self) -> str:
        seconds = time.monotonic() - self._began
        status = f"{self._finished} of {self._total} {self._unit}, {seconds:.0f} s"
        return f"{status}: {self._metrics_text}" if self._metrics_text else status

    def _repr_html_(self) -> str:
        return f'<progress value="{self._finished}" max="{self._total}"></progress> {escape(repr(self))}'

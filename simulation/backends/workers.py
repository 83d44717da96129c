"""Common parts of all workers: training a part of a cohort, and reporting errors."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from murmur.clients.job import Result
from murmur.clients.local_state import LocalState
from murmur.protocol.errors import BadUpdate, ContractViolated, NoTrainingData, OperatorError
from murmur.protocol.recipe import Recipe
from murmur.protocol.tensors import Layout

from ..federation import Federation
from .base import CohortJob, PartialSum, Unsuited
from .batched.backend import Vectorized
from .sequential import Sequential

Message = dict[str, Any]  # a JSON value


class Either:
    """Both ways to train clients in a worker process, on one thread."""

    def __init__(
        self,
        federation: Federation,
        recipe: Recipe,
        layout: Layout,
        home: Path,
        *,
        own: LocalState | None = None,
        on_client: Callable[[int], None] = lambda _: None,
    ) -> None:
        """Arguments as for `Sequential`."""
        torch.set_num_threads(1)
        # not installed on other machines
        server = recipe.strategy.model_copy(update={"flower": "", "flower_options": {}})
        recipe = recipe.model_copy(update={"strategy": server})
        self._federation = federation
        self._recipe = recipe
        self._layout = layout
        self._sequential = Sequential(federation, recipe, layout, home, own=own, on_client=on_client)
        self._vectorized: Vectorized | None = None

    def part(self, work: CohortJob, *, together: bool) -> PartialSum:
        """The sum of these clients in a plain round; raises Unsuited if they can't be trained together."""
        if not together:
            return self._sequential.part(work)
        if self._vectorized is None:
            self._vectorized = Vectorized(self._federation, self._recipe, self._layout)
        return self._vectorized.part(work)

    def each(self, work: CohortJob) -> Iterator[tuple[str, Result]]:
        """The same as `Trainer.each`."""
        return self._sequential.each(work)


def suits_vectorized(federation: Federation, recipe: Recipe, layout: Layout) -> bool:
    """Whether workers should first try to train clients together."""
    try:
        Vectorized(federation, recipe, layout)
    except Unsuited:
        return False
    return True


def error_message(error: Exception) -> Message:
    """An error as JSON, for `error_of`."""
    notes: list[str] = getattr(error, "__notes__", [])
    trace = "".join(traceback.format_exception(error))
    return {"error": type(error).__name__, "text": getattr(error, "detail", str(error)), "notes": notes, "trace": trace}


def error_of(reported: Message) -> Exception:
    """The error that a worker reported. An error class of the task becomes a RuntimeError with its name."""
    known: dict[str, Callable[[str], Exception]] = {
        kind.__name__: kind for kind in (OperatorError, NoTrainingData, ContractViolated, BadUpdate, Unsuited)
    }
    if reported["error"] in known:
        error = known[reported["error"]](reported["text"])
    else:
        error = RuntimeError(f"{reported['error']}: {reported['text']}")
    for note in reported["notes"]:
        error.add_note(note)
    if reported["error"] not in known:
        error.add_note(f"in a worker process:\n{reported['trace']}")
    return error

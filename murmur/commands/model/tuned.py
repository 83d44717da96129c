"""Opens a version with its task, which gets the [model] table of the version's run."""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands.coordinator.group import connected
from murmur.protocol.errors import OperatorError

if TYPE_CHECKING:
    from murmur.protocol.views.registry import LineageView

TaskName = Annotated[
    str, typer.Option("--task", help="a built-in task or file.py:Class \\[default: the run's, if it is built in]")
]
RecipeFile = Annotated[Path | None, typer.Option("--recipe", help="the run's recipe, if the version is a file")]


@dataclass(frozen=True, kw_only=True, slots=True)
class Tuned:
    """A version's file. reference: of its task; empty if unknown. options: the task's, with those of the recipe."""

    name: str
    file: Path
    reference: str
    options: dict[str, Any]
    lineage: LineageView | None

    @property
    def sha256(self) -> str:
        with self.file.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()

    def hook(self, name: str) -> tuple[Callable[..., Any], Any]:
        """An optional method of the task, and the trained model; raises OperatorError if there is none."""
        from murmur.clients.engine.model.local_state import load_model
        from murmur.clients.task import load_task, optional

        if not self.reference:
            raise OperatorError("name the version's task with --task, and for a file its recipe with --recipe")
        task = load_task(self.reference, self.options)
        if (method := optional(task, name)) is None:
            raise OperatorError(f"the task {self.reference} has no method {name}(), which this command needs")
        return method, load_model(task, self.file)


@contextmanager
def opened(
    version: str, task: str, options: dict[str, Any], recipe: Path | None, data: Path | None
) -> Generator[Tuned]:
    """A version from a file or from the coordinator."""
    from murmur.clients.task import built_in
    from murmur.commands.run.report import find_version
    from murmur.protocol.recipe import load_recipe

    with tempfile.TemporaryDirectory() as folder:
        file = Path(version)
        lineage = None
        settings = load_recipe(recipe) if recipe else None
        if not file.is_file():
            with connected(data) as client:
                stored = find_version(client, version)
                file = Path(folder) / "model.safetensors"
                client.pull(stored.sha256, file)
                lineage = client.lineage(stored.run, stored.n)
            settings = lineage.run.recipe
            version = f"{stored.run}@{stored.n}"
        if settings:
            task = task or built_in(settings)
            options = options | settings.task_options
        yield Tuned(name=version, file=file, reference=task, options=options, lineage=lineage)

"""A version opened with its task, which gets the [model] table of the version's run."""

import tempfile
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands.connection import connected
from murmur.commands.output import err, plain
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.files import file_sha256

if TYPE_CHECKING:
    from murmur.commands.model.offered_code import OfferedCode
    from murmur.protocol.recipes.inputs import InputKind
    from murmur.protocol.views.registry import LineageView

TaskName = Annotated[
    str, typer.Option("--task", help="a built-in task or file.py:Class \\[default: the run's, if it is built in]")
]
RecipeFile = Annotated[Path | None, typer.Option("--recipe", help="the run's recipe, if the version is a file")]


@dataclass(frozen=True, kw_only=True, slots=True)
class OpenedVersion:
    """A version's file on this machine, and what is needed to load its task.

    Attributes:
        name: `RUN@N`, or the path that the user gave.
        file: The safetensors file.
        reference: The task's built-in name or "file.py:Class"; empty if it is unknown.
        options: The task's options, including those of the recipe.
        lineage: The version's origin; None if it was given as a file.
        code: The offered code that has trained it, if any.
    """

    name: str
    file: Path
    reference: str
    options: dict[str, Any]
    lineage: LineageView | None
    code: OfferedCode | None = None

    @property
    def sha256(self) -> str:
        return file_sha256(self.file)

    @property
    def kind(self) -> InputKind:
        """The kind of the code that the user has named, or else of the code that trained the version."""
        from murmur.protocol.recipes.inputs import InputKind

        provenance = self.lineage and self.lineage.run.provenance
        return provenance.profile.kind if provenance and not self.reference else InputKind.of(self.reference)

    def hook(self, name: str) -> tuple[Callable[..., Any], Any]:
        """Load the task, and return its optional method with this name and the trained model.

        Raises:
            OperatorError: The task is unknown, or has no such method.
        """
        import torch

        from murmur.engine.compute.cuda_rules import compute_as_on_cpu
        from murmur.engine.model.local_state import load_model
        from murmur.engine.task.task import load_task, optional
        from murmur.protocol.recipes.inputs import Feature

        self.kind.require(Feature.PREDICTION)
        if not self.reference:
            raise OperatorError("name the version's task with --task, and for a file its recipe with --recipe")

        task = load_task(self.reference, self.options)
        method = optional(task, name)
        if method is None:
            raise OperatorError(f"the task {self.reference} has no method {name}(), which this command needs")

        if torch.cuda.is_available():  # the task's method may use a GPU, and must compute there as in training
            compute_as_on_cpu(torch.device("cuda"))
        return method, load_model(task, self.file)


@contextmanager
def open_version(
    version: str, task: str, options: dict[str, Any], recipe: Path | None, data: Path | None
) -> Generator[OpenedVersion]:
    """Provide a version as a file. One from the coordinator is downloaded, and deleted when the block ends.

    Args:
        version: The path of an existing file, or else the name of a coordinator's version.
        task: The task's reference; if empty, the recipe's task if that is built in.
        options: The task's options. Those of the recipe take precedence.
        recipe: The run's recipe file. A coordinator's version uses the recipe of its run instead.
        data: The data folder of a coordinator on this machine.
    """
    from murmur.commands.model.offered_code import offered_code_of
    from murmur.commands.run.report import find_version
    from murmur.engine.task.task import built_in
    from murmur.protocol.recipe import load_recipe
    from murmur.protocol.site_code import short_hash

    with tempfile.TemporaryDirectory() as folder:
        file = Path(version)
        lineage = code = None
        run_recipe = load_recipe(recipe) if recipe else None
        if not file.is_file():
            with connected(data) as client:
                stored_version = find_version(client, version)
                file = Path(folder) / "model.safetensors"
                client.pull(stored_version.sha256, file)
                lineage = client.lineage(stored_version.run, stored_version.n)
                code = offered_code_of(client, lineage)
            run_recipe = lineage.run.recipe
            version = f"{stored_version.run}@{stored_version.n}"

        if lineage and task and _has_other_code(task, lineage):
            warning = (
                f"{task} is not the code {short_hash(lineage.site_code)} that trained {version}, so the model may "
                "compute something else"
            )
            err.print(f"[yellow]warning:[/] {plain(warning)}", soft_wrap=True)

        if run_recipe:
            task = task or built_in(run_recipe)  # empty unless the recipe has a built-in task and a [model] table
            options = options | run_recipe.task_options
        yield OpenedVersion(name=version, file=file, reference=task, options=options, lineage=lineage, code=code)


def _has_other_code(reference: str, lineage: LineageView) -> bool:
    """Return whether a task's files are known to differ from those that trained a version, installed or as an offer."""
    from murmur.engine.task.task_code import task_code
    from murmur.offering import make_offer, task_file
    from murmur.protocol.offers import Offer
    from murmur.protocol.site_code import is_same_code

    trained_code = lineage.site_code
    if is_same_code(task_code(reference), trained_code):  # also if one is unknown
        return False
    if lineage.offer_requirements is None:
        return True
    file = task_file(reference)
    root = next((folder for folder in file.parents if file.relative_to(folder).as_posix() in lineage.offer_files), None)
    if root is None:
        return True
    try:
        included = [root / name for name in lineage.offer_files]
        offer = make_offer(lineage.run.recipe.task, reference, include=included, root=root)
    except OperatorError:
        return True
    as_offered = Offer.model_validate(offer.model_dump() | {"requirements": lineage.offer_requirements})
    return not is_same_code(as_offered.code, trained_code)

"""`murmur model export`: a version as a smaller file, as ONNX, or as a folder for model hubs."""

from __future__ import annotations

import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Annotated, Any

import typer

from murmur.commands.coordinator.group import Data, connected
from murmur.commands.model.tuned import RecipeFile, Tuned, opened
from murmur.options import Json, parse_values
from murmur.output import USAGE, exit_on_error, fail, out, plain, print_json, print_table

Metrics = dict[str, float]


@dataclass(frozen=True, kw_only=True, slots=True)
class Export:
    """The result of an export. zeros: share of the weights; before, after: the task's metrics, empty without a task."""

    file: Path
    version: str
    original_bytes: int
    bytes: int
    zeros: float
    before: Metrics
    after: Metrics


def export(
    version: Annotated[
        str,
        typer.Argument(help="NAME@ALIAS, RUN@N, NAME or RUN (latest), a SHA-256, or a .safetensors file"),
    ],
    to: Annotated[Path | None, typer.Option("--out", help="file to write (safetensors or ONNX)")] = None,
    prune: Annotated[float, typer.Option(min=0, max=0.99, help="share of the weights to set to zero")] = 0.0,
    int8: Annotated[bool, typer.Option("--int8", help="round weights to 8 bits")] = False,
    bf16: Annotated[bool, typer.Option("--bf16", help="convert all numbers to bfloat16")] = False,
    onnx: Annotated[bool, typer.Option("--onnx", help="export as ONNX and compare the outputs")] = False,
    hf: Annotated[
        Path | None, typer.Option("--hf", help="folder to create for model hubs: weights, card and config")
    ] = None,
    merged: Annotated[bool, typer.Option("--merged", help="with --hf: add the adapters to the base")] = False,
    license_: Annotated[
        str, typer.Option("--license", help="license in the model card of --hf, for example apache-2.0")
    ] = "",
    task: Annotated[
        str, typer.Option(help="task that provides the model and test data: file.py:Class or module:Class")
    ] = "",
    option: Annotated[
        list[str] | None, typer.Option("--option", "-o", help="task option as key=value, repeatable")
    ] = None,
    recipe: RecipeFile = None,
    data: Data = None,
    json_: Json = False,
) -> None:
    """Export a version: smaller, as ONNX, or as a folder for model hubs."""
    small = bool(prune or int8 or bf16)
    if small + onnx + (hf is not None) != 1:
        fail("choose a format: --prune 0.5 with or without --int8 or --bf16, --onnx, or --hf FOLDER", USAGE)
    if int8 and bf16:
        fail("use either --int8 or --bf16", USAGE)
    if (to is None) != (hf is not None):
        fail("--hf already names the folder: remove --out" if to else "name the file with --out FILE", USAGE)
    if merged and hf is None:
        fail("--merged is for --hf FOLDER", USAGE)
    with exit_on_error(), opened(version, task, parse_values(option), recipe, data) as tuned:
        if hf is not None:
            return _write_folder(tuned, hf, license_, merged, data, json_)
        assert to is not None
        if onnx and not tuned.reference:
            fail("--onnx needs --task, because a version has only weights", USAGE)
        if onnx:
            return _write_onnx(tuned.name, tuned.file, to, tuned.reference, tuned.options, json_)
        done = compress(
            tuned.file, to, prune=prune, int8=int8, bf16=bf16, task=task, options=tuned.options, of=tuned.name
        )
    _tell(done, json_)


def _write_folder(tuned: Tuned, to: Path, licence: str, merged: bool, data: Path | None, as_json: bool) -> None:
    from murmur.clients.engine.model.local_state import load_model
    from murmur.clients.task import load_task, optional
    from murmur.commands.model.hub_folder import CARD, check_empty, write_folder

    task = load_task(tuned.reference, tuned.options) if tuned.reference else None
    card = ""
    if lineage := tuned.lineage:
        with connected(data) as client:
            card = client.card(lineage.version.run, lineage.version.n, license=licence)
    if task is not None and (save := optional(task, "save_pretrained", "merged")):
        check_empty(to)
        model = load_model(task, tuned.file)
        contents = "the model in its library's format"
        to.mkdir(parents=True, exist_ok=True)
        usage = save(model, to, merged)
        card = card or f"Exported by Murmur from {tuned.file.name}.\n"
        (to / CARD).write_text(f"{card}\n{usage}" if isinstance(usage, str) else card, encoding="utf-8")
    elif lineage is None or merged:
        fail("--merged, and --hf for a file, need a task with save_pretrained(): add --task and --recipe", USAGE)
    else:
        write_folder(tuned.file, lineage, card, to, task=task)
        contents = "weights that load back equal, card and config"
    if as_json:
        return print_json({"folder": str(to), "version": tuned.name, "sha256": tuned.sha256})
    out.print(f"{plain(tuned.name)} is in [bold]{plain(to)}[/]: {contents}")


def _write_onnx(version: str, original: Path, to: Path, task: str, options: dict[str, Any], as_json: bool) -> None:
    import hashlib

    from murmur.clients.task import load_task
    from murmur.commands.model.onnx import write_onnx

    facts = {"murmur.version": version, "murmur.sha256": hashlib.sha256(original.read_bytes()).hexdigest()}
    done = write_onnx(load_task(task, options), original, to, facts=facts)
    if as_json:
        return print_json(asdict(done) | {"version": version})
    out.print(
        f"{plain(version)} is in [bold]{plain(to)}[/]: {done.bytes} bytes; on {done.rows} rows its outputs and the "
        f"model's differ by {done.difference:.1g} of the largest one",
        soft_wrap=True,
    )


def compress(
    original: Path,
    to: Path,
    *,
    prune: float = 0.0,
    int8: bool = False,
    bf16: bool = False,
    task: str = "",
    options: dict[str, Any] | None = None,
    of: str = "",
) -> Export:
    """Compress a model's file; with a task, evaluate both on its test data.

    Raises BadUpdate for an invalid file, OperatorError for a task with another model or without test data.
    """
    from murmur.clients.engine.compression import (
        narrowed,
        pruned,
        quantized,
        read_tensors,
        weights,
    )
    from murmur.clients.engine.state import write_tensors

    tensors, buffers = read_tensors(original)
    if prune:
        tensors = pruned(tensors, buffers, prune)
    small = quantized(tensors, buffers) if int8 else narrowed(tensors) if bf16 else tensors
    size = write_tensors(small, to, buffers).file_bytes
    kept, _ = read_tensors(to)
    named = [kept[name] for name in weights(kept, buffers)]
    zeros = sum(int((t == 0).sum()) for t in named) / max(1, sum(t.numel() for t in named))
    before, after = (measure(path, task, options or {}) if task else {} for path in (original, to))
    return Export(
        file=to, version=of or str(original), original_bytes=original.stat().st_size, bytes=size, zeros=zeros,
        before=before, after=after,
    )  # fmt: skip


def measure(path: Path, task: str, options: dict[str, Any]) -> Metrics:
    """Mean metrics of a model's file on a task's test data, also for exported files."""
    from murmur.clients.engine.compression import read_tensors
    from murmur.clients.engine.loop import run_job
    from murmur.clients.engine.state import initial_model, map_tensors, write_tensors
    from murmur.clients.job import Job
    from murmur.clients.task import load_task
    from murmur.protocol.errors import OperatorError
    from murmur.protocol.recipe_sections import Train
    from murmur.protocol.tensors import read_layout

    own = load_task(task, options)
    with tempfile.TemporaryDirectory() as folder:
        model = Path(folder) / "model.safetensors"
        wanted = map_tensors(model, initial_model(own, 0, model))
        tensors, _ = read_tensors(path)
        widened = {n: t.to(wanted[n].dtype) if n in wanted and t.is_floating_point() else t for n, t in tensors.items()}
        write_tensors(widened, model, read_layout(model).buffers)
        job = Job(
            id="measure", kind="evaluate", model=model, update=Path(folder) / "none", train=Train(batch_size=256),
            mu=0.0, metrics=("loss", "accuracy"), seed=0, round=0, client="export",
        )  # fmt: skip
        result = run_job(own, job)
    if not result.metrics:
        raise OperatorError("the task has no test data")
    return {name: total / count for name, (total, count) in result.metrics.items()}


def _tell(done: Export, as_json: bool) -> None:
    if as_json:
        return print_json(asdict(done))
    share = done.bytes / done.original_bytes
    out.print(f"{plain(done.version)} is in [bold]{plain(done.file)}[/]: ", end="")
    out.print(f"{done.bytes} bytes, {share:.2f} of the original's", end="")
    out.print(f", {done.zeros:.1%} of the weights are zero" if done.zeros else "")
    if done.before:
        rows = ((name, done.before[name], done.after.get(name)) for name in done.before)
        print_table("On the task's test data", ("", "original", "exported"), rows)

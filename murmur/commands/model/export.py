"""`murmur model export`: a version as a smaller file, as ONNX, or as a folder for model hubs."""

import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Annotated, Any

import typer

from murmur.commands.connection import Data, connected
from murmur.commands.model.tuned import OpenedVersion, RecipeFile, open_version
from murmur.commands.options import Json, parse_values
from murmur.commands.output import USAGE, exit_on_error, fail, out, plain, print_json, print_table

Metrics = dict[str, float]


@dataclass(frozen=True, kw_only=True, slots=True)
class Export:
    """The result of compressing a model. `--json` prints its fields.

    Attributes:
        file: The compressed file.
        version: The original's name.
        original_bytes: The size of the original.
        bytes: The size of the compressed file.
        zeros: The share of its weights that are zero.
        before: The task's metrics of the original; empty without a task.
        after: Those of the compressed model.
    """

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
    """Export a version: smaller, as ONNX, or as a folder for model hubs. Its offered code comes with it."""
    from murmur.commands.model.offered_code import deliver_code
    from murmur.protocol.recipes.inputs import Feature

    compresses = bool(prune or int8 or bf16)
    format_count = sum([compresses, onnx, hf is not None])
    if format_count != 1:
        fail("choose a format: --prune 0.5 with or without --int8 or --bf16, --onnx, or --hf FOLDER", USAGE)
    if int8 and bf16:
        fail("use either --int8 or --bf16", USAGE)
    if to is not None and hf is not None:
        fail("--hf already names the folder: remove --out", USAGE)
    if to is None and hf is None:
        fail("name the file with --out FILE", USAGE)
    if merged and hf is None:
        fail("--merged is for --hf FOLDER", USAGE)

    with exit_on_error(), open_version(version, task, parse_values(option), recipe, data) as tuned:
        if hf is not None:
            _export_folder(tuned, hf, license_, merged, data, json_)
            return deliver_code(tuned.code, hf, is_quiet=json_)

        assert to is not None
        if onnx:
            tuned.kind.require(Feature.ONNX)
        task_is_known = bool(tuned.reference)
        if onnx and not task_is_known:
            fail("--onnx needs --task, because a version has only weights", USAGE)
        if onnx:
            _export_onnx(tuned.name, tuned.file, to, tuned.reference, tuned.options, json_)
            return deliver_code(tuned.code, to, is_quiet=json_)

        exported = compress(
            tuned.file, to, prune=prune, int8=int8, bf16=bf16, task=task, options=tuned.options, version_name=tuned.name
        )
        _print_export(exported, json_)
        deliver_code(tuned.code, to, is_quiet=json_)


def _export_folder(
    tuned: OpenedVersion, to: Path, licence: str, merged: bool, data: Path | None, as_json: bool
) -> None:
    """Write a version as a folder for model hubs, and print where it is.

    A script's version may have its library's folder, and a task's `save_pretrained` writes one. Otherwise, the folder
    gets the plain weights and a config. That needs the lineage of a coordinator's version, and can't merge adapters.

    Args:
        tuned: The version. It has no lineage if it was given as a file.
        to: A new or empty folder.
        licence: The licence to name in the model card.
        merged: Whether to add the adapters to the base model.
        data: The data folder of the coordinator, which writes the model card.
        as_json: Whether to print JSON.
    """
    from murmur.commands.model import library_folder

    card = ""
    if lineage := tuned.lineage:
        with connected(data) as client:
            card = client.card(lineage.version.run, lineage.version.n, license=licence)
        card = card.replace(lineage.file_name, "model.safetensors")

    has_folder = library_folder.has_library_folder(tuned.file)
    if has_folder and merged:
        fail("--merged is not for a script's model: load the folder, and call merge_and_unload()", USAGE)
    if has_folder:
        library_folder.deliver_folder(tuned.file, card, to)
        contents = "the model in its library's format"
    else:
        library_folder.print_why_no_folder(tuned.file)
        contents = _write_by_task(tuned, card, to, merged)

    if as_json:
        return print_json({"folder": str(to), "version": tuned.name, "sha256": tuned.sha256})
    out.print(f"{plain(tuned.name)} is in [bold]{plain(to)}[/]: {contents}")
    if has_folder:
        library_folder.print_loading(tuned.file, to)


def _write_by_task(tuned: OpenedVersion, card: str, to: Path, merged: bool) -> str:
    """Write the folder of a version that doesn't describe one, and return what it has."""
    from murmur.commands.model.hub_folder import write_folder
    from murmur.engine.model.local_state import load_model
    from murmur.engine.task.task import load_task, optional
    from murmur.protocol.library_files import CARD
    from murmur.protocol.system.whole_folders import require_empty

    task = load_task(tuned.reference, tuned.options) if tuned.reference else None
    lineage = tuned.lineage

    # A method of this name without the parameter `merged` is not the hook.
    save_pretrained = optional(task, "save_pretrained", "merged") if task is not None else None
    if task is not None and save_pretrained:
        require_empty(to)
        model = load_model(task, tuned.file)
        to.mkdir(parents=True, exist_ok=True)
        usage = save_pretrained(model, to, merged)  # may return instructions for the card
        card = card or f"Exported by Murmur from {tuned.file.name}.\n"
        if isinstance(usage, str):
            card = f"{card}\n{usage}"
        (to / CARD).write_text(card, encoding="utf-8")
        return "the model in its library's format"

    if lineage is None or merged:
        remedy = "this one has none" if task is not None else "add --task and --recipe"
        fail(f"--merged, and --hf for a file, need a task with save_pretrained(): {remedy}", USAGE)
    write_folder(tuned.file, lineage, card, to, task=task)
    return "weights that load back equal, card and config. from_pretrained can't load it: build the model with its code"


def _export_onnx(version: str, original: Path, to: Path, task: str, options: dict[str, Any], as_json: bool) -> None:
    """Write a version as ONNX, with its name and hash as metadata, and print how far its outputs differ.

    `version` is its name and `original` its file. `task` is a reference such as "file.py:Class".
    """
    import hashlib

    from murmur.commands.model.onnx import write_onnx
    from murmur.engine.task.task import load_task
    from murmur.protocol import shared_values
    from murmur.protocol.tensors import read_layout

    metadata = {"murmur.version": version, "murmur.sha256": hashlib.sha256(original.read_bytes()).hexdigest()}
    onnx_file = write_onnx(load_task(task, options), original, to, facts=metadata)

    if as_json:
        return print_json(asdict(onnx_file) | {"version": version})
    out.print(
        f"{plain(version)} is in [bold]{plain(to)}[/]: {onnx_file.bytes} bytes; on {onnx_file.rows} rows its outputs "
        f"and the model's differ by {onnx_file.difference:.1g} of the largest one",
        soft_wrap=True,
    )
    for name, shape in onnx_file.inputs.items():
        sizes = ", ".join("any" if size is None else str(size) for size in shape)
        out.print(plain(f"Input {name}: shape [{sizes}]."), soft_wrap=True)
    preparation = "The file has only the model: prepare its inputs as the training did"
    if names := ", ".join(shared_values.parse_values(read_layout(original).shared)):
        preparation += f". It also needs {names}, which murmur.load_shared reads from the file"
    out.print(plain(f"{preparation}."), soft_wrap=True)


def compress(
    original: Path,
    to: Path,
    *,
    prune: float = 0.0,
    int8: bool = False,
    bf16: bool = False,
    task: str = "",
    options: dict[str, Any] | None = None,
    version_name: str = "",
) -> Export:
    """Write a smaller copy of a model's file. With a task, evaluate both on its test data.

    Args:
        original: The model's file.
        to: The file to write.
        prune: The share of the weights to set to zero, the smallest first.
        int8: Whether to round the weights to 8 bits. It takes precedence over `bf16`.
        bf16: Whether to convert float32 and float64 tensors to bfloat16.
        task: The task's reference, such as "file.py:Class"; empty for no evaluation.
        options: The task's options.
        version_name: The version's name for the result; by default the original's path.

    Raises:
        BadUpdate: The file is invalid.
        OperatorError: The task has another model, or no test data.
    """
    from murmur.engine.model.compression import (
        prune_weights,
        quantize_weights,
        read_tensors,
        to_bfloat16,
        weight_names,
    )
    from murmur.engine.model.files import write_tensors
    from murmur.engine.model.initial_weights import shared_values_in

    tensors, buffer_names = read_tensors(original)
    if prune:
        tensors = prune_weights(tensors, buffer_names, prune)
    if int8:
        compressed = quantize_weights(tensors, buffer_names)
    elif bf16:
        compressed = to_bfloat16(tensors)
    else:
        compressed = tensors
    file_bytes = write_tensors(compressed, to, buffer_names, shared_values_in(original)).file_bytes

    # Count the zeros in the written file, because rounding adds some. `read_tensors` converts int8 back to float32.
    # Weights are the floating-point parameters with at least two dimensions.
    reloaded, _ = read_tensors(to)
    weight_tensors = [reloaded[name] for name in weight_names(reloaded, buffer_names)]
    zero_count = sum(int((tensor == 0).sum()) for tensor in weight_tensors)
    weight_count = sum(tensor.numel() for tensor in weight_tensors)

    before = measure(original, task, options or {}) if task else {}
    after = measure(to, task, options or {}) if task else {}
    return Export(
        file=to,
        version=version_name or str(original),
        original_bytes=original.stat().st_size,
        bytes=file_bytes,
        zeros=zero_count / max(1, weight_count),
        before=before,
        after=after,
    )


def measure(path: Path, task: str, options: dict[str, Any]) -> Metrics:
    """Return the mean metrics of a model's file on a task's test data. The file may be a compressed one.

    Args:
        path: The model's file.
        task: The task's reference, such as "file.py:Class".
        options: The task's options.

    Raises:
        OperatorError: The task has no test data.
    """
    from murmur.engine.model.compression import read_tensors
    from murmur.engine.model.files import initial_model, map_tensors, write_tensors
    from murmur.engine.shared.tasks import use_values_in, values_of
    from murmur.engine.task.job import Job
    from murmur.engine.task.task import load_task
    from murmur.engine.training.loop import run_job
    from murmur.protocol.errors import OperatorError
    from murmur.protocol.recipes.training import Train
    from murmur.protocol.tensors import read_layout

    loaded_task = load_task(task, options)
    use_values_in(path, loaded_task)
    with tempfile.TemporaryDirectory() as folder:
        # The task's initial model shows which dtype each tensor needs.
        model_file = Path(folder) / "model.safetensors"
        initial_tensors = map_tensors(model_file, initial_model(loaded_task, seed=0, path=model_file))

        # Overwrite it with the tensors to measure, converted back to those dtypes.
        tensors, _ = read_tensors(path)
        widened = dict(tensors)
        for name, tensor in tensors.items():
            if name in initial_tensors and tensor.is_floating_point():
                widened[name] = tensor.to(initial_tensors[name].dtype)
        write_tensors(widened, model_file, read_layout(model_file).buffers, values_of(loaded_task))

        job = Job(
            id="measure",
            kind="evaluate",
            model=model_file,
            update=Path(folder) / "none",  # an evaluation writes no update
            train=Train(batch_size=256, micro_batch="auto"),
            mu=0.0,  # no proximal term
            metrics=("loss", "accuracy"),
            seed=0,
            round=0,
            client="export",
        )
        evaluation = run_job(loaded_task, job)

    if not evaluation.metrics:
        raise OperatorError("the task has no test data")
    return {name: total / count for name, (total, count) in evaluation.metrics.items()}


def _print_export(exported: Export, as_json: bool) -> None:
    """Print the size of a compressed file, and the metrics before and after if they were measured."""
    if as_json:
        return print_json(asdict(exported))

    size_ratio = exported.bytes / exported.original_bytes
    out.print(f"{plain(exported.version)} is in [bold]{plain(exported.file)}[/]: ", end="")
    out.print(f"{exported.bytes} bytes, {size_ratio:.2f} of the original's", end="")
    out.print(f", {exported.zeros:.1%} of the weights are zero" if exported.zeros else "")
    if exported.before:
        rows = ((name, exported.before[name], exported.after.get(name)) for name in exported.before)
        print_table("On the task's test data", ("", "original", "exported"), rows)

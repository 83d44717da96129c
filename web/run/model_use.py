"""The section of a model card on how to use the model: its inputs, its shared values, and code that predicts."""

import re
from collections.abc import Iterator, Sequence
from typing import Any

from murmur.protocol.library import library_of
from murmur.protocol.recipes.model_use import ModelInput, ModelUse
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.shared_values import SharedValue, parse_values
from murmur.protocol.tensors import Layout

MOST_LISTED = 200  # names of one value; the model's file has all


def use_section(file: str, profile: TaskProfile, layout: Layout | None) -> Iterator[str]:
    """Yield the section for a version's file of this name. `layout` is None if the file was deleted."""
    if layout and library_of(layout).folder:
        yield from library_section(layout)
        return

    values = parse_values(layout.shared) if layout else {}
    use = profile.use
    if layout is None or not (use or values):
        return
    yield "## How to use it"
    yield ""

    if use:
        yield from _describe_use(use)
    for name, value in values.items():
        yield f"- Shared value {_as_code(name)}: {_describe_value(value)}."
    yield ""
    if values:
        yield "**Prepare new data with these values, as the training did.** Otherwise, predictions are silently wrong."
        yield ""

    if use and _has_values_of(use, values):
        code = "\n".join(_predicting_code(file, use, profile.model_code, layout))
        fence = "`" * max(3, 1 + _longest_backticks(code))
        yield "This code was derived from the run's script, and reported by whoever made the first model."
        yield from ("", f"{fence}python", code, fence, "")
    elif values:
        yield f"`murmur.load_shared({file!r})` returns them by name."
        yield ""


def library_section(layout: Layout) -> Iterator[str]:
    """Yield the same for a version that has the folder of its library."""
    library = library_of(layout)
    assert library.folder is not None
    yield from ("## How to use it", "")
    if library.folder.base:
        yield f"- Base model: {_as_code(library.folder.base)}."
    if library.meaning.labels:
        yield f"- Classes, in the order of the outputs: {_listed(library.meaning.labels)}."
    for name, value in parse_values(layout.shared).items():
        yield f"- Shared value {_as_code(name)}, which `murmur.load_shared` reads: {_describe_value(value)}."

    yield from ("", "In the folder from the dashboard, or from `murmur model pull VERSION --out FOLDER`:", "")
    yield from ("```python", *library.folder.loading_code("."), "```", "")


def _has_values_of(use: ModelUse, values: dict[str, SharedValue]) -> bool:
    return {*use.estimators, *(use.mean_and_sd or ()), use.shared_classes} - {""} <= values.keys()


def _describe_use(use: ModelUse) -> Iterator[str]:
    for model_input in use.inputs:
        name = f" {_as_code(model_input.name)}" if model_input.name else ""
        yield f"- Input{name}: {model_input.dtype} of shape {_describe_shape(model_input.shape[1:])}."
    if use.columns:
        yield f"- Columns, in this order: {_listed(use.columns)}."
    yield f"- Output: shape {_describe_shape(use.outputs)}" + (f", before {use.activation}." if use.activation else ".")
    if use.classes:
        yield f"- Classes, in the order of the outputs: {_listed(use.classes)}."
    elif use.shared_classes:
        yield f"- Classes: those of {_as_code(use.shared_classes)}, in the order of the outputs."


def _describe_shape(sizes: Sequence[int | None]) -> str:
    return f"[{', '.join(['batch', *('any' if size is None else str(size) for size in sizes)])}]"


def _describe_value(value: SharedValue) -> str:
    """Say what a value is. `engine.shared.encoding` defines how it is stored."""
    notes = "".join(f"; {_as_text(str(note))}" for note in value.notes)
    match value.encoded:
        case {"dict": pairs} if value.is_estimator:
            return _describe_estimator(dict(pairs)) + notes
        case {"dict": pairs} | {"counter": pairs}:
            return f"a dict of {len(pairs):,} entries{notes}"
        case {"tensor": {"array": members}} | {"array": members} | {"tuple": members} | {"set": members} | members:
            is_flat = isinstance(members, list) and not any(isinstance(member, list | dict) for member in members)
            if is_flat:
                return _listed(members) + notes
            return ("an array" if isinstance(members, list | dict) else _listed([members])) + notes


def _describe_estimator(stored: dict[str, Any]) -> str:
    description = f"scikit-learn's {_as_code(stored['class'])}"
    if labels := dict(stored.get("fit", {}).get("dict", ())).get("labels"):
        return f"{description} with the classes {_listed(labels)}"
    columns = [column for column in stored.get("columns") or () if column is not None]
    return f"{description}, fitted to the columns {_listed(columns)}" if columns else description


def _predicting_code(file: str, use: ModelUse, model_code: str, layout: Layout) -> Iterator[str]:
    is_needed = {"murmur": bool(layout.shared), "numpy": use.raw_form != "unknown", "pandas": use.raw_form == "frame"}
    imports = [*(f"import {module}" for module, needed in is_needed.items() if needed), "import torch"]
    yield from (line for line in imports if line not in model_code.splitlines())
    yield "from safetensors.torch import load_model"
    yield model_code or "\nmodel = ...  # build it as the script does"
    yield ""

    yield f"FILE = {file!r}"
    if layout.base:
        yield "load_model(model, FILE, strict=False)  # the frozen weights are not in the file"
    elif any("/" in tensor.name for tensor in layout.tensors):
        yield "load_model(model, FILE, strict=False)  # the file also has the state of the run's algorithm"
    else:
        yield "load_model(model, FILE)"
    yield "model.eval()"
    if layout.shared:
        yield "shared = murmur.load_shared(FILE)"
    if use.columns and use.raw_form != "unknown":
        yield f"COLUMNS = {[*use.columns]!r}"
    yield from ("", "")
    yield from _predict_function(use, has_values=bool(layout.shared))


def _predict_function(use: ModelUse, *, has_values: bool) -> Iterator[str]:
    if use.raw_form == "unknown":
        parameters = [_parameter_of(place, model_input) for place, model_input in enumerate(use.inputs)]
        keywords = {model_input.name for model_input in use.inputs}
        arguments = [f"{name}={name}" if name in keywords else name for name in parameters]
        preparation = "the script's data set prepares them" + (", with the shared values" if has_values else "")
        yield "# This lacks the steps from raw data to tensors, such as a tokenizer. Copy them exactly from the script."
        yield "@torch.no_grad()"
        yield f"def predict({', '.join(parameters)}):"
        yield f'    """Takes a batch of tensors as {preparation}."""'
        yield f"    output = model({', '.join(arguments)})"
    else:
        first_step = next(iter(use.estimators or use.mean_and_sd or ()), "")
        yield f"# Rows are as the script passes them to {first_step!r}. Repeat any change that it makes before that."
        yield "@torch.no_grad()"
        yield "def predict(rows):"
        yield from (f"    {line}" for line in _preparation(use))
        yield f"    output = model(torch.tensor(x, dtype=torch.{use.inputs[0].dtype}))"

    if use.inputs[0].name:  # as a model of Hugging Face has
        yield "    output = getattr(output, 'logits', output)"
    if use.activation == "softmax":
        yield "    output = output.softmax(1)"
    elif use.activation == "sigmoid":
        yield "    output = output.sigmoid()"

    if use.activation == "softmax" and (use.classes or use.shared_classes):
        shared = f"shared[{use.shared_classes!r}]"
        classes = repr([*use.classes]) if use.classes else f"getattr({shared}, 'classes_', {shared})"
        yield f"    classes = {classes}"
        yield "    return [dict(zip(classes, row)) for row in output.tolist()]"
    else:
        yield "    return output.tolist()"


def _preparation(use: ModelUse) -> Iterator[str]:
    """Yield the lines that turn `rows` into the array `x`."""
    if use.raw_form == "texts":
        yield '"""Takes a list of texts."""'
        yield "x = rows"
    elif not use.columns:
        yield '"""Takes a list of rows, each with the values in the order of the script\'s table."""'
        yield "x = pandas.DataFrame(rows)" if use.raw_form == "frame" else "x = rows"
    else:
        yield '"""Takes a list of rows, each as a dict with all COLUMNS."""'
        if use.raw_form == "frame":
            yield "x = pandas.DataFrame(rows)[COLUMNS]"
        else:
            yield "x = [[row[name] for name in COLUMNS] for row in rows]"

    for name in use.estimators:
        yield f"x = shared[{name!r}].transform(x)"
    if use.mean_and_sd:
        mean, sd = (f"numpy.asarray(shared[{name!r}])" for name in use.mean_and_sd)
        yield f"x = (numpy.asarray(x, float) - {mean}) / {sd}"
    else:
        yield "x = numpy.asarray(x.toarray() if hasattr(x, 'toarray') else x, float)"


def _parameter_of(place: int, model_input: ModelInput) -> str:
    return model_input.name if model_input.name.isidentifier() else f"input_{place + 1}"


def _listed(names: Sequence[Any]) -> str:
    texts = [_as_code(f"{name:.6g}" if isinstance(name, float) else str(name)) for name in names[:MOST_LISTED]]
    return ", ".join(texts) + (f" and {len(names) - MOST_LISTED:,} more" if len(names) > MOST_LISTED else "")


def _as_code(text: str) -> str:
    """Return a user's text as code in Markdown, which stays text whatever it has."""
    text = " ".join(text.splitlines()) or " "
    fence = "`" * (1 + _longest_backticks(text))
    return f"{fence} {text} {fence}" if "`" in text else f"`{text}`"


def _as_text(text: str) -> str:
    return re.sub(r"([\\`*_~<>\[\]&!])", r"\\\1", " ".join(text.split()))


def _longest_backticks(text: str) -> int:
    return max(map(len, re.findall("`+", text)), default=0)

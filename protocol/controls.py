"""The layouts of control variates: one tensor `control/<parameter>` for each parameter, with its mean gradient.

A task's SCAFFOLD keeps them in the version's file. `auto` and a script's SCAFFOLD have a separate file, so their
versions are ordinary models.
"""

from collections.abc import Collection
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

from .methods import Method
from .tensors import FLOATS, LARGE_MODEL, Layout, TensorSpec, read_layout

CONTROL = "control/"
# In the separate file. The first two have one value for each control variate.
GAINS = CONTROL + ".gains"  # the value that a constant gradient of 1 would give the control variate
USERS = CONTROL + ".users"  # if the server derives it: the share of the weight whose sites have trained its parameter
_UNUSED = TensorSpec("pooled_examples", "I64", ())  # only in the files that release 0.7.0 has stored


def controls(layout: Layout) -> tuple[TensorSpec, ...]:
    """Return the control variates in a version of this layout."""
    return tuple(spec for spec in layout.tensors if spec.name.startswith(CONTROL) and spec.name in layout.buffers)


@lru_cache(maxsize=2)  # needed several times in each round, like the layouts below
def controls_for(model: Layout) -> tuple[TensorSpec, ...]:
    """Return a control variate for each parameter: F32, or F64 if the parameter is."""
    return tuple(
        replace(spec, name=CONTROL + spec.name, dtype="F64" if spec.dtype == "F64" else "F32")
        for spec in model.tensors
        if spec.dtype in FLOATS and spec.name not in model.buffers
    )


def with_controls(model: Layout) -> Layout:
    """Return a model's layout with SCAFFOLD's control variates."""
    return _with_buffers(model, controls_for(model))


def version_layout(method: Method, model: Layout) -> Layout:
    """Return the layout of a new run's versions."""
    return with_controls(model) if method.has_controls_in_version else model


@lru_cache(maxsize=2)
def sent_layout(method: Method, version: Layout) -> Layout:
    """Return the layout of the tensors that a site sends after training a version of this layout."""
    if method.has_controls_file:
        variates = () if method.derives_controls else controls_for(version)
        return _with_buffers(version, (*variates, *_descriptions(method, version)))
    if not method.derives_controls:
        return version

    derived = {spec.name for spec in controls(version)}
    model_tensors = tuple(spec for spec in version.tensors if spec.name not in derived)
    return replace(version, tensors=model_tensors, buffers=version.buffers - derived)


@lru_cache(maxsize=2)
def controls_file(method: Method, model: Layout) -> Layout:
    """Return the layout of the separate file, which sites download with each version after the first.

    For a large model, `auto` has bfloat16 there, and in what a site keeps of its correction. The error of 0.2 % fades.
    """
    variates = controls_for(model)
    if method.repeats_data and model.float_numel >= LARGE_MODEL:
        variates = tuple(replace(spec, dtype="BF16") if spec.dtype == "F32" else spec for spec in variates)
    return Layout((*variates, *_descriptions(method, model)))


def read_controls_layout(method: Method, model: Layout, file: Path) -> Layout:
    """Return the layout that a separate file must have, given the control variates that it omits."""
    stored = read_layout(file)
    omitted = {spec.name for spec in controls_for(model)} - {spec.name for spec in stored.tensors}
    layout = without_controls(controls_file(method, model), omitted)
    return Layout((*layout.tensors, _UNUSED)) if _UNUSED in stored.tensors else layout


def largest_controls_bytes(method: Method, model: Layout) -> int:
    """Return the size that no separate file exceeds."""
    return Layout((*controls_file(method, model).tensors, _UNUSED)).file_bytes


def without_controls(file: Layout, names: Collection[str]) -> Layout:
    """Return the layout of a separate file that omits these control variates, because they are zero."""
    return Layout(tuple(spec for spec in file.tensors if spec.name not in names))


def download_bytes(method: Method, version: Layout) -> int:
    """Return what a site downloads for a usual round, if it gets the whole version."""
    controls_bytes = controls_file(method, version).file_bytes if method.has_controls_file else 0
    return version.file_bytes + controls_bytes


def _descriptions(method: Method, model: Layout) -> tuple[TensorSpec, ...]:
    names = (GAINS, USERS) if method.derives_controls else (GAINS,)
    shape = (len(controls_for(model)),)
    return tuple(TensorSpec(name, "F32", shape) for name in names)


def _with_buffers(layout: Layout, added: tuple[TensorSpec, ...]) -> Layout:
    return replace(layout, tensors=(*layout.tensors, *added), buffers=layout.buffers | {spec.name for spec in added})

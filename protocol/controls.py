"""The layouts of control variates: one tensor `control/<parameter>` for each parameter, with its mean gradient.

SCAFFOLD keeps them in the version's file. `auto` has a separate file, so its versions are ordinary models.
"""

from __future__ import annotations

from dataclasses import replace

from .tensors import FLOATS, Layout, TensorSpec

CONTROL = "control/"
GAINS = CONTROL + ".gains"  # of `auto`: for each control variate, the value that a constant gradient of 1 would give it
POOLED_EXAMPLES = "pooled_examples"  # in the file of `auto`: the examples of all sites, rounded down


def controls(layout: Layout) -> tuple[TensorSpec, ...]:
    """Return the control variates in a version of this layout."""
    return tuple(spec for spec in layout.tensors if spec.name.startswith(CONTROL) and spec.name in layout.buffers)


def controls_for(model: Layout) -> tuple[TensorSpec, ...]:
    """Return a control variate for each parameter: F32, or F64 if the parameter is."""
    return tuple(
        replace(spec, name=CONTROL + spec.name, dtype="F64" if spec.dtype == "F64" else "F32")
        for spec in model.tensors
        if spec.dtype in FLOATS and spec.name not in model.buffers
    )


def auto_controls_for(model: Layout) -> tuple[TensorSpec, ...]:
    """Return what a site of `auto` sends besides its update."""
    variates = controls_for(model)
    return (*variates, TensorSpec(GAINS, "F32", (len(variates),)))


def with_controls(layout: Layout) -> Layout:
    """Return a model's layout with SCAFFOLD's control variates."""
    return _with_buffers(layout, controls_for(layout))


def with_auto_controls(layout: Layout) -> Layout:
    return _with_buffers(layout, auto_controls_for(layout))


def _with_buffers(layout: Layout, added: tuple[TensorSpec, ...]) -> Layout:
    return replace(layout, tensors=(*layout.tensors, *added), buffers=layout.buffers | {spec.name for spec in added})


def controls_file(model: Layout) -> Layout:
    """Return the layout of the file that the sites of `auto` download with each version after the first."""
    return Layout((*auto_controls_for(model), TensorSpec(POOLED_EXAMPLES, "I64", ())))

"""The layouts of control variates: one tensor `control/<parameter>` for each parameter, with its mean gradient.

SCAFFOLD keeps them in the version's file. `auto` has a separate file, so its versions are ordinary models.
"""

from __future__ import annotations

from dataclasses import replace

from .tensors import FLOATS, Layout, TensorSpec

CONTROL = "control/"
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


def with_controls(layout: Layout) -> Layout:
    """Return a model's layout with its control variates as buffers."""
    added = controls_for(layout)
    return replace(layout, tensors=(*layout.tensors, *added), buffers=layout.buffers | {spec.name for spec in added})


def controls_file(model: Layout) -> Layout:
    """Return the layout of the file that the sites of `auto` download with each version after the first."""
    return Layout((*controls_for(model), TensorSpec(POOLED_EXAMPLES, "I64", ())))

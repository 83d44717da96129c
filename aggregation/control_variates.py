"""The tensors in a version's file that don't belong to the model, and a run's first version.

SCAFFOLD's control variates are in the version's file, as one tensor `control/<parameter>` per parameter: the server's
c, initially zero. They are buffers of its layout, so the server's step adds the clients' mean to them, and masks,
manifests and checkpoints treat them like any other tensor. Only numpy is needed here.
"""

import hashlib
from dataclasses import replace
from pathlib import Path

import numpy as np

from murmur.protocol.algorithms import SENT
from murmur.protocol.controls import CONTROL, controls, version_layout, with_controls
from murmur.protocol.methods import Method
from murmur.protocol.tensors import DTYPES, Layout, TensorSpec, map_file, write_file

COMPILED = "_orig_mod."  # in the names of a module wrapped by `torch.compile`
EXTRAS = (CONTROL, SENT)  # prefixes of tensors that do not belong to the model


def extras(layout: Layout) -> tuple[TensorSpec, ...]:
    """Return the tensors of a version that do not belong to the model: control variates, and an algorithm's."""
    return tuple(spec for spec in layout.tensors if spec.name.startswith(EXTRAS) and spec.name in layout.buffers)


def with_extras(model: Layout, version: Layout) -> Layout:
    """Return the model's layout with a version's extras: control variates that fit the model, others unchanged."""
    layout = with_controls(model) if controls(version) else model
    sent = tuple(spec for spec in extras(version) if not spec.name.startswith(CONTROL))
    return replace(layout, tensors=(*layout.tensors, *sent), buffers=layout.buffers | {spec.name for spec in sent})


def without_extras(layout: Layout) -> Layout:
    """Return the layout of the model alone."""
    extra_names = {spec.name for spec in extras(layout)}
    model_tensors = tuple(spec for spec in layout.tensors if spec.name not in extra_names)
    return replace(layout, tensors=model_tensors, buffers=layout.buffers - extra_names)


def sha256_without_extras(version: Path, layout: Layout) -> str:
    """Return the SHA-256 that a file with only the version's model, and without notes in its header, would have."""
    model_layout = without_extras(layout).without_notes()
    arrays = map_file(version, layout)
    digest = hashlib.sha256(model_layout.header())
    for spec in model_layout.tensors:
        digest.update(arrays[spec.name].reshape(-1).data)
    return digest.hexdigest()


def first_version(model: Path, layout: Layout, method: Method, out: Path) -> bool:
    """Write a run's first version to `out` if it differs from the initial model, and return whether it does.

    Another run's extra tensors are removed: this run's clients have no control variates yet, and SCAFFOLD's start at
    zero. Names created by `torch.compile` are changed to those of the original model. `layout` is that of `model`.
    """
    model_layout = without_extras(layout)
    new_names = {spec.name: spec.name.replace(COMPILED, "") for spec in model_layout.tensors}
    new_layout = replace(
        model_layout,
        tensors=tuple(replace(spec, name=new_names[spec.name]) for spec in model_layout.tensors),
        buffers=frozenset(new_names[name] for name in model_layout.buffers),
    )
    new_layout = version_layout(method, new_layout)
    if new_layout == layout and not controls(layout):
        return False

    arrays = map_file(model, layout)
    zeros = {spec.name: np.zeros(spec.shape, DTYPES[spec.dtype]) for spec in controls(new_layout)}
    renamed = {new_name: arrays[old_name] for old_name, new_name in new_names.items()}
    write_file(out, renamed | zeros, new_layout)
    return True

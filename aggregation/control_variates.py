"""The server's part in SCAFFOLD and FedNova: additional tensors in a version's file, and scaling of the mean update.

SCAFFOLD's control variates are in the version's file, as one tensor `control/<parameter>` per parameter: the server's
c, initially zero. They are buffers of its layout, so the server's step adds the clients' mean to them, and masks,
manifests and checkpoints treat them like any other tensor. Only numpy is needed here.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from murmur.protocol.algorithms import SENT
from murmur.protocol.errors import BadUpdate
from murmur.protocol.recipe_sections import Strategy
from murmur.protocol.tensors import DTYPES, FLOATS, Layout, TensorSpec, map_file, write_file

Array = np.ndarray[Any, Any]
CONTROL = "control/"
COMPILED = "_orig_mod."  # in the names of a module wrapped by `torch.compile`
EXTRAS = (CONTROL, SENT)  # prefixes of tensors that do not belong to the model


def controls(layout: Layout) -> tuple[TensorSpec, ...]:
    """The control variates in a version of this layout."""
    return tuple(t for t in layout.tensors if t.name.startswith(CONTROL) and t.name in layout.buffers)


def extras(layout: Layout) -> tuple[TensorSpec, ...]:
    """Tensors of a version's layout that do not belong to the model: control variates, and those of an algorithm."""
    return tuple(t for t in layout.tensors if t.name.startswith(EXTRAS) and t.name in layout.buffers)


def with_extras(model: Layout, version: Layout) -> Layout:
    """The layout of a version with this model. Control variates match it; an algorithm's tensors are unchanged."""
    found = with_controls(model) if controls(version) else model
    sent = tuple(t for t in extras(version) if not t.name.startswith(CONTROL))
    return replace(found, tensors=(*found.tensors, *sent), buffers=found.buffers | {t.name for t in sent})


def without_extras(layout: Layout) -> Layout:
    """The layout of the model alone."""
    names = {t.name for t in extras(layout)}
    kept = tuple(t for t in layout.tensors if t.name not in names)
    return replace(layout, tensors=kept, buffers=layout.buffers - names)


def with_controls(layout: Layout) -> Layout:
    """The layout of a model with a control variate for each parameter: F32, or F64 if the parameter is."""
    added = tuple(
        replace(t, name=CONTROL + t.name, dtype="F64" if t.dtype == "F64" else "F32")
        for t in layout.tensors
        if t.dtype in FLOATS and t.name not in layout.buffers
    )
    return replace(layout, tensors=(*layout.tensors, *added), buffers=layout.buffers | {t.name for t in added})


def first_version(model: Path, layout: Layout, strategy: Strategy, out: Path) -> bool:
    """Write a run's first version to `out` if it differs from the initial model; returns whether it does.

    Another run's control variates are removed, because this run's clients have none yet; SCAFFOLD's start at zero.
    Names created by `torch.compile` are changed to those of the original model.
    """
    own = without_extras(layout)
    names = {t.name: t.name.replace(COMPILED, "") for t in own.tensors}
    tensors = tuple(replace(t, name=names[t.name]) for t in own.tensors)
    alone = replace(own, tensors=tensors, buffers=frozenset(names[name] for name in own.buffers))
    wanted = with_controls(alone) if strategy.name == "scaffold" else alone
    if wanted == layout and not controls(layout):
        return False
    given = map_file(model, layout)
    zeros = {t.name: np.zeros(t.shape, DTYPES[t.dtype]) for t in controls(wanted)}
    write_file(out, {name: given[before] for before, name in names.items()} | zeros, wanted)
    return True


def rescale(
    mean: Mapping[str, Array],
    layout: Layout,
    strategy: Strategy,
    *,
    summed: int,
    steps: tuple[float, float] = (0.0, 0.0),
) -> None:
    """Convert the mean of the clients' updates to the server's step, in place; also some of its tensors, or pieces.

    layout: of the version. summed: updates in the mean.
    steps: the sums over clients of weight * effective steps and of weight.
    SCAFFOLD: the control variates change by |S| / N of their mean, the share of clients that took part.
    FedNova: clients send their updates per effective step; the parameters change by the mean times the mean number of
    steps. If there were no steps, because fp16 can overflow in each, the updates are zero. Raises BadUpdate if clients
    did not report their steps.
    Source: Karimireddy et al. 2020, algorithm 1, arXiv:1910.06378; Wang et al. 2020, section 4, arXiv:2007.07481.
    """
    if strategy.name == "scaffold" and strategy.population:
        for name in (name for name in mean if name.startswith(CONTROL) and name in layout.buffers):
            mean[name][...] *= min(1.0, summed / strategy.population)
    if strategy.name == "fednova":
        total, weight = steps
        if not (total >= 0 and weight > 0):
            raise BadUpdate(f"the clients took {total:g} effective steps together: their updates cannot be scaled")
        for name, values in mean.items():
            if values.dtype.kind == "f" and name not in layout.buffers:
                values[...] *= total / weight

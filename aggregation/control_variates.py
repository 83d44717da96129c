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
from murmur.protocol.controls import CONTROL, controls, with_controls
from murmur.protocol.errors import BadUpdate
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.tensors import DTYPES, Layout, TensorSpec, map_file, write_file

Array = np.ndarray[Any, Any]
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


def first_version(model: Path, layout: Layout, strategy: Strategy, out: Path) -> bool:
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
    if strategy.name == "scaffold":
        new_layout = with_controls(new_layout)
    if new_layout == layout and not controls(layout):
        return False

    arrays = map_file(model, layout)
    zeros = {spec.name: np.zeros(spec.shape, DTYPES[spec.dtype]) for spec in controls(new_layout)}
    renamed = {new_name: arrays[old_name] for old_name, new_name in new_names.items()}
    write_file(out, renamed | zeros, new_layout)
    return True


def rescale(
    mean: Mapping[str, Array],
    layout: Layout,
    strategy: Strategy,
    *,
    summed: int,
    weight: float = 0.0,
    steps: tuple[float, float] = (0.0, 0.0),
) -> None:
    """Scale the mean of the clients' updates in place, as SCAFFOLD or FedNova require. Other strategies leave it.

    SCAFFOLD: the control variates change by |S| / N of their mean, the share of clients that took part. If the
    total weight of all clients is known, the share is that of the weight, so c stays the weighted mean of all c_i.
    FedNova: clients send their updates per effective step, so the parameters change by the mean times the mean number
    of steps. If there were no steps, because fp16 can overflow in each, the updates are zero.

    Source: Karimireddy et al. 2020, algorithm 1, arXiv:1910.06378; Wang et al. 2020, section 4, arXiv:2007.07481.

    Args:
        mean: All or some of the mean's tensors, or pieces of them, by name.
        layout: The version's layout.
        strategy: The recipe's strategy. Its `population` is N; 0 means that all clients take part.
        summed: |S|, the number of updates in the mean.
        weight: The sum of their weights.
        steps: The sums over the clients of weight * effective steps, and of weight.

    Raises:
        BadUpdate: FedNova's clients did not report their steps.
    """
    if strategy.name == "scaffold" and strategy.population:
        share = weight / strategy.population_weight if strategy.population_weight else summed / strategy.population
        for name in mean:
            if name.startswith(CONTROL) and name in layout.buffers:
                mean[name][...] *= min(1.0, share)

    if strategy.name == "fednova":
        weighted_steps, steps_weight = steps
        if not (weighted_steps >= 0 and steps_weight > 0):
            raise BadUpdate(
                f"the clients took {weighted_steps:g} effective steps together: their updates cannot be scaled"
            )
        for name, values in mean.items():
            if values.dtype.kind == "f" and name not in layout.buffers:
                values[...] *= weighted_steps / steps_weight

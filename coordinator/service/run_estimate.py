"""Estimates a run before it starts: bytes, clients, epsilon."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from murmur.aggregation.control_variates import with_controls
from murmur.privacy.auxiliary import Block
from murmur.privacy.dp.plan import event_of, view_of
from murmur.privacy.terms import with_tensors
from murmur.protocol.algorithms import CustomAlgorithm
from murmur.protocol.memory import worker_bytes
from murmur.protocol.messages import OF_TRAINING, TRAIN_LOSS
from murmur.protocol.recipe import Recipe
from murmur.protocol.tensors import Layout, masked_layout
from murmur.protocol.thresholds import fewest
from murmur.protocol.views import RunEstimate


def estimate(recipe: Recipe, model: Layout, there: Sequence[str], custom: CustomAlgorithm | None = None) -> RunEstimate:
    """The estimate of a run. model: its initial model; there: the available clients.

    custom: the recipe's custom algorithm, if it runs at the sites.
    """
    version = with_controls(model) if recipe.strategy.name == "scaffold" else model
    asked = min(recipe.asked or len(there), len(there))
    needed = max(recipe.cohort.min, 1)
    if recipe.secure.on and asked >= needed and not recipe.secure.groups:
        needed = fewest(asked, *recipe.mask_graph(asked), needed)
    privacy = None
    if recipe.dp.of_clients:
        privacy = view_of(recipe, [replace(event_of(recipe.dp_of_round()), count=recipe.rounds)])
    return RunEstimate(
        worker_bytes=worker_bytes(recipe, version),
        rounds=recipe.rounds,
        download_bytes=version.file_bytes,
        upload_bytes=_upload(recipe, custom.upload(version) if custom else version).file_bytes,
        needed=needed,
        asked=recipe.asked if recipe.cohort.asked else 0,
        online=len(there),
        privacy=privacy,
    )


def _upload(recipe: Recipe, version: Layout) -> Layout:
    if not recipe.secure.on:
        return version.update(recipe.train.wire)
    trained = OF_TRAINING if recipe.strategy.name == "fednova" else (TRAIN_LOSS,)
    block = Block(metrics=(*trained, *recipe.metrics), integers=version.integer_numel, long=True)
    block = block if recipe.dp.of_clients else with_tensors(block, version)
    return masked_layout(version.float_numel, block.size, recipe.secure.ring_bits)

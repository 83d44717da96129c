"""Estimates a run before it starts: bytes, clients, epsilon."""

from collections.abc import Sequence
from dataclasses import replace

from murmur.privacy.auxiliary import Block
from murmur.privacy.dp.plan import event_of, view_of
from murmur.privacy.fixed_point import SCALED_BITS
from murmur.privacy.scaled import fits_scaled_ring, may_scale
from murmur.privacy.terms import with_tensors
from murmur.protocol.algorithms import CustomAlgorithm
from murmur.protocol.controls import download_bytes, sent_layout, version_layout
from murmur.protocol.memory import SITE_RESERVE_BYTES, site_needs, worker_bytes
from murmur.protocol.messages import training_metrics
from murmur.protocol.open_metrics import OPEN_METRICS, PLACES
from murmur.protocol.recipe import Recipe
from murmur.protocol.tensors import Layout, masked_layout
from murmur.protocol.thresholds import min_remaining_clients
from murmur.protocol.views import RunEstimate


def estimate(
    recipe: Recipe,
    model: Layout,
    online: Sequence[str],
    custom: CustomAlgorithm | None = None,
    *,
    is_script: bool = False,
) -> RunEstimate:
    """Estimate a run's traffic, its memory and disk, the clients it needs and its privacy cost.

    Args:
        recipe: The run's settings.
        model: The layout of the initial model.
        online: The clients that could take part now.
        custom: The recipe's custom algorithm, if it runs at the sites.
        is_script: Whether the sites train with a script.
    """
    version = version_layout(recipe.method, model)
    sent = custom.upload(version) if custom else sent_layout(recipe.method, version)

    cohort_size = min(recipe.asked or len(online), len(online))  # 0 asks all that are online
    min_clients = max(recipe.cohort.min, 1)
    if recipe.secure.on and cohort_size >= min_clients and not recipe.secure.groups:
        # Unmasking may need more clients than the recipe's minimum.
        degree, threshold = recipe.mask_graph(cohort_size)
        min_clients = min_remaining_clients(cohort_size, degree, threshold, min_clients)

    privacy = None
    if recipe.dp.of_clients:  # client-level differential privacy
        # The cost of one noisy sum, repeated for each round.
        event = replace(event_of(recipe.dp_of_round()), count=recipe.rounds)
        privacy = view_of(recipe, [event])

    at_site = site_needs(recipe.method, version.file_bytes, model.update().file_bytes, is_script=is_script)
    return RunEstimate(
        site_memory_bytes=at_site.memory_bytes,
        site_disk_bytes=at_site.disk_bytes + SITE_RESERVE_BYTES,
        worker_bytes=worker_bytes(recipe, sent if recipe.method.has_controls_file else version),
        rounds=recipe.rounds,
        download_bytes=download_bytes(recipe.method, version),
        upload_bytes=_upload_layout(recipe, sent, cohort_size).file_bytes,
        needed=min_clients,
        # Without a cohort size, report 0 (all online), although a masked run is then limited by its ring.
        asked=recipe.asked if recipe.cohort.asked else 0,
        online=len(online),
        privacy=privacy,
    )


def _upload_layout(recipe: Recipe, version: Layout, cohort_size: int) -> Layout:
    """Return the layout of a client's upload. A masked one has an auxiliary block with metrics and integers.

    It is that of a usual round: the first masked one may have more bits.
    """
    if not recipe.secure.on:
        return version.update(recipe.train.wire)

    metrics = (*training_metrics(recipe.method), *recipe.metrics, *(PLACES if OPEN_METRICS in recipe.metrics else ()))
    block = Block(metrics=metrics, integers=version.integer_numel, long=True)
    if not recipe.dp.of_clients:
        block = with_tensors(block, version)
    if may_scale(recipe, version) and fits_scaled_ring(cohort_size):
        return masked_layout(version.float_numel, replace(block, has_checksum=True).size, SCALED_BITS)
    return masked_layout(version.float_numel, block.size, recipe.secure.ring_bits)

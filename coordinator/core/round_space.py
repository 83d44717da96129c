"""The space that the rest of a round needs in the model store. A run is paused without it, and resumed with it."""

import logging
from contextlib import suppress

from murmur.protocol.errors import Conflict, StorageDenied, StorageFull
from murmur.protocol.messages import Kind

from ..blobs import Blobs
from ..store import Store
from ..store.attempts import Attempt

log = logging.getLogger(__name__)

SERVER_STATE_MODELS = 2  # Adam's moments, the largest usual state of a server


def require_round_space(store: Store, blobs: Blobs, attempt: Attempt) -> None:
    """Raise StorageFull unless an attempt's missing updates and its result fit."""
    size = round_bytes(store, attempt)
    try:
        blobs.require(size)
    except StorageFull:  # only then is it worth looking at each upload
        received_bytes = sum(map(blobs.part_size, store.storage.awaited_parts(attempt.key)))
        blobs.require(size - received_bytes)


def round_bytes(store: Store, attempt: Attempt) -> int:
    """Return the size of an attempt's result and missing updates. Theirs is known once a site has announced its own."""
    return store.storage.awaited_upload_bytes(attempt.key) + _result_bytes(attempt)


def pause_for_storage(store: Store, run: str, error: StorageFull | StorageDenied) -> None:
    """Pause a run because the storage is full or denies access; it resumes automatically afterwards."""
    with suppress(Conflict):  # it has just ended
        if store.runs.pause(run, error.detail):
            log.error("run paused", extra={"run": run, "why": error.detail})


def _result_bytes(attempt: Attempt) -> int:
    """Return the size of the next version with its change, and of any mean gradient and state of the server."""
    if attempt.kind != Kind.TRAIN:
        return 0

    strategy = attempt.recipe.strategy
    models = 3 if attempt.recipe.method.has_controls_file else 2
    if strategy.server != "SGD" or strategy.server_options or strategy.custom or strategy.flower:
        models += SERVER_STATE_MODELS
    return models * attempt.base_bytes

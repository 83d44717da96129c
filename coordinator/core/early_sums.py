"""Adds masked uploads as they arrive, so that a round of many sites has little left to add after its last one.

A sum of masked uploads has the form of one, and is as unreadable. It only saves time: the uploads stay until the round
commits, and sums in a ring are exact in any order. So whenever it is lost or doesn't fit, they are added instead.
"""

import logging
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path

from murmur.aggregation.pieces import PIECE
from murmur.aggregation.weighted_sum import ring_sum
from murmur.privacy.context import Context
from murmur.protocol.messages import Kind
from murmur.protocol.system.files import sync_file
from murmur.protocol.tensors import masked_layout, read_layout
from murmur.protocol.wire import pack_ring

from ..blobs import Blobs
from ..store import Store
from ..store.attempts import Attempt, EarlySum, Key
from . import masked_round
from .round_space import round_bytes

log = logging.getLogger(__name__)

LEAST_MODEL_BYTES = 1 << 24  # the upload for a smaller model is added within a few milliseconds
LEAST_UPLOADS = 4  # at a time. Reading and writing the sum costs about as much as adding three of them


@dataclass(slots=True)
class _Progress:
    """The newest job of an attempt, which will have added these clients. `files` deletes the sum."""

    files: ExitStack = field(default_factory=ExitStack)
    clients: frozenset[str] = frozenset()
    job: Future[Path] | None = None


class EarlySums:
    """The conductor's sums of the attempts that are still collecting. One thread computes them."""

    def __init__(self, store: Store, blobs: Blobs, on_done: Callable[[], None]) -> None:
        self._store = store
        self._blobs = blobs
        self._on_done = on_done
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="early sum")
        self._progress: dict[Key, _Progress] = {}

    def add_arrived(self, head: Attempt, uploads: int) -> None:
        """Begin to add the new ones among an attempt's uploads, if that pays off. `head` may lack its clients."""
        if not head.threshold or head.kind != Kind.TRAIN or head.base_bytes < LEAST_MODEL_BYTES:
            return
        progress = self._progress.setdefault(head.key, _Progress())
        if uploads - len(progress.clients) < LEAST_UPLOADS or self.is_adding(head.key):
            return

        attempt = self._store.rounds.load(head.key)
        new_parts = [part for part in attempt.uploaded if part.client not in progress.clients]
        updates = [part.update or "" for part in new_parts]
        progress.job = self._thread.submit(self._add, attempt, updates, progress.job, progress.files)
        progress.job.add_done_callback(lambda _: self._on_done())
        progress.clients |= {part.client for part in new_parts}

    def is_adding(self, key: Key) -> bool:
        job = self._progress.get(key, _Progress()).job
        return job is not None and not job.done()

    def attach_to(self, attempt: Attempt) -> Attempt:
        """Return an attempt with its early sum, if it has one and all updates in that sum still count."""
        progress = self._progress.get(attempt.key, _Progress())
        if progress.job is None or not progress.clients <= {part.client for part in attempt.uploaded}:
            return attempt
        if error := progress.job.exception():
            log.info("uploads not added early", extra={"run": attempt.key.run, "why": str(error)})
            return attempt

        path = progress.job.result()
        if not path.exists():  # garbage collection has taken it during a long wait
            return attempt
        return replace(attempt, early_sum=EarlySum(path, progress.clients))

    def keep_only(self, keys: Collection[Key]) -> None:
        """Delete the sums of all other attempts, each after its current job."""
        for key in self._progress.keys() - keys:
            self._thread.submit(self._progress.pop(key).files.close)

    def _add(self, attempt: Attempt, updates: Sequence[str], earlier: Future[Path] | None, files: ExitStack) -> Path:
        """Add these blobs to the file of the earlier job, or to a new one, and return it. An earlier error repeats."""
        context = masked_round.context(attempt, read_layout(self._blobs.path(attempt.base)))
        uploads = [*map(self._blobs.path, updates)]
        if earlier is not None:
            path = earlier.result()
            _write_sum([path, *uploads], context, path)
            return path

        self._blobs.require(uploads[0].stat().st_size + round_bytes(self._store, attempt))
        path = files.enter_context(self._blobs.new())
        path.touch()
        _write_sum(uploads, context, path)
        return path


def _write_sum(uploads: Sequence[Path], context: Context, path: Path) -> None:
    """Overwrite a file, which may be one of the uploads, with their sum."""
    form = (context.dim, context.aux, context.ring_bits)
    _, block = ring_sum(uploads, *form, span=range(0))
    with path.open("r+b") as file:
        file.write(masked_layout(*form).header())
        for start in range(0, context.dim, 4 * PIECE):
            piece, _ = ring_sum(uploads, *form, span=range(start, min(start + 4 * PIECE, context.dim)), threads=1)
            file.write(pack_ring(piece, context.ring_bits).data)
        file.write(block.data)
    sync_file(path)  # only this would show a failed write

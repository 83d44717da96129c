"""Hashes the rows of a data set, by which its site notices which of them have changed."""

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from time import monotonic
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader, get_worker_info

from murmur.protocol.row_hashes import MAX_ROWS, Rows

from ..compute.devices import CPU, default_device
from ..compute.randomness import RandomState, seed_all
from ..compute.raw_bytes import raw_bytes
from ..compute.snapshot import Snapshot
from ..compute.undo import States, untraced
from ..task.task import report_progress
from .digests import NOT_COMPARABLE, digest_of, has_unknown_parts
from .sources import Stream, as_tensors, is_map_style
from .state import DataState, data_parts
from .worker_generators import generators_of, reset_generator

TENSOR_ROWS_AT_ONCE = 256
EXAMPLES_AT_ONCE = 32
SAMPLE = 16  # rows that are read twice
LINE_EVERY_S = 10.0


class Workers(NamedTuple):
    """A loader's `num_workers` and `worker_init_fn`."""

    number: int = 0
    initialize: Callable[[int], None] | None = None


NO_WORKERS = Workers()


def hash_dataset(
    dataset: Any, examples: int, key: str, *, workers: Workers = NO_WORKERS, expected: Rows | None = None
) -> Rows:
    """Return the rows of a data set, and leave no trace in it. Examples that can't be compared are only counted.

    If it has just been hashed, and should now have the `expected` rows, a sample of them is enough.
    """
    if isinstance(dataset, Stream) or not is_map_style(dataset) or not 0 < len(dataset) <= MAX_ROWS:
        return Rows(examples)

    reader = _Reader(dataset)
    secret = bytes.fromhex(key)
    sample = np.unique(np.linspace(0, len(dataset) - 1, SAMPLE, dtype=np.int64)).tolist()

    def has_same_sample(rows: Rows) -> bool:
        contents = reader.read_all(sample, workers)
        return np.array_equal(Rows.of(contents, len(sample), secret).hashes, rows.hashes[sample])

    data_state = DataState(data_parts("train", dataset))
    state = States(RandomState(default_device()), data_state, Snapshot(reader.generators))
    with untraced(state), suppress(Exception):  # the training reports an example that can't be read
        if expected and expected.content and expected.examples == len(dataset) and has_same_sample(expected):
            return Rows(expected.examples, expected.content)

        contents = reader.read_all(range(len(dataset)), workers)
        rows = Rows.of(_with_progress(contents, len(dataset)), len(dataset), secret)
        if has_same_sample(rows) and reader.tells_apart(rows):
            return rows
    return Rows(len(dataset))


class _Reader:
    """Gives the bytes of rows. All random generators start anew for each, so that augmentations change nothing."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset
        self._storage = as_tensors(dataset)
        self.generators = [] if self._storage else generators_of(dataset)
        self._has_unknown_parts = False

    def read_all(self, rows: Sequence[int], workers: Workers) -> Iterator[bytes]:
        if self._storage:
            yield from self._tensor_rows(*self._storage, rows)
            return

        parts = [rows[first : first + EXAMPLES_AT_ONCE] for first in range(0, len(rows), EXAMPLES_AT_ONCE)]
        results: Iterable[tuple[list[bytes], bool]] = map(self._read, parts)
        if workers.number:
            results = self._in_workers(parts, workers)
        for digests, has_unknown in results:
            self._has_unknown_parts |= has_unknown
            yield from digests

    def tells_apart(self, rows: Rows) -> bool:
        """Return False if the hashes may be of the labels alone, or if each example is drawn at random."""
        different = len(np.unique(rows.hashes))
        if self._has_unknown_parts:
            return 2 * different > rows.examples
        return different > 1 or self._storage is not None or rows.examples == 1

    def _in_workers(self, parts: Any, workers: Workers) -> Iterable[Any]:
        def initialize(number: int) -> None:
            object.__setattr__(get_worker_info(), "dataset", self._dataset)  # the loader's own function may look there
            if workers.initialize:
                workers.initialize(number)

        return DataLoader(
            parts,
            batch_size=None,
            collate_fn=self._read,
            num_workers=min(workers.number, len(parts)),
            worker_init_fn=initialize,
            multiprocessing_context="fork",  # a new interpreter can't import the data set's class
        )

    def _read(self, rows: Sequence[int]) -> tuple[list[bytes], bool]:
        device = CPU if get_worker_info() else default_device()
        digests: list[bytes] = []
        example = None
        for row in rows:
            seed_all(0, device)
            for generator in self.generators:
                reset_generator(generator)
            example = self._dataset[row]
            digests.append(digest_of(example))
            report_progress()

        if NOT_COMPARABLE in digests:
            raise TypeError("the example has no values that can be compared")
        return digests, has_unknown_parts(example)

    @staticmethod
    def _tensor_rows(
        tensors: Sequence[torch.Tensor], selected: torch.Tensor | None, rows: Sequence[int]
    ) -> Iterator[bytes]:
        for first in range(0, len(rows), TENSOR_ROWS_AT_ONCE):
            places = torch.tensor(rows[first : first + TENSOR_ROWS_AT_ONCE], device="cpu")
            places = places if selected is None else selected[places]
            parts = [tensor.detach()[places.to(tensor.device)].cpu() for tensor in tensors]
            table = torch.cat([raw_bytes(part).reshape(len(places), -1) for part in parts], 1)
            yield from (row.tobytes() for row in table.numpy())


def _with_progress(contents: Iterable[bytes], total: int) -> Iterator[bytes]:
    """Keep the site in its round, and show in its log how far the hashing is."""
    shown_at = monotonic()
    for done, content in enumerate(contents):
        yield content
        if done % EXAMPLES_AT_ONCE:
            continue
        report_progress("comparing rows", done, total)
        if monotonic() - shown_at >= LINE_EVERY_S:
            shown_at = monotonic()
            sys.stderr.write(f"Comparing the rows with those of earlier runs: {done:,} of {total:,}\n")

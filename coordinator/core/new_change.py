"""Writes the sites' next download. Most of it comes from a scaled sum, while the server's step reads its mean."""

from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from murmur.aggregation.pieces import Piece, pieces_of
from murmur.aggregation.weighted_sum import Array
from murmur.protocol.changes import PIECE_BYTES, record_of_step, records_of_rest
from murmur.protocol.controls import sent_layout
from murmur.protocol.messages import ModelChange
from murmur.protocol.system.files import start_writeback
from murmur.protocol.system.threads import in_order
from murmur.protocol.tensors import is_variance, read_layout

from ..blobs import Blobs, Mark
from ..store.attempts import Attempt

MAX_CHANGE_SHARE = 0.75  # of a version's size; a larger change saves less time than sites need to apply it
_VALUE_BYTES = 4


@contextmanager
def new_change(attempt: Attempt, blobs: Blobs) -> Generator[NewChange]:
    with blobs.new() as path, path.open("wb") as file:
        yield NewChange(attempt, blobs, path, file)


class NewChange:
    """The change from an attempt's base to another version."""

    def __init__(self, attempt: Attempt, blobs: Blobs, path: Path, file: BinaryIO) -> None:
        self._attempt = attempt
        self._blobs = blobs
        self._path = path
        self._file = file
        self._recorded: set[int] = set()  # the offsets of the version's pieces

    @property
    def has_records(self) -> bool:
        return bool(self._recorded)

    def recording(self, mean: Iterator[Array], units: Mapping[str, float]) -> Iterator[Array]:
        """Pass on the vector of a scaled mean, and record the tensors to which the server's step simply adds it.

        `units` has what one integer of the sum means in the mean. Threads compress the pieces ahead of the reader.
        """
        recipe = self._attempt.recipe
        strategy = recipe.strategy
        if strategy.server_lr != 1 or strategy.server_options or not strategy.method.begins_like_fedavg:
            yield from mean
            return

        layout = read_layout(self._blobs.path(self._attempt.base))
        offsets = layout.offsets()
        # The step stops a variance at 0, and rounds other types again.
        moved = {spec.name for spec in layout.tensors if spec.dtype == "F32" and not is_variance(spec.name)}

        def with_record(piece: Piece) -> tuple[Array, int, bytes | None]:
            if piece.name not in moved or piece.name not in units:
                return piece.values, 0, None
            offset = offsets[piece.name] + _VALUE_BYTES * piece.first
            return piece.values, offset, record_of_step(offset, piece.values, units[piece.name])

        pieces = pieces_of(mean, sent_layout(recipe.method, layout).update(), PIECE_BYTES // _VALUE_BYTES)
        for values, offset, record in in_order(lambda: with_record, pieces):
            if record is not None:
                self._recorded.add(offset)
                self._write(record)
            yield values

    def store(self, version: BinaryIO) -> ModelChange | None:
        """Add what else differs in this version, and store the change; return None if it would hardly be smaller."""
        attempt = self._attempt
        max_bytes = MAX_CHANGE_SHARE * attempt.base_bytes
        for record in records_of_rest(self._blobs.path(attempt.base), version, self._recorded):
            self._write(record)
            if self._file.tell() > max_bytes:
                return None

        size = self._file.tell()
        if not size:  # the versions are the same
            return None
        self._file.close()
        return ModelChange(base=attempt.base, sha256=self._blobs.adopt(self._path, Mark.UPDATE), size=size)

    def _write(self, record: bytes) -> None:
        offset = self._file.tell()
        self._file.write(record)
        start_writeback(self._file.fileno(), offset, len(record))

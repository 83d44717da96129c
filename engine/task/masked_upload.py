"""Masks a trainer's result, in a single pass over its update.

D = elements of all floating-point tensors, T = floating-point tensors, A = elements of the auxiliary block
"""

import secrets
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Protocol

import numpy as np

from murmur.privacy.context import Context
from murmur.privacy.dp.mechanisms import Noise, l2_norm
from murmur.privacy.dp.plan import round_encoding
from murmur.privacy.dp.ring import DpQuantizer
from murmur.privacy.fixed_point import Encoder, tensor_views
from murmur.privacy.masks import AUX, Array
from murmur.privacy.ranges import STEP_BITS, range_of, request_words
from murmur.privacy.scaled import Checksum, ScaledQuantizer
from murmur.privacy.terms import block_of, context_of, find_statistic_spans, float_spans
from murmur.protocol.errors import NoTrainingData
from murmur.protocol.messages import Assignment, Kind, SecureTerms
from murmur.protocol.tensors import Layout, masked_layout

from .job import Result, Update
from .updates import float_pieces, largest_magnitude, metrics_of, weight_of, weighted_integers

_RANDOM_PIECE_BYTES = 1 << 22


class Masker(Protocol):
    """The part of `privacy.client.ClientSession` that an upload needs."""

    def mask(
        self,
        values_D: Iterable[Array],
        *,
        weight: int,
        aux: Array,
        rounding: bytes,
        threads: int,
        make_encoder: Callable[[], Encoder] | None,
    ) -> Iterator[memoryview]: ...


def write_masked(
    path: Path, session: Masker, assignment: Assignment, layout: Layout, result: Result, rounding: bytes = b""
) -> None:
    """Write the trainer's result as this session's `MaskedUpload`. The file reveals nothing."""
    assert assignment.secure is not None, "a plain round has no masks"
    context = context_of(assignment, layout, assignment.secure)
    file_layout = masked_layout(context.dim, context.aux, context.ring_bits)
    offsets = file_layout.offsets()
    upload = MaskedUpload(session, assignment, layout, result, rounding)
    with path.open("wb") as file:
        file.write(file_layout.header())
        file.seek(offsets["ring"])
        file.writelines(upload.ring)
        if not upload.fits():
            file.seek(offsets["ring"])
            file.writelines(upload.random_ring())
        file.seek(offsets["aux"])
        file.write(upload.block().data)


class MaskedUpload:
    """A trainer's result under a session's masks. Read all of `ring` first, because the methods describe its values.

    Unless the update `fits`, `ring` has clipped values and must not leave the site. Send `random_ring` instead.

    Args:
        session: This client's session of secure aggregation, which has the masks.
        assignment: The round's assignment, which must be for secure aggregation.
        layout: The model's layout.
        result: The trainer's result.
        rounding: The key for the stochastic rounding to fixed point; see `ClientSession.mask`.

    Attributes:
        ring: The bytes of the update's floating-point values.

    Raises:
        BadUpdate: The update is not finite, or has another layout than the model. This may only show in `ring`.
        NoTrainingData: The site was asked to train, and has only test data.
    """

    def __init__(
        self, session: Masker, assignment: Assignment, layout: Layout, result: Result, rounding: bytes
    ) -> None:
        terms = assignment.secure
        assert terms is not None, "a plain round has no masks"
        if result.only_measured:  # its zeros would count towards the minimum number of updates without hiding anyone
            raise NoTrainingData().without_data()

        self._terms = terms
        self._layout = layout
        self._block = block_of(assignment, layout, terms)
        self._weight = weight_of(assignment, result)
        self._is_capped = assignment.weighting == "examples" and 0 < self._weight < result.examples
        self._metrics = {name: (total.sum, total.count) for name, total in metrics_of(assignment, result).items()}

        update = result.any_update
        if update is None or assignment.kind is not Kind.TRAIN:
            self._values = _Values()
        elif assignment.dp.of_clients:
            self._values = _PrivateValues(update, assignment, layout, terms)
        else:
            self._values = _WeightedValues(update, assignment, layout, self._weight, rounding)

        # The block is not known yet. Masked zeros are its mask, which must never leave this object by itself.
        zeros_A = np.zeros(self._block.size, AUX)
        self.ring = session.mask(
            self._values.pieces(),
            weight=self._weight,
            aux=zeros_A,
            rounding=rounding,
            threads=self._values.threads,
            make_encoder=self._values.make_encoder,
        )
        self._mask_A = np.frombuffer(next(self.ring), AUX)

    def fits(self) -> bool:
        """Return whether `ring` has the whole update, without a clipped value."""
        assert next(self.ring, None) is None, "it depends on all values"
        return self._values.fits()

    def random_ring(self) -> Iterator[bytes]:
        """Yield as many random bytes as `ring` has. They look like a masked update, and make the whole sum random."""
        remaining_bytes = self._layout.float_numel * self._terms.ring_bits // 8
        while remaining_bytes:
            piece_bytes = min(remaining_bytes, _RANDOM_PIECE_BYTES)
            yield secrets.token_bytes(piece_bytes)
            remaining_bytes -= piece_bytes

    def block(self) -> Array:
        """Return the masked auxiliary block: weight, metrics, requests for ranges, and the small tensors."""
        values = self._values
        checksum = values.checksum() if self.fits() else secrets.randbits(64)
        block_A = self._block.encode(
            weight=self._weight,
            clipped=values.clipped(),
            metrics=self._metrics,
            integers=values.integers,
            requests_T=values.requests_T(),
            statistics=values.statistics(),
            capped=self._is_capped,
            checksum=checksum,
        )
        return block_A + self._mask_A


class _Values:
    """What an update adds to a masked upload. By itself, it is that of a site that has only evaluated.

    `pieces`, `threads` and `make_encoder` are for `Masker.mask`. The rest is for `Block.encode`, after the last piece.
    """

    threads = 0
    make_encoder: Callable[[], Encoder] | None = None
    integers: Array | None = None

    def pieces(self) -> Iterable[Array]:
        return ()

    def fits(self) -> bool:
        return True

    def clipped(self) -> int:
        return 0

    def requests_T(self) -> Array | None:
        return None

    def statistics(self) -> Array | None:
        return None

    def checksum(self) -> int:
        return 0


class _PrivateValues(_Values):
    """An update under client-level differential privacy. The encoder clips its norm and adds any noise."""

    threads = 1  # the noise is one stream

    def __init__(self, update: Update, assignment: Assignment, layout: Layout, terms: SecureTerms) -> None:
        self._update = update
        self._layout = layout
        encoder, self._clipping_bit = make_dp_encoder(update, assignment, layout, terms)
        self.make_encoder = lambda: encoder

    def pieces(self) -> Iterable[Array]:
        return float_pieces(self._update, self._layout)

    def clipped(self) -> int:
        return self._clipping_bit


class _WeightedValues(_Values):
    """An update that counts with its site's weight.

    With a long block, small buffers such as BatchNorm's statistics move to the block, and need no range.
    """

    def __init__(self, update: Update, assignment: Assignment, layout: Layout, weight: int, rounding: bytes) -> None:
        terms = assignment.secure
        assert terms is not None
        self._update = update
        self._layout = layout
        self._weight = weight
        self._terms = terms
        self._spans = float_spans(layout)
        self._statistic_spans = find_statistic_spans(layout)
        self._widened_spans = {name: span for name, span in self._spans.items() if name in terms.widening}
        self._peaks = dict.fromkeys(self._spans, 0.0)  # the largest magnitudes, where they matter for the range
        self._statistics = [np.zeros(0)]  # np.concatenate needs at least one array

        self.integers = weighted_integers(update, layout, weight)
        self._checksums: list[Checksum] = []
        if terms.shifts:
            self.make_encoder = partial(self._make_scaled_encoder, context_of(assignment, layout, terms), rounding)

    def pieces(self) -> Iterator[Array]:
        position = 0
        for piece in float_pieces(self._update, self._layout):
            has_large_values = largest_magnitude(piece, position, self._layout) > self._terms.clip_value
            piece = self._take_statistics(piece, position)
            for name, view in tensor_views(piece, position, self._spans if has_large_values else self._widened_spans):
                peak = max(float(view.max(initial=0)), -float(view.min(initial=0)))
                self._peaks[name] = max(self._peaks[name], peak)
            yield self._narrowed(piece, position)
            position += len(piece)

    def fits(self) -> bool:
        # The quantizer clips a site that alone outweighs the bound on the total weight. The sum's weight shows that.
        is_too_heavy = 0 < self._terms.total_weight < self._weight
        return not is_too_heavy and not self._exceeds_range()

    def clipped(self) -> int:
        # It is random, so that the sum doesn't count the sites.
        return int.from_bytes(secrets.token_bytes(8), signed=True) if self._exceeds_range() else 0

    def requests_T(self) -> Array:
        return request_words(self._peaks, self._terms)

    def statistics(self) -> Array:
        return np.concatenate(self._statistics) * self._weight

    def checksum(self) -> int:
        return sum(checksum.value for checksum in self._checksums) % (1 << 64)

    def _make_scaled_encoder(self, context: Context, rounding: bytes) -> Encoder:
        dtype = self._layout.widest_float
        encoder = ScaledQuantizer(context, self._spans, weight=self._weight, rounding=rounding, dtype=dtype)
        self._checksums.append(encoder.checksum)
        return encoder

    def _exceeds_range(self) -> bool:
        return any(peak > range_of(name, self._terms) for name, peak in self._peaks.items())

    def _narrowed(self, piece: Array, position: int) -> Array:
        """Return a piece with its widened tensors scaled to `clip_value`. A piece that has some is copied."""
        if not any(tensor_views(piece, position, self._widened_spans)):
            return piece

        piece = piece.copy()
        for name, view in tensor_views(piece, position, self._widened_spans):
            view *= 2.0 ** (-STEP_BITS * self._terms.widening[name])
        return piece

    def _take_statistics(self, piece: Array, position: int) -> Array:
        """Keep the statistics in a piece, and return it with zeros instead. A piece that has some is copied."""
        if not any(tensor_views(piece, position, self._statistic_spans)):
            return piece

        piece = piece.copy()
        for _, view in tensor_views(piece, position, self._statistic_spans):
            self._statistics.append(view.astype(np.float64))
            view[:] = 0
        return piece


def make_dp_encoder(
    update: Update, assignment: Assignment, layout: Layout, terms: SecureTerms
) -> tuple[DpQuantizer, int]:
    """Return the encoder for an update under client-level differential privacy, and the bit for adaptive clipping.

    The encoder clips the update and adds this client's share of the noise, if any. The bit is 0 unless clipping adapts.
    """
    encoding = round_encoding(assignment, layout, terms)
    noise = Noise()
    norm = l2_norm(float_pieces(update, layout))
    quantizer = DpQuantizer(encoding, norm, noise)
    bit = encoding.bit(norm, noise) if assignment.dp.adaptive else 0
    return quantizer, bit

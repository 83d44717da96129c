"""Masks a trainer's result. One pass checks the update's range, and a second yields its pieces, ready to be sent.

D = elements of all floating-point tensors, T = floating-point tensors, A = elements of the auxiliary block
"""

import secrets
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from typing import Protocol

import numpy as np

from murmur.privacy.context import Context
from murmur.privacy.dp.mechanisms import Noise, l2_norm
from murmur.privacy.dp.plan import round_encoding
from murmur.privacy.dp.ring import DpQuantizer
from murmur.privacy.fixed_point import Encoder, tensor_views, with_positions
from murmur.privacy.keys import KEY_BYTES
from murmur.privacy.masks import AUX, Array, Masks
from murmur.privacy.ranges import STEP_BITS, range_of, request_words
from murmur.privacy.scaled import Checksum, ScaledQuantizer
from murmur.privacy.terms import block_of, context_of, find_statistic_spans, float_spans
from murmur.protocol.errors import NoTrainingData
from murmur.protocol.messages import Assignment, Kind, SecureTerms
from murmur.protocol.tensors import Layout, masked_layout

from .job import Result, Update
from .updates import float_pieces, largest_magnitude, metrics_of, weight_of, weighted_integers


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


class MaskedUpload:
    """A trainer's result under a session's masks.

    A clipped value must never be unmasked. So an update that does not fit its ranges gets one more mask, whose key is
    thrown away. It looks like any other, and makes the sum random.

    Args:
        session: This client's session of secure aggregation, which has the masks.
        assignment: The round's assignment, which must be for secure aggregation.
        layout: The model's layout.
        result: The trainer's result.
        rounding: The key for the stochastic rounding to fixed point; see `ClientSession.mask`.

    Attributes:
        file_layout: That of the upload's file.

    Raises:
        BadUpdate: The update is not finite, or has another layout than the model.
        NoTrainingData: The site was asked to train, and has only test data.
    """

    def __init__(
        self, session: Masker, assignment: Assignment, layout: Layout, result: Result, rounding: bytes
    ) -> None:
        terms = assignment.secure
        assert terms is not None, "a plain round has no masks"
        if result.only_measured:  # its zeros would count towards the minimum number of updates without hiding anyone
            raise NoTrainingData().without_data()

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

        ring_values = layout.float_numel if assignment.kind is Kind.TRAIN else 0
        self.file_layout = masked_layout(ring_values, self._block.size, terms.ring_bits)
        # The block is not known yet. Masked zeros are its mask, which must never leave this object by itself.
        self._masked_pieces = session.mask(
            self._values.pieces(),
            weight=self._weight,
            aux=np.zeros(self._block.size, AUX),
            rounding=rounding,
            threads=self._values.threads,
            make_encoder=self._values.make_encoder,
        )

    def file_pieces(self) -> Generator[bytes | memoryview]:
        """Yield the bytes of the upload's file."""
        yield self.file_layout.header()
        yield from self.pieces()

    def pieces(self) -> Iterator[memoryview]:
        """Yield the bytes of the ring vector while it is computed, and last those of the whole auxiliary block."""
        fits = self._values.fits()
        lasting_masks = Masks([] if fits else [(secrets.token_bytes(KEY_BYTES), True)], np.dtype(np.uint8))
        piece = next(self._masked_pieces)
        for following in self._masked_pieces:
            lasting_masks.apply(np.frombuffer(piece, np.uint8))
            yield piece
            piece = following

        mask_A = np.frombuffer(piece, AUX)
        checksum = self._values.checksum() if fits else secrets.randbits(64)
        yield (self._plain_block(checksum) + mask_A).view(np.uint8).data

    def _plain_block(self, checksum: int) -> Array:
        """Return the auxiliary block: weight, metrics, requests for ranges, and the small tensors."""
        values = self._values
        return self._block.encode(
            weight=self._weight,
            clipped=values.clipped(),
            metrics=self._metrics,
            integers=values.integers,
            requests_T=values.requests_T(),
            statistics=values.statistics(),
            capped=self._is_capped,
            checksum=checksum,
        )


class _Values:
    """What an update adds to a masked upload. By itself, it is that of a site that has only evaluated.

    `pieces`, `threads` and `make_encoder` are for `Masker.mask`. The rest is for `Block.encode`, and only `checksum`
    must wait for the last piece.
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
        self._measure()

    def pieces(self) -> Iterator[Array]:
        for position, piece in with_positions(float_pieces(self._update, self._layout)):
            yield self._as_sent(piece, position)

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

    def _measure(self) -> None:
        """Check that the update is finite, and find its peaks and statistics."""
        for position, piece in with_positions(float_pieces(self._update, self._layout)):
            has_large_values = largest_magnitude(piece, position, self._layout) > self._terms.clip_value
            for name, view in tensor_views(piece, position, self._spans if has_large_values else self._widened_spans):
                if name not in self._statistic_spans:
                    peak = max(float(view.max(initial=0)), -float(view.min(initial=0)))
                    self._peaks[name] = max(self._peaks[name], peak)
            for _, view in tensor_views(piece, position, self._statistic_spans):
                self._statistics.append(view.astype(np.float64))

    def _as_sent(self, piece: Array, position: int) -> Array:
        """Return a piece with zeros for statistics, and widened tensors scaled to `clip_value`. It may be a copy."""
        if any(tensor_views(piece, position, self._widened_spans | self._statistic_spans)):
            piece = piece.copy()
        for name, view in tensor_views(piece, position, self._widened_spans):
            view *= 2.0 ** (-STEP_BITS * self._terms.widening[name])
        for _, view in tensor_views(piece, position, self._statistic_spans):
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

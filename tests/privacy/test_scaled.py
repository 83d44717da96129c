"""Sums of 16 bits with a scale for each tensor are right whenever their checksum is."""

from typing import Any

import numpy as np
import pytest

from murmur.privacy.context import Context
from murmur.privacy.fixed_point import mean
from murmur.privacy.scaled import LARGE_MODEL, Checksum, ScaledQuantizer, may_scale
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout, TensorSpec

SPANS = {"large": slice(0, 600), "tiny": slice(600, 1000)}
SHIFTS = (3, 23)  # the means may reach 1 and 2^-20
WEIGHTS = (1, 2, 5)
BOUNDS_D = np.repeat([1.0, 2.0**-20], [600, 400])


@pytest.fixture
def terms(context: Any) -> Context:
    return context(3, dim=1000, clip_value=8.0, max_weight=100, ring_bits=16, total_weight=8, shifts=SHIFTS)


def summed(terms: Context, updates_KD: np.ndarray[Any, Any]) -> tuple[np.ndarray[Any, Any], bool]:
    """Return the decoded mean in units of each tensor's bound, and whether the checksum accepts it."""
    ring_D = np.zeros(terms.dim, np.uint32)
    checksums = 0
    for weight, update_D in zip(WEIGHTS, updates_KD, strict=True):
        quantizer = ScaledQuantizer(terms, SPANS, weight=weight, rounding=bytes([weight]) * 32)
        words_D = np.empty_like(ring_D)
        quantizer.quantize(update_D, words_D)
        ring_D += words_D
        checksums += quantizer.checksum.value

    # The coordinator computes this from the sum alone, so the sites' checksums tell it nothing more.
    checksum = Checksum()
    checksum.add(ring_D.astype(np.int16))
    return mean(ring_D, weight=sum(WEIGHTS), **terms.bounds) / terms.clip_value, checksum.value == checksums % 2**64


def updates(spread: float) -> np.ndarray[Any, Any]:
    return np.random.default_rng(0).uniform(-spread, spread, (3, 1000)) * BOUNDS_D


def test_threads_that_take_pieces_in_any_order_give_the_same_words_and_checksum(terms: Context) -> None:
    update_D = updates(0.9)[0]
    whole, *threads = (ScaledQuantizer(terms, SPANS, weight=1, rounding=bytes(32)) for _ in range(3))
    expected_D, words_D = np.empty((2, terms.dim), np.uint16)
    whole.quantize(update_D, expected_D)
    for thread, piece in ((0, slice(701, 1000)), (1, slice(333, 701)), (0, slice(0, 333))):
        threads[thread].quantize(update_D[piece], words_D[piece], piece.start)
    assert (words_D == expected_D).all()
    assert sum(thread.checksum.value for thread in threads) % 2**64 == whole.checksum.value


def test_tensors_of_any_size_have_the_same_relative_precision(terms: Context) -> None:
    updates_KD = updates(0.9)
    mean_D, is_accepted = summed(terms, updates_KD)
    assert is_accepted
    np.testing.assert_allclose(mean_D, np.average(updates_KD, 0, WEIGHTS) / BOUNDS_D, atol=3 / 2**15)


def test_changes_far_beyond_the_scale_are_not_clipped_if_they_cancel(terms: Context) -> None:
    updates_KD = updates(0.5)
    expected_D = np.average(updates_KD, 0, WEIGHTS) / BOUNDS_D
    updates_KD[0, 600:] += 4.0
    updates_KD[1, 600:] -= 2.0
    mean_D, is_accepted = summed(terms, updates_KD)
    assert is_accepted
    np.testing.assert_allclose(mean_D, expected_D, atol=3 / 2**15)


@pytest.mark.parametrize("outliers", [[1.01], [-1.01], [2.0], [2.0, -2.0], [2.0**22]])
def test_a_mean_beyond_the_scale_is_noticed_even_if_it_wraps_to_a_usual_value(
    terms: Context, outliers: list[float]
) -> None:
    updates_KD = updates(0.5)
    updates_KD[:, -len(outliers) :] = np.array(outliers) * BOUNDS_D[-1]
    assert not summed(terms, updates_KD)[1]


def test_rounding_has_no_bias_and_keeps_zeros(terms: Context) -> None:
    updates_KD = np.zeros((3, 1000))
    updates_KD[:, :600] = 0.3 / 2**15  # each site's value is far below one unit
    mean_D, _ = summed(terms, updates_KD)
    assert mean_D[:600].mean() == pytest.approx(0.3 / 2**15, rel=0.2)
    assert not mean_D[600:].any()


def test_scales_are_refused_in_another_ring(context: Any) -> None:
    with pytest.raises(PrivacyRefusal, match="a round with scales has a ring of 16 bits, not 32"):
        context(3, shifts=SHIFTS)


@pytest.mark.parametrize(
    ("settings", "values", "expected"),
    [
        ({}, LARGE_MODEL, True),
        ({"strategy": {"name": "fedprox", "mu": 0.1, "weighting": "uniform"}}, LARGE_MODEL, True),
        ({"strategy": {"server_options": {"momentum": 0.9}}}, LARGE_MODEL, True),
        ({}, LARGE_MODEL - 1, False),
        ({"secure": {"auto_bits": False}}, LARGE_MODEL, False),
        ({"secure": {"ring_bits": 24}}, LARGE_MODEL, False),
        ({"strategy": {"server": "Adam"}}, LARGE_MODEL, False),
        ({"strategy": {"name": "scaffold"}}, LARGE_MODEL, False),
        ({"dp": {"mode": "local"}}, LARGE_MODEL, False),
    ],
)
def test_only_large_models_with_a_linear_step_are_scaled(settings: dict[str, Any], values: int, expected: bool) -> None:
    recipe = parse_recipe({"name": "t", "task": "t"} | settings)
    assert may_scale(recipe, Layout((TensorSpec("w", "F32", (values,)),))) is expected

"""The requests for a tensor's range, and what their sum shows."""

import numpy as np
import pytest

from murmur.privacy.auxiliary import Totals
from murmur.privacy.ranges import next_widening, request_words
from murmur.protocol.messages import SecureTerms


@pytest.mark.parametrize(
    ("steps", "peaks", "next_steps"),
    [
        (0, [0, 7, 8], 0),
        (0, [0, 7, 8.001], 1),
        (0, [128, 128, 128], 1),
        (0, [129, 9, 0], 2),
        (0, [1e20, 9, 129], 3),
        (1, [0, 0, 2.001], 1),
        (1, [0, 0, 2], 0),
        (5, [0, 0, 0], 4),
    ],
)
def test_the_sum_of_requests_gives_the_largest(
    steps: int, peaks: list[float], next_steps: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = np.random.default_rng(0)
    monkeypatch.setattr("secrets.randbits", lambda bits: int.from_bytes(rng.bytes(bits // 8)))
    widening = {"w": steps} if steps else {}
    terms = SecureTerms(cohort=("a", "b", "c"), threshold=2, min_clients=3, clip_value=8, widening=widening)

    summed_T = np.sum([request_words({"w": peak}, terms) for peak in peaks], axis=0)
    totals = Totals(clients=3, weight=3, clipped=0, metrics={}, integers=np.zeros(0), requests_T=summed_T)
    assert next_widening(totals, ["w"], terms).get("w", 0) == next_steps

"""The scales that one round's mean suggests for the next."""

from murmur.protocol.messages import MAX_SHIFT
from murmur.protocol.tensors import Layout, TensorSpec
from murmur.rounds.shifts import next_shifts

LAYOUT = Layout(tuple(TensorSpec(name, "F32", (size,)) for name, size in (("a", 5000), ("b", 5000), ("bias", 3))))


def shifts(a: float, b: float, bias: float, /, **previous: int) -> list[int]:
    return [*next_shifts({"a": a, "b": b, "bias": bias}, previous, 8.0, LAYOUT).values()]


def test_a_tensor_may_grow_four_times_and_a_small_one_sixteen_times() -> None:
    assert shifts(2**-7, 1.1 * 2**-20, 2**-7) == [8, 20, 6]


def test_a_tensor_that_has_not_moved_or_is_small_by_chance_follows_the_others() -> None:
    assert shifts(2**-7, 0, 1e-12) == [8, 8, 12]
    assert shifts(0, 0, 0) == []


def test_a_scale_grows_at_once_and_shrinks_by_one_bit_beyond_its_reserve() -> None:
    assert shifts(2**-7, 2**-7, 2**-7, a=0, b=20, bias=0) == [1, 8, 0]


def test_shifts_stay_within_what_sites_accept() -> None:
    assert shifts(8, 1e-30, 8) == [0, MAX_SHIFT, 0]


def test_a_mean_gradient_has_more_room_and_does_not_coarsen_the_update() -> None:
    peaks = {"a": 2**-12, "b": 0.0, "control/a": 2**-5, "control/b": 0.0}
    layout = Layout(tuple(TensorSpec(name, "F32", (5000,)) for name in peaks))
    assert next_shifts(peaks, {}, 8.0, layout) == {"a": 13, "b": 13, "control/a": 5, "control/b": 5}

    # Unlike an update's scale, it follows a gradient that shrinks.
    next_ones = next_shifts(peaks, {"a": 10, "control/a": 2}, 8.0, layout)
    assert (next_ones["a"], next_ones["control/a"]) == (10, 3)

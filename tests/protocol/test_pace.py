"""How much a site trains in each round of `auto`."""

import math
from collections import Counter
from dataclasses import replace
from itertools import accumulate, pairwise, product

import pytest

from murmur.protocol.recipes.pace import LEAST_ROWS, EpochPlan, Loader, Pace

BATCH_SIZE = 32


def plan_of(examples: int, pooled: int, rounds: int = 1, **traits: bool) -> EpochPlan:
    batches = examples // BATCH_SIZE if traits.get("drops_last") else math.ceil(examples / BATCH_SIZE)
    return Pace(pooled, rounds).plan(Loader(examples=examples, batches=batches, batch_size=BATCH_SIZE, **traits))


def plans(**traits: bool):
    for examples, pooled, rounds in product(range(850, 15_000, 331), (15_360, 16_401), (1, 4, 14)):
        yield examples, pooled, plan_of(examples, pooled, rounds, **traits)


def batches_read(plan: EpochPlan, epoch: int) -> list[tuple[int, int]]:
    """Return each batch of a long loader's epoch as the number of its pass and its place in that."""
    batches: list[tuple[int, int]] = []
    while len(batches) < plan.length:
        number, first, last = plan.pass_at(len(batches), epoch)
        batches += [(number, place) for place in range(first, last)]
    return batches


def test_each_site_takes_the_steps_of_pooled_training():
    excess = [plan.length / math.ceil(pooled / BATCH_SIZE) - 1 for _, pooled, plan in plans()]
    assert max(map(abs, excess)) < 0.07  # after its pass, a site with nearly all data trains a whole round or none
    assert excess.count(0) > 0.9 * len(excess)


def test_the_last_batch_is_dropped_as_in_pooled_training():
    assert [plan_of(320, 1000, drops_last=drops_last).length for drops_last in (False, True)] == [32, 31]


def test_batches_of_an_unknown_size_grow_with_the_examples():
    assert Pace(1000).plan(Loader(examples=250, batches=7, batch_size=1)).length == 28


@pytest.mark.parametrize(("examples", "pooled", "length"), [(32, 10**6, 20), (320, 0, 10), (320, 100, 10)])
def test_a_site_has_between_one_and_twenty_passes(examples: int, pooled: int, length: int):
    assert plan_of(examples, pooled).length == length


def test_each_round_has_a_thousand_rows_of_one_pass_and_the_first_pass_is_whole():
    for examples, _, plan in plans():
        whole = plan.loader.batches
        for part in range(len(plan.sizes)):
            round = replace(plan, part=part)
            rest_of_pass = whole - round.skipped_batches() % whole
            assert min(round.size, rest_of_pass) / whole * examples >= min(examples, LEAST_ROWS)
            assert round.start >= whole or round.skipped_batches() == round.start


@pytest.mark.parametrize("shuffles", [True, False])
def test_each_round_of_a_long_loader_has_a_thousand_different_rows(shuffles: bool):
    for examples, _, plan in plans(shuffles=shuffles, continues=True):
        batches = batches_read(plan, epoch=3)
        assert len(batches) == plan.length
        for start, end in pairwise(accumulate(plan.sizes, initial=0)):
            in_round = batches[start:end]
            of_longest_pass = max(Counter(number for number, _ in in_round).values())
            different = of_longest_pass if shuffles else len({place for _, place in in_round})
            assert different >= plan.loader.least_batches, examples


@pytest.mark.parametrize(("examples", "batch_size", "least"), [(4101, 2048, 2), (4096, 2048, 1), (5001, 100, 11)])
def test_the_fewest_batches_have_a_thousand_rows_also_with_the_last(examples: int, batch_size: int, least: int):
    assert Loader(examples=examples, batches=-(-examples // batch_size), batch_size=batch_size).least_batches == least


def test_a_script_cuts_its_passes_where_a_task_does():
    plan = EpochPlan(Loader(examples=2500, batches=25, batch_size=100), sizes=(10, 15, 12, 12, 12))
    assert [replace(plan, part=part).skipped_batches() for part in range(5)] == [0, 10, 25, 37, 50]
    assert replace(plan, part=2).pass_length(12) == 24
    assert [plan.pass_at(position, epoch=0) for position in (10, 37, 49)] == [(0, 10, 25), (1, 12, 24), (2, 0, 12)]


def test_each_row_counts_equally_without_shuffling():
    assert plan_of(320, 830, shuffles=False).length == 30

    plan = plan_of(320, 830, shuffles=False, continues=True)
    assert plan.length == 26
    assert set(Counter(place for epoch in range(5) for _, place in batches_read(plan, epoch)).values()) == {13}


@pytest.mark.parametrize("examples", [780, 827, 1116, 3816])
def test_a_trainer_that_drops_and_accumulates_batches_takes_the_pooled_steps(examples: int):
    steps = -(-(examples // 64) // 4)
    loader = Loader(examples=examples, batches=steps, batch_size=64, accumulated=4, drops_last=True)
    assert Pace(pooled_examples=6539, rounds_per_epoch=3).plan(loader).length == 26

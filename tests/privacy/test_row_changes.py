"""Any two sets of rows on which a site trains are equal, or differ by a group."""

import random
from itertools import combinations

import pytest

from murmur.privacy.row_changes import is_new_split, may_hide_a_correction, rows_to_leave_out
from murmur.protocol.row_hashes import Rows


class Site:
    def __init__(self) -> None:
        self.sets: list[Rows] = []

    def train(self, rows, *, person=None, scaled: bool = False) -> set[int]:
        rows = [*rows]
        hashes = Rows.of((str(row / len(rows) ** 0.5 if scaled else row).encode() for row in rows), len(rows))
        if person:
            hashes = hashes._replace(owners=Rows.of((str(person(row)).encode() for row in rows), len(rows)).content)
        left_out = rows_to_leave_out(hashes, self.sets, 5, of_task=self.sets)
        self.sets.insert(0, hashes.without(left_out))
        return {row for place, row in enumerate(rows) if place not in left_out}


def test_new_rows_wait_until_there_are_five():
    site = Site()
    assert [len(site.train(range(size))) for size in (100, 101, 104, 105, 106)] == [100, 100, 100, 105, 105]


@pytest.mark.parametrize("added", [(), (1000,)], ids=["withdrawn", "corrected"])
def test_a_row_goes_at_once_with_four_others_and_the_same_data_gives_the_same_rows(added: tuple[int, ...]):
    site = Site()
    site.train(range(100))
    rows = [*range(1, 100), *added]
    trained = site.train(rows)
    assert len(trained) == 95 and trained < {*range(1, 100)}
    assert site.train(reversed(rows)) == trained


def test_a_site_that_is_too_small_to_hide_a_correction_keeps_too_few_rows_for_a_round():
    site = Site()
    site.train(range(5))
    assert len(site.train(range(1, 6))) < 5


def test_equal_rows_count_each():
    site = Site()
    site.train([0, 1] * 50)
    site.train([0, 1] * 50 + [1])
    assert site.sets[0].digest == site.sets[1].digest


@pytest.mark.parametrize("seed", range(5))
def test_two_years_of_changes_never_show_a_few_rows(seed: int):
    draw = random.Random(seed)
    site = Site()
    rows = [*range(200)]
    trained: list[set[int]] = []
    for month in range(1, 25):
        rows = draw.sample(rows, len(rows) - draw.randrange(3)) + [1000 * month + n for n in range(draw.randrange(5))]
        trained.append(site.train(rows))
        assert len(trained[-1]) > 0.9 * len(rows)
    assert not any(0 < max(len(one - other), len(other - one)) < 5 for one, other in combinations(trained, 2))


def test_five_means_five_people():
    def patient(visit: int) -> int:
        return visit // 10

    site = Site()
    sizes = [len(site.train(range(size), person=patient)) for size in (200, 210, 240, 250)]
    assert sizes == [200, 200, 200, 250]

    withdrawn = {*range(250)} - site.train(range(10, 250), person=patient)
    assert len({*map(patient, withdrawn)}) >= 5


def test_a_scaler_that_changes_all_rows_hides_no_new_patient():
    site = Site()
    trained = [site.train(range(1, size), scaled=True) for size in (101, 102, 103, 102, 106, 101)]
    assert [*map(len, trained)] == [100, 95, 95, 95, 105, 100]
    assert not any(0 < len(one ^ other) < 5 for one, other in combinations(trained, 2))


def test_rows_that_are_only_counted_change_by_five_too():
    assert [len(rows_to_leave_out(Rows(size), [], 5, of_task=[Rows(100)])) for size in (100, 101, 96, 105)] == [
        0,
        6,
        9,
        0,
    ]


def test_a_mean_in_four_rows_does_not_make_one_new_row_a_group():
    site = Site()
    site.train(range(40))
    assert len(site.train([*range(4, 41), 100, 101, 102, 103])) == 35


def test_a_correction_under_a_scaler_is_not_taken_for_compared():
    before, after = (Rows.of((f"{row * scale}".encode() for row in range(1, 51)), 50) for scale in (1.0, 1.001))
    assert may_hide_a_correction(after, [before]) and not may_hide_a_correction(after, [after, before])


def test_rows_from_the_test_data_make_a_new_split():
    def hashed(rows) -> Rows:
        return Rows.of((str(row).encode() for row in rows), len(rows))

    before, test = hashed(range(40)), hashed(range(40, 50))
    assert is_new_split(hashed(range(5, 45)), [before], [test], 5)
    assert not is_new_split(hashed([*range(5, 44), 99]), [before], [test], 5)

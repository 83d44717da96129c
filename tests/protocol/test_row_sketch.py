import random

import pytest

from murmur.protocol import row_hashes
from murmur.protocol.row_sketch import RowSketch


def sketch(rows) -> RowSketch:
    return RowSketch.of((str(row).encode() for row in rows), len(rows))


@pytest.mark.parametrize(
    ("removed", "added", "changed"), [(0, 0, 0), (0, 1, 1), (1, 0, 1), (1, 1, 1), (1, 4, 4), (0, 900, 900)]
)
def test_added_removed_and_edited_rows_are_counted_in_any_order(removed: int, added: int, changed: int):
    later = [*range(removed, 5000 + added)]
    random.shuffle(later)
    assert sketch(later).changed_rows(sketch(range(5000))) == changed


def test_the_count_is_never_too_high():
    for edited in range(1, 200, 7):
        assert 0 < sketch(range(edited, 300 + edited)).changed_rows(sketch(range(300))) <= edited


def test_equal_rows_count_each():
    assert sketch("aaab").changed_rows(sketch("ab")) == 2


def test_rows_with_other_values_are_not_recognized():
    assert sketch(range(50)).recognizes(sketch(range(51)))
    assert not sketch(range(50)).recognizes(sketch(range(100, 151)))


def test_too_many_rows_are_only_counted():
    counted = RowSketch.of(iter(()), row_hashes.MAX_ROWS + 1)
    assert not counted.buckets and counted.changed_rows(counted) is None

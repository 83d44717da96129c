"""Codes for missing values, mixed units and repeated rows, and healthy columns that look similar."""

import pytest

from murmur.tables.suspicions import isolated_codes, repetition_notes, value_doubts

AGES = [*range(20, 90)]


@pytest.mark.parametrize(
    ("numbers", "codes"),
    [
        ([*AGES, 600, 999], ["999"]),
        ([*AGES, -9], ["-9"]),
        ([*range(12), 97, 99], ["97", "99"]),
        ([*range(12), 88], ["88"]),
        ([0, 1, 9], ["9"]),
        ([1, 2, 3, 4, 5, 9], ["9"]),
        ([*AGES, 97, 99], []),
        ([-2, -1, 0, 1, 2], []),
        ([-3, -1, *[0] * 50, 1, 2, 3, 4, 5, 6], []),
        ([*range(11)], []),
    ],
)
def test_only_usual_codes_far_from_all_other_values_are_isolated(numbers: list[int], codes: list[str]):
    assert isolated_codes([*map(str, numbers)], [*map(float, numbers)]) == codes


@pytest.mark.parametrize(
    ("numbers", "doubt"),
    [
        ([0, *range(50, 90)], "0 is unlike"),
        ([-1, *range(90)], "-1 is unlike"),
        ([1.6, 1.7, *range(150, 190)], "no values between 1.7 and 150"),
        ([*[0] * 50, *range(1, 30)], ""),
        ([1, *range(86, 2600, 100)], ""),
        ([-2, -1, *range(10)], ""),
    ],
)
def test_a_lowest_value_unlike_the_others_and_mixed_units_are_doubted(numbers: list[float], doubt: str):
    doubts = value_doubts(numbers)
    assert len(doubts) == bool(doubt) and doubt in "".join(doubts)


def test_rows_that_all_occur_twice_are_named_unless_they_are_only_a_few_codes():
    assert "every row occurs twice" in repetition_notes([row // 2 for row in range(100)])[0]
    assert repetition_notes([row % 4 for row in range(200)]) == []

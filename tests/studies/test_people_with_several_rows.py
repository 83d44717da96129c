"""The disclosure rules count people, also if a person has several rows."""

import numpy as np
import pytest
import torch

from murmur.studies.disclosure import differences
from murmur.studies.disclosure.cells import Counts, SiteData

LIMIT = 5  # people


def count_lines(*sites: list[list[int]]) -> Counts:
    """Count the lines of a table. A site gives each line as the person of each of its rows."""
    total = torch.zeros(())
    repeated = 0
    for lines in sites:
        person_of_row = np.concatenate(lines)
        line_of_row = np.repeat(range(len(lines)), [len(line) for line in lines])
        total = total + SiteData({}, person_of_row).count(line_of_row == line for line in range(len(lines)))
        repeated += len(person_of_row) - len(np.unique(person_of_row))
    return Counts(total, LIMIT, repeated_rows=repeated)


@pytest.mark.parametrize(
    ("second_line", "suppressed"),
    [
        pytest.param([2, 3], [True, True, False, False], id="eight people"),
        pytest.param([0, 1], [True, True, True, False], id="four people, twice each"),
    ],
)
def test_a_person_in_two_suppressed_lines_counts_once(second_line: list[int], suppressed: list[bool]):
    # Two equal sites, so the lines have 4, 4, 6 and 8 people.
    site = [[0, 1], second_line, [4, 5, 6], [7, 8, 9, 10]]
    lines = count_lines(site, site)

    assert lines.with_complements(lines.small()).tolist() == suppressed


@pytest.mark.parametrize(
    ("repeated_rows", "people", "is_near"),
    [
        pytest.param(False, 6, False, id="three people replace three others"),
        pytest.param(True, 3, True, id="three people may have other rows"),
    ],
)
def test_a_person_with_other_rows_in_two_sets_counts_once(repeated_rows: bool, people: int, is_near: bool):
    # At each of three sites, the two sets have 19 members in common, and one that the other lacks. A member is a
    # person with their rows in the set, so members 19 and 20 can be the same person.
    whole_table = np.arange(40)
    earlier_set = np.array([*range(19), 19])
    new_set = np.array([*range(19), 20])
    slot = 7
    at_one_site = differences.compare([whole_table, new_set], {slot: earlier_set}, LIMIT, repeated_rows=repeated_rows)
    sets_at_one_site = SiteData({}, whole_table).count([whole_table >= 0, np.isin(whole_table, new_set)])

    _usable, near_slots = differences.find_usable_and_near(3 * at_one_site, Counts(3 * sets_at_one_site, LIMIT))

    assert 3 * at_one_site[1, slot, 0] == people
    assert near_slots[1, slot] == is_near

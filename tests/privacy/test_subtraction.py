import random
from itertools import combinations

import numpy as np
import pytest

from murmur.privacy.subtraction import isolated_sites, may_show_counts, revealed, revealed_by_metrics


def sums(*members: str) -> frozenset[frozenset[str]]:
    return frozenset(frozenset(names) for names in members)


@pytest.mark.parametrize(
    ("members", "isolated"),
    [
        ((), ""),
        (("abc", "def", "abcdef"), ""),
        (("abcd", "abc"), "d"),
        (("abcd", "abce"), "de"),
        (("abc", "def", "abcdefg"), "g"),
        (("abc", "def", "abcdefghi"), ""),
    ],
)
def test_known_combinations(members: tuple[str, ...], isolated: str):
    assert isolated_sites(sums(*members)) == set(isolated)


def test_a_sum_of_two_sites_does_not_block_later_ones():
    assert not revealed(sums("ab"), sums("ab"))
    assert revealed(sums("ab"), sums("abc")) == {"c"}


@pytest.mark.slow
def test_it_agrees_with_the_ranks_of_all_small_groups():
    """Some combination has only these sites if the sums lose rank without them."""
    draw, sites = random.Random(1), "abcdefghi"
    for _ in range(100):
        cohorts = sums(*("".join(draw.sample(sites, draw.randint(3, 8))) for _ in range(draw.randint(1, 7))))

        def loss_of_rank(*without: str, cohorts: frozenset[frozenset[str]] = cohorts) -> int:
            full = np.array([[site in members for site in sites] for members in cohorts], dtype=float)
            kept = [site not in without for site in sites]
            return np.linalg.matrix_rank(full) - np.linalg.matrix_rank(full[:, kept])

        alone = {site for site in sites if loss_of_rank(site)}
        pairs = [pair for pair in combinations(set(sites) - alone, 2) if loss_of_rank(*pair)]
        assert isolated_sites(cohorts) == alone.union(*pairs)


@pytest.mark.parametrize(
    ("earlier", "new", "options", "sites"),
    [
        (("abcdefg", "abc"), "def", {}, "g"),
        (("abcdefg", "abc"), "def", {"agreed": "g"}, ""),
        (("abcdefg", "abc", "def"), "def", {}, ""),  # a repetition reveals nothing new
        (("abcdefg",), "abc", {"min_sites": 5}, "defg"),
        (("abcd",), "defg", {}, ""),  # no combination has d alone
        (("abcd",), "defg", {"strict": True}, "d"),
        (("abcd", "defg"), "abc", {"strict": True}, "d"),  # after d has withdrawn its consent
        (
            ("abcdefgh", "fghijklm"),
            "abcde",
            {"strict": True, "min_sites": 5},
            "fgh",
        ),  # after the minimum was raised
        (("abcd", "abc"), "abc", {"strict": True}, ""),
    ],
)
def test_revealed_sites(earlier: tuple[str, ...], new: str, options: dict, sites: str):
    assert revealed(earlier, [new], **options) == set(sites)


@pytest.mark.parametrize(
    ("earlier", "new", "sites"),
    [
        (("abcd", "abc"), "abcdefg", ""),  # d was known before
        (("abcdefg", "abcde"), "abcdef", "fg"),  # they were only known together
        (("abcd", "defg"), "abc", "d"),  # it was told apart, but not isolated
    ],
)
def test_metrics_only_count_for_what_they_change(earlier: tuple[str, ...], new: str, sites: str):
    assert revealed_by_metrics(earlier, [new]) == set(sites)


def test_a_few_sums_of_many_sites_need_no_large_matrix():
    names = [f"s{number}" for number in range(30_000)]
    assert revealed([names, names[:10_000]], [names[10_001:]]) == {"s10000"}


def test_the_counts_of_three_runs_do_not_give_a_sites_size():
    shown = [tuple("abcdefg"), tuple("abc")]
    assert not may_show_counts(tuple("def"), shown, first=True)
    assert may_show_counts(tuple("defg"), shown, first=True)

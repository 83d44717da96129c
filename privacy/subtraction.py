"""The rule against subtraction: which sites several masked sums reveal together, although none does alone.

With the sites a to g, the sum over abcdefg minus those over abc and def is g's own. Sites and coordinator apply this
rule, each to the sums that it knows. `sum_history` says which earlier sums count for each kind of run.

    S = sums, G = groups of sites that are in the same sums
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import permutations

from murmur.protocol.evaluation.question import Question
from murmur.protocol.studies import MIN_SITES

Sites = frozenset[str]

TOLERANCE = 1e-10  # rounding errors are near 1e-15


def revealed(
    earlier: Iterable[Collection[str]],
    new: Iterable[Collection[str]],
    *,
    min_sites: int = MIN_SITES,
    agreed: Collection[str] = (),
    strict: bool = False,
) -> set[str]:
    """Return the sites that the new sums would leave in a group of fewer than `min_sites`, once sums are subtracted.

    A group is revealed if two sums differ by it. One or two sites are also revealed by any linear combination of sums.

    Args:
        earlier: The sites of each sum that is known.
        new: The sites of each sum that would become known.
        min_sites: The smallest group whose sum may be known.
        agreed: The sites that need no protection.
        strict: Count every group that the sums tell apart from all other sites, even if no combination isolates it.
            Published counts need this, because they can't be negative. Sampled cohorts could never meet it.
    """
    earlier_sums = frozenset(map(frozenset, earlier))
    new_sums = frozenset(map(frozenset, new)) - earlier_sums
    all_sums = earlier_sums | new_sums

    if strict:
        sites = told_apart(all_sums, min_sites) if new_sums else set[str]()
    else:
        differences = (first ^ second for first in earlier_sums for second in new_sums)
        sites = _members_of_small(differences, min_sites)
        sites |= isolated_sites(all_sums) - isolated_sites(earlier_sums) - isolated_sites(new_sums)
    return sites.difference(agreed)


def told_apart(sums: Iterable[Collection[str]], min_sites: int = MIN_SITES) -> set[str]:
    """Return the sites that are in exactly the same sums as too few others to form a group of `min_sites`."""
    return _members_of_small(_groups(frozenset(map(frozenset, sums))), min_sites)


def derived_values(value_by_sites: Mapping[Sites, float]) -> Iterator[tuple[Sites, float]]:
    """Yield the groups whose value follows from these sums, each with that value.

    These are the differences between two sums of which one contains the other, and the groups of sites that are in the
    same sums, if a linear combination isolates them.
    """
    for (inner, inner_value), (outer, outer_value) in permutations(value_by_sites.items(), 2):
        if inner < outer:
            yield outer - inner, outer_value - inner_value

    if len(value_by_sites) < 3:  # two sums have no other combinations
        return

    import numpy as np  # the agent avoids it until it has work

    groups = sorted(_groups(frozenset(value_by_sites)), key=min)
    membership_SG = np.array([[group <= sites for group in groups] for sites in value_by_sites], dtype=np.float64)
    inverse_GS = np.linalg.pinv(membership_SG, TOLERANCE)
    is_known_G = np.diag(inverse_GS @ membership_SG) > 1 - TOLERANCE
    values_G = inverse_GS @ np.array([*value_by_sites.values()], dtype=np.float64)
    for group, is_known, value in zip(groups, is_known_G, values_G.tolist(), strict=True):
        if is_known:
            yield group, value


def revealed_by_evaluation(question: Question, named: Collection[str] = (), min_sites: int = MIN_SITES) -> list[str]:
    """Return the sites that an evaluation and its model's earlier results reveal, except those that report by name.

    Args:
        question: The evaluation, with the record of the earlier results.
        named: The sites that would report their own results, in addition to the pooled figures.
        min_sites: The minimum number of sites in a group.
    """
    earlier_sums = [*question.groups, *([site] for site in question.named)]
    new_sums = [question.sites or (), *([site] for site in named)]
    unprotected = {*question.named, *named, *question.exposed}
    return sorted(revealed_by_metrics(earlier_sums, new_sums, min_sites) - unprotected)


def revealed_by_metrics(
    earlier: Collection[Collection[str]], new: Collection[Collection[str]], min_sites: int = MIN_SITES
) -> set[str]:
    """Return the sites that one model's new and earlier metrics reveal, by the strict rule.

    Rounds of training measure a model at any sites, so the earlier metrics may already break that rule. Only the groups
    that the new ones change count, and the sites that they isolate.
    """
    earlier_sums = frozenset(map(frozenset, earlier))
    new_groups = _groups(earlier_sums.union(map(frozenset, new))) - _groups(earlier_sums)
    return _members_of_small(new_groups, min_sites) | revealed(earlier, new)


def may_show_counts(sites: Collection[str], shown: Collection[Collection[str]], *, first: bool) -> bool:
    """Return whether a masked round's numbers of examples may be shown without revealing a site's own number.

    Only a run's first metrics may add a group, because the counts of many groups can be solved for each site.

    Args:
        sites: The round's sites; empty if they are too many to list.
        shown: The groups of sites whose counts are already shown for this task.
        first: Whether these are the run's first metrics.
    """
    if not sites or sites in shown:
        return True
    return first and not revealed(shown, [sites])


@lru_cache(maxsize=256)  # a waiting round asks in every tick
def isolated_sites(sums: frozenset[Sites]) -> Sites:
    """Return the sites that are alone, or with one other, in some linear combination of sums over these members."""
    # Sites that are in the same sums stay together in every combination, so one column stands for them all.
    groups = sorted(_groups(sums), key=min)
    small = [number for number, group in enumerate(groups) if len(group) <= 2]
    if not small:
        return frozenset()

    import numpy as np  # the agent avoids it until it has work

    membership_SG = np.array([[group <= members for group in groups] for members in sums], dtype=np.float64)
    # This projects onto the changes of the groups' values that leave all sums as they are. A combination of two groups'
    # values is known if no such change affects it, that is, if their 2-by-2 block of the projection is singular.
    hidden = np.eye(len(small)) - np.linalg.pinv(membership_SG, TOLERANCE)[small] @ membership_SG[:, small]
    diagonal = np.diag(hidden)
    is_known_alone = diagonal < TOLERANCE

    # A site that is known alone says nothing about the other one.
    can_pair = np.array([len(groups[number]) == 1 for number in small]) & ~is_known_alone
    is_known_pair = (np.outer(diagonal, diagonal) - hidden**2 < TOLERANCE) & np.outer(can_pair, can_pair)
    np.fill_diagonal(is_known_pair, False)

    is_isolated = is_known_alone | is_known_pair.any(axis=1)
    return frozenset(site for number in np.array(small)[is_isolated] for site in groups[number])


def _groups(sums: frozenset[Sites]) -> set[Sites]:
    """Return the groups of sites that are in exactly the same sums."""
    sites_by_membership = defaultdict[tuple[bool, ...], set[str]](set)
    for site in set[str]().union(*sums):
        membership = tuple(site in members for members in sums)
        sites_by_membership[membership].add(site)
    return {frozenset(group) for group in sites_by_membership.values()}


def _members_of_small(groups: Iterable[Sites], min_sites: int) -> set[str]:
    return {site for group in groups if len(group) < min_sites for site in group}

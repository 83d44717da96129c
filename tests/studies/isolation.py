"""Whether any linear combination of some sums isolates a few people, or one site. It knows no particular subtraction.

A matrix has a line for each sum and a column for each person, with what this person adds to the sum. A combination of
lines isolates some people if it is 0 for everyone else. That is so exactly if the matrix loses rank without them.
"""

import numpy as np

# M = sums, R = the matrix's rank, P = people

MOST_SHARE = (
    0.999  # of a combination's sum of squares; with more, the others' part is only a rounding error to a reader
)
NEGLIGIBLE = 1e-9


def isolated_people(contributions_MP: np.ndarray, limit: int) -> set[int]:
    """Fewer than `limit` people whom a combination isolates, or nobody.

    If it isolates k people, their leverages add up to at least 1, so one of them has 1 / k or more. The search takes
    out each such person in turn, and looks for the other k - 1 among the rest. So it misses no combination.
    """
    basis_RP = _orthonormal_basis(contributions_MP)
    tried: set[frozenset[int]] = set()

    def search(chosen: frozenset[int]) -> frozenset[int]:
        if _largest_share(basis_RP, [*chosen]) > MOST_SHARE:
            return chosen
        still_allowed = limit - 1 - len(chosen)
        if not still_allowed or chosen in tried:
            return frozenset()
        tried.add(chosen)

        others_RP = basis_RP.copy()
        others_RP[:, [*chosen]] = 0
        leverages_P = np.square(_orthonormal_basis(others_RP)).sum(0)
        candidates = np.flatnonzero(leverages_P >= MOST_SHARE / still_allowed)
        # People with equal columns are interchangeable, so one of them stands for all.
        _, firsts = np.unique(others_RP[:, candidates].round(9), axis=1, return_index=True)
        found = (search(chosen | {int(person)}) for person in candidates[firsts])
        return next(filter(None, found), frozenset())

    return set(search(frozenset()))


def isolated_sites(contributions_MP: np.ndarray, sites_P: np.ndarray) -> list[str]:
    """The sites for which some combination depends on nobody at another site."""
    basis_RP = _orthonormal_basis(contributions_MP)
    shares = {site: _largest_share(basis_RP, [*np.flatnonzero(sites_P == site)]) for site in np.unique(sites_P)}
    return [str(site) for site, share in shares.items() if share > 1 - NEGLIGIBLE]


def _largest_share(basis_RP: np.ndarray, people: list[int]) -> float:
    """The largest share that these people have in the sum of squares of any combination."""
    part = basis_RP[:, people]
    return float(np.linalg.norm(part, 2) ** 2) if part.size else 0.0


def _orthonormal_basis(lines_MP: np.ndarray) -> np.ndarray:
    lengths_M = np.linalg.norm(lines_MP, axis=1)
    nonzero = lengths_M > NEGLIGIBLE
    if not nonzero.any():
        return lines_MP[:0]
    _, singular_values, directions = np.linalg.svd(lines_MP[nonzero] / lengths_M[nonzero, None], full_matrices=False)
    return directions[singular_values > NEGLIGIBLE]

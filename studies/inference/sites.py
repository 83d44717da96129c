"""How estimates differ between sites. Each site fits the model alone, and sends its part of a few sums.

A site's estimate b is its distance from the pooled estimate in pooled standard errors, so that the sums keep their
digits. Its weight w is 1 / (variance + tau²), where tau² is the variance between sites. A first sum with tau² = 0 gives
the fixed-effect estimate and tau². A second sum with that tau² gives the random-effects estimate.

Source: DerSimonian and Laird 1986, "Meta-analysis in clinical trials", doi:10.1016/0197-2456(86)90046-2.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from murmur.protocol.fit_checks import Heterogeneity
from murmur.protocol.study_results import Estimate
from murmur.studies.report import NORMAL_CRITICAL_VALUE, chi2_p

# P = terms

MOST_PRECISION = 1e6  # of a site's estimate, compared with that of all sites; its square must fit into a sum


class PooledFit(NamedTuple):
    """What sites receive about the fit of all sites: the four lines of a (4, P) tensor."""

    estimate: Tensor
    standard_error: Tensor
    inverse_information: Tensor  # the diagonal
    tau2: Tensor  # in squared standard errors


class FitSums(NamedTuple):
    """The sums over the sites' own fits: the five lines of a (5, P) tensor."""

    sites: Tensor
    w: Tensor
    wb: Tensor
    wb2: Tensor
    w2: Tensor


def fits_into_sums(variance: Tensor, pooled: PooledFit) -> Tensor:
    """Return a mask of a site's estimates that are neither too precise nor too vague for the sums."""
    relative_variance = variance / pooled.standard_error.square()
    return (relative_variance > 1 / MOST_PRECISION) & (relative_variance < MOST_PRECISION**2)


def in_pooled_units(estimate: Tensor, variance: Tensor, pooled: PooledFit) -> tuple[Tensor, Tensor]:
    """Return b and its variance for a site's estimates."""
    return (estimate - pooled.estimate) / pooled.standard_error, variance / pooled.standard_error.square()


def fit_sums(b: Tensor, variance: Tensor, tau2: Tensor) -> Tensor:
    """Return a site's part of `FitSums`."""
    w = 1 / (variance + tau2)
    return torch.stack([*FitSums(sites=torch.ones_like(w), w=w, wb=w * b, wb2=w * b.square(), w2=w.square())])


def between_sites(fixed: FitSums) -> tuple[Tensor, Tensor]:
    """Return Cochran's Q and the estimate of tau² for each term, from the sums with tau² = 0."""
    q = (fixed.wb2 - fixed.wb.square() / fixed.w).clamp(min=0)
    tau2 = (q - fixed.sites + 1) / (fixed.w - fixed.w2 / fixed.w)
    return q, tau2.where(fixed.sites.round() > 1, 0).clamp(min=0)


def heterogeneity(
    estimates: Sequence[Estimate], units: list[float], fixed: FitSums, random: FitSums
) -> list[Heterogeneity]:
    """Describe how each estimate differs between the sites, in the dictionary's units, if at least two count.

    I² is from Higgins and Thompson 2002, "Quantifying heterogeneity in a meta-analysis".

    Args:
        estimates: The pooled estimates, without an intercept.
        units: For each estimate, what b = 1 is in the dictionary's units.
        fixed: The sums with tau² = 0, with one entry for each estimate.
        random: The sums with the estimated tau².
    """

    def weighted_mean(sums: FitSums, index: int) -> tuple[float, float]:
        """Return the weighted mean of the sites' coefficients, and its standard error."""
        mean_b = float(sums.wb[index] / sums.w[index])
        mean = estimates[index].coefficient + units[index] * mean_b
        return mean, units[index] * float(sums.w[index]) ** -0.5

    q_by_term, tau2_by_term = between_sites(fixed)
    terms = zip(estimates, q_by_term.tolist(), tau2_by_term.tolist(), strict=True)
    results: list[Heterogeneity] = []
    for index, (estimate, q, tau2) in enumerate(terms):
        site_count = round(float(fixed.sites[index]))
        freedom = site_count - 1
        if freedom < 1:
            continue

        fixed_mean, fixed_error = weighted_mean(fixed, index)
        random_mean, random_error = weighted_mean(random, index)
        results.append(
            Heterogeneity(
                term=estimate.term,
                sites=site_count,
                q=q,
                p=chi2_p(q, freedom),
                i2=1 - freedom / max(q, freedom),
                tau2=tau2 * units[index] ** 2,
                fixed=fixed_mean,
                fixed_error=fixed_error,
                random=random_mean,
                random_error=random_error,
                low=random_mean - NORMAL_CRITICAL_VALUE * random_error,
                high=random_mean + NORMAL_CRITICAL_VALUE * random_error,
            )
        )
    return results

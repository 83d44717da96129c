"""How estimates differ between sites. Each site fits the model alone, and only sums over these fits leave it.

Source: DerSimonian and Laird 1986, "Meta-analysis in clinical trials", doi:10.1016/0197-2456(86)90046-2.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from murmur.protocol.fit_checks import Heterogeneity
from murmur.protocol.studies import ENOUGH_PEOPLE
from murmur.protocol.study_results import Estimate
from murmur.studies.estimable import DISTINCT
from murmur.studies.families import Family
from murmur.studies.likelihood import Sample
from murmur.studies.newton import MOST_STEPS, Newton, Verdict
from murmur.studies.report import NORMAL_REACH, chi2_p

# P = terms

FEWEST_FITS = 4  # six published numbers would determine the estimates and errors of three sites
MOST_PRECISION = 1e6  # of a site's estimate, compared with that of all sites; its square must fit into a sum


def meat(scores: Tensor, clusters: Tensor) -> Tensor:
    """(P, P): the middle of the sandwich estimator, from each row's score and the number of its cluster."""
    totals = scores.new_zeros(int(clusters.max()) + 1 if len(clusters) else 0, scores.shape[1])
    totals.index_add_(0, clusters, scores)
    return totals.T @ totals


def own_sums(family: Family, rows: Sample, places: list[int], clusters: Tensor | None, pooled: Tensor) -> Tensor:
    """(5, P): 1, w, wb, wb² and w² of this site's own fit, or zeros if it has none. w is 1 / (variance + tau²).

    places: of the model's terms. clusters: for robust errors. pooled: (3, P), the estimate of all sites, its error, and
    tau² in squared errors. b counts errors from that estimate, so that the sums keep their digits.
    """
    sums = pooled.new_zeros(5, pooled.shape[1])
    (centre, unit, between) = pooled[:, places]
    if own := _own_fit(family, rows, places, clusters):
        b = (own[0] - centre) / unit
        w = 1 / (own[1] / unit.square() + between)
        if (own[1] * MOST_PRECISION > unit.square()).all():
            sums[:, places] = torch.stack([torch.ones_like(w), w, w * b, w * b.square(), w.square()])
    return sums


def between_sites(fixed: Tensor) -> tuple[Tensor, Tensor]:
    """(P,) each: Cochran's Q and tau², from the sums with tau² = 0."""
    sites, w, wb, wbb, ww = fixed
    q = (wbb - wb.square() / w).clamp(min=0)
    return q, ((q - sites + 1) / (w - ww / w)).nan_to_num().clamp(min=0)


def heterogeneity(
    estimates: Sequence[Estimate], units: list[float], fixed: Tensor, random: Tensor
) -> list[Heterogeneity]:
    """units: what b = 1 is for each estimate. fixed, random: (5, estimates), the sums without and with tau²."""
    results: list[Heterogeneity] = []
    for at, (one, q, tau2) in enumerate(zip(estimates, *(one.tolist() for one in between_sites(fixed)), strict=True)):
        mean, mixed = (one.coefficient + units[at] * float(sums[2, at] / sums[1, at]) for sums in (fixed, random))
        error, mixed_error = (units[at] * float(sums[1, at]) ** -0.5 for sums in (fixed, random))
        sites = round(float(fixed[0, at]))
        results.append(
            Heterogeneity(
                term=one.term,
                sites=sites,
                q=q,
                p=chi2_p(q, sites - 1),
                i2=1 - (sites - 1) / max(q, sites - 1),
                tau2=tau2 * units[at] ** 2,
                fixed=mean,
                fixed_error=error,
                random=mixed,
                random_error=mixed_error,
                low=mixed - NORMAL_REACH * mixed_error,
                high=mixed + NORMAL_REACH * mixed_error,
            )
        )
    return results


def _own_fit(family: Family, rows: Sample, places: list[int], clusters: Tensor | None) -> tuple[Tensor, Tensor] | None:
    """The estimates and their variances; None if the site has too few people, or a term has no estimate here."""
    if len(rows.people.unique()) < max(ENOUGH_PEOPLE, 3 * (len(places) + 1)):
        return None
    weights = rows.x.new_zeros(rows.x.shape[1])
    newton = Newton({})
    for step in range(MOST_STEPS):
        own = family.likelihood(rows, weights, True)
        summed = own.likelihood.of_terms(places)
        if not step:
            root, singular = torch.linalg.cholesky_ex(summed.information)
            if singular or (root.diagonal().square() <= DISTINCT * rows.x[:, places].square().sum(0)).any():
                return None
        dispersion = float(summed.deviance) / (len(rows.y) - len(places) - 1) if family.gaussian else 1.0
        if dispersion <= 0 or (verdict := newton.step(weights[places], summed, dispersion)) is Verdict.INFINITE:
            return None
        weights[places] = newton.weights
        if verdict is Verdict.CONVERGED:
            inverse = torch.linalg.inv(summed.information)
            if clusters is None:
                return newton.weights, inverse.diagonal() * dispersion
            return newton.weights, (inverse @ meat(own.scores[:, places], clusters) @ inverse).diagonal()
    return None

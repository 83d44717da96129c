"""Robust covariances of a regression's estimates, by the sandwich estimator.

Sources: White 1980, "A Heteroskedasticity-Consistent Covariance Matrix Estimator and a Direct Test for
Heteroskedasticity". For clusters: Liang and Zeger 1986, "Longitudinal data analysis using generalized linear models".
"""

from torch import Tensor

from murmur.protocol.errors import OperatorError

# N = rows, P = terms

LEAST_VARIANCE = 1e-12  # of a sandwich estimate, relative to the model's own


def sandwich_meat(scores_NP: Tensor, clusters_N: Tensor) -> Tensor:
    """Return a site's (P, P) part of the sandwich's middle, from each row's score and the number of its cluster."""
    cluster_count = int(clusters_N.max()) + 1 if len(clusters_N) else 0
    cluster_scores = scores_NP.new_zeros(cluster_count, scores_NP.shape[1])
    cluster_scores.index_add_(0, clusters_N, scores_NP)
    return cluster_scores.T @ cluster_scores


def sandwich_covariance(inverse_information: Tensor, meat: Tensor, dispersion: Tensor) -> Tensor:
    """Return the (P, P) robust covariance of the estimates.

    Args:
        inverse_information: (P, P) the inverse of the information matrix at the estimate.
        meat: (P, P) the sum of `sandwich_meat` over all sites.
        dispersion: The variance of the residuals in a linear regression, otherwise 1.

    Raises:
        OperatorError: A term's robust variance is nearly 0, compared with the model's own.
    """
    covariance = inverse_information @ meat @ inverse_information
    if (covariance.diagonal() <= LEAST_VARIANCE * dispersion * inverse_information.diagonal()).any():
        raise OperatorError(
            "a term has no standard error, because its residuals cancel within each person or site: "
            "check whether the outcome is repeated in a person's rows, or leave out the term"
        )
    return covariance


def small_sample_factor(*, clusters: int, rows: int, residual_freedom: int) -> float:
    """Return the factor that corrects a linear regression's robust covariance: HC1, or its counterpart for clusters.

    Source: MacKinnon and White 1985, "Some heteroskedasticity-consistent covariance matrix estimators with improved
    finite sample properties".
    """
    return clusters / (clusters - 1) * (rows - 1) / residual_freedom

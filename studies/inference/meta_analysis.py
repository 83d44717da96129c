"""The sites' own fits of a regression with site effects: which count for each term, and which are published by name.

    check            Sites say which terms they can estimate, and the server chooses the terms and the named sites.
    fixed effects    One sum over the sites' estimates, with those of the named sites in their blocks.
    random effects   The same sum with the variance between sites.

`sites.py` has the statistics, and `disclosure/by_site.py` the rules for naming a site. A site's estimate is *hidden* if
it is not named. Hidden estimates only count for a term if there are enough of them.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from murmur import Server, Tensors
from murmur.protocol.fit_checks import SiteEstimate, SiteFit
from murmur.protocol.studies import MIN_SITES
from murmur.protocol.study_results import Estimate
from murmur.studies.design import Array, Design
from murmur.studies.disclosure import by_site
from murmur.studies.disclosure.analysis import SITE_IDS, limit_of
from murmur.studies.disclosure.by_site import MIN_SILENT_SITES, SITE_NAMES
from murmur.studies.disclosure.cells import SiteData
from murmur.studies.report import NORMAL_CRITICAL_VALUE

from . import comparisons, own_fit, sites
from .diagnostics import FOR_SITES, USED_TERMS, USES_SANDWICH, Diagnostics
from .fits import MAIN, Shapes

# S = sites, P = terms. In masks of terms, the intercept stands for a site's numbers of rows and events.

POOLED = FOR_SITES + "pooled"  # (4, P) the lines of `sites.PooledFit`
NAMED = FOR_SITES + "named"  # (S, P) 1 for each estimate that is published
WITH_HIDDEN = FOR_SITES + "with_hidden"  # (P,) 1 if the hidden estimates count
LARGE_SHARE = 0.05  # of the pooled information; subtraction gives a smaller site's estimate only very roughly


class _Status(NamedTuple):
    """What a site says about each term: the lines of a (6, P) tensor of zeros and ones, or of their sum."""

    compares: Tensor  # the pooled estimate has something from this site
    has_estimate: Tensor
    lacks_estimate: Tensor  # although it compares
    lacks_large_estimate: Tensor  # and has a `LARGE_SHARE`
    has_small_cell: Tensor
    lacks_values: Tensor


class _Own(NamedTuple):
    """A site's own fit, with its rows."""

    fit: own_fit.OwnFit
    status: _Status
    sizes: Tensor  # (2,) its rows and events


@dataclass(frozen=True, slots=True)
class MetaAnalysis:
    """The sums and steps of the three phases. Sites are only named if the model has `SITE_IDS`."""

    diagnostics: Diagnostics

    @property
    def design(self) -> Design:
        return self.diagnostics.fits.design

    def prepare(self, server: Server) -> None:
        """Put the converged main fit into the model, with which sites compare their own."""
        model = server.model
        fit_state = server.state[MAIN]
        terms = self.diagnostics.fits.estimated_terms(server.state, MAIN)
        inverse_information = torch.ones_like(model[MAIN])
        inverse_information[terms] = torch.linalg.inv(fit_state["information"]).diagonal()
        standard_errors = (inverse_information * fit_state["scale"]).sqrt()
        pooled = sites.PooledFit(model[MAIN], standard_errors, inverse_information, torch.zeros_like(standard_errors))
        model[POOLED] = torch.stack([*pooled])

    # The phase "check"

    def status_shapes(self, model: Tensors) -> Shapes:
        status_shape = (len(_Status._fields), len(model[MAIN]))
        shapes: Shapes = {"status": status_shape}
        if SITE_IDS in model:
            site_count = len(model[SITE_IDS])
            shapes |= {"own status": (site_count, *status_shape), "sizes": (site_count,)}
        return shapes

    def status_sums(self, model: Tensors, data: SiteData, selected_rows: Array, complete_rows: Array) -> Tensors:
        """Return a site's status: in its own block if it may be named, and otherwise in the sum of the silent sites."""
        own = self._own(model, data, selected_rows, complete_rows)
        status = torch.stack([*own.status]).double()
        if SITE_IDS not in model:
            return Tensors(status=status)

        has_enough_rows = (own.sizes[0] > 0) & ~own.status.has_small_cell[0]
        return Tensors(
            {
                "status": status * (not data.shares_totals),
                "own status": by_site.in_own_block(model, data, status),
                "sizes": by_site.in_own_block(model, data, by_site.size(data) * has_enough_rows),
            }
        )

    def choose(self, server: Server, total: Tensors) -> bool:
        """Put into the model which estimates are named and which count, and return whether there are any."""
        model = server.model
        silent = _Status(*total["status"].round())
        if SITE_IDS in model:
            willing = _Status(*total["own status"].round().bool().unbind(1))
            named_SP = self._named(silent, willing, total["sizes"])
            hidden_estimates = silent.has_estimate + (willing.has_estimate & ~named_SP).sum(0)
            model[NAMED] = named_SP.double()
            server.state["lacking"] = willing.lacks_values.double()
        else:
            named_SP = torch.zeros(0, len(model[MAIN]), dtype=torch.bool)
            hidden_estimates = silent.has_estimate

        # The pooled estimate minus that of the other sites would give the estimate of a large site that is left out.
        would_reveal = (silent.lacks_large_estimate > 0) & (silent.lacks_estimate < MIN_SITES)
        with_hidden = (hidden_estimates >= MIN_SILENT_SITES) & ~would_reveal
        model[WITH_HIDDEN] = with_hidden.double()
        return bool(with_hidden.any() or named_SP.any())

    def _named(self, silent: _Status, willing: _Status, sizes_S: Tensor) -> Tensor:
        """Return the (S, P) mask of the estimates to publish. The tensors of `willing` are (S, P) masks."""
        may_be_named = willing.has_estimate & ~willing.has_small_cell
        may_be_named[:, 0] = sizes_S > 0
        reveals_silent_sites = by_site.has_few(silent.compares) | by_site.has_few(silent.has_estimate)
        may_be_named &= ~own_fit.with_related_terms(self.design, reveals_silent_sites)

        named_SP = may_be_named.clone()
        is_estimated = willing.has_estimate.any(0) | (silent.has_estimate > 0)
        has_small_cell = willing.has_small_cell.any(0) | (silent.has_small_cell > 0)
        for term in has_small_cell.nonzero()[:, 0].tolist():
            related = own_fit.with_related_terms(self.design, torch.arange(len(has_small_cell)) == term)
            # A cover has enough people in all cells. One that lacks the column is not in the pooled counts.
            can_cover = may_be_named[:, related & (is_estimated | (term == 0))].all(1) & ~willing.lacks_values.any(1)
            cover = by_site.smallest(can_cover & (sizes_S > 0), sizes_S)
            hidden_sites = cover if cover.any() else torch.ones_like(cover)
            named_SP &= ~(hidden_sites[:, None] & related)
        return named_SP

    # The phases "fixed effects" and "random effects"

    def fit_shapes(self, model: Tensors) -> Shapes:
        term_count = len(model[MAIN])
        shapes: Shapes = {"fits": (len(sites.FitSums._fields), term_count)}
        if SITE_IDS in model:
            site_count = len(model[SITE_IDS])
            shapes |= {"own fit": (site_count, 2, term_count), "own sizes": (site_count, 2)}
        return shapes

    def fit_sums(self, model: Tensors, data: SiteData, selected_rows: Array, complete_rows: Array) -> Tensors:
        """Return a site's part of `sites.FitSums`, and the estimates that both it and the server allow to be named."""
        own = self._own(model, data, selected_rows, complete_rows)
        pooled = sites.PooledFit(*model[POOLED])
        distance, variance = sites.in_pooled_units(own.fit.estimate, own.fit.variance, pooled)
        has_estimate = own.status.has_estimate
        counts = has_estimate & model[WITH_HIDDEN].bool()
        if SITE_IDS not in model:
            return Tensors(fits=sites.fit_sums(distance, variance, pooled.tau2).where(counts, 0))

        is_named = model[NAMED][by_site.own_block(model, data)].any(0) & ~own.status.has_small_cell
        named_estimates = is_named & has_estimate
        return Tensors(
            {
                "fits": sites.fit_sums(distance, variance, pooled.tau2).where(counts | named_estimates, 0),
                "own fit": by_site.in_own_block(
                    model, data, torch.stack([distance, variance]).where(named_estimates, 0)
                ),
                "own sizes": by_site.in_own_block(model, data, own.sizes * is_named[0]),
            }
        )

    def add_variance_between_sites(self, server: Server, total: Tensors) -> None:
        """Keep the sums of the phase "fixed effects", and put tau² into the model for the next phase."""
        server.state["fixed"] = total["fits"]
        _, tau2 = sites.between_sites(sites.FitSums(*total["fits"]))
        pooled = sites.PooledFit(*server.model[POOLED])._replace(tau2=tau2)
        server.model[POOLED] = torch.stack([*pooled])

    def result_fields(
        self, server: Server, design: Design, estimates: list[Estimate], total: Tensors
    ) -> dict[str, Any]:
        """Return `heterogeneity` and `site_fits`, from the sums of the last phase.

        `design` and `estimates` have only the terms in the state's `places`.
        """
        terms = server.state["places"][1:]  # without the intercept
        fixed = sites.FitSums(*server.state["fixed"][:, terms])
        random = sites.FitSums(*total["fits"][:, terms])
        pooled = sites.PooledFit(*server.model[POOLED][:, terms])

        # The sums count in pooled standard errors of the scaled columns. Convert these to the dictionary's units.
        widths = torch.tensor([term.width for term in design.terms[1:]], dtype=torch.float64)
        units = (pooled.standard_error * design.outcome.width / widths).tolist()
        fields: dict[str, Any] = {"heterogeneity": sites.heterogeneity(estimates, units, fixed, random)}
        if SITE_IDS not in server.model:
            return fields

        def site_estimate(index: int, distance: float, variance: float) -> SiteEstimate:
            coefficient = estimates[index].coefficient + units[index] * distance
            error = units[index] * variance**0.5
            return SiteEstimate(
                term=estimates[index].term,
                coefficient=coefficient,
                error=error,
                low=coefficient - NORMAL_CRITICAL_VALUE * error,
                high=coefficient + NORMAL_CRITICAL_VALUE * error,
                fixed_weight=1 / variance / float(fixed.w[index]),
                random_weight=1 / (variance + float(pooled.tau2[index])) / float(random.w[index]),
            )

        fields["site_fits"] = []
        for block, name in enumerate(server.state[SITE_NAMES]):
            own_values = total["own fit"][block][:, terms].T.tolist()
            site_estimates = [site_estimate(index, *values) for index, values in enumerate(own_values) if values[1] > 0]
            rows, events = map(round, total["own sizes"][block].tolist())
            is_lacking = server.state["lacking"][block, terms]
            lacking = [estimate.column for estimate, lacks in zip(estimates, is_lacking, strict=True) if lacks]
            if site_estimates or rows:
                fields["site_fits"].append(
                    SiteFit(
                        site=name,
                        rows=rows or None,
                        events=events if rows and design.binary else None,
                        lacking=[*dict.fromkeys(lacking)],
                        estimates=site_estimates,
                    )
                )
        return fields

    # At a site, in all phases

    def _own(self, model: Tensors, data: SiteData, selected_rows: Array, complete_rows: Array) -> _Own:
        """Fit the model to the site's rows. A site that may be named also does without the columns that it lacks."""
        design = self.design
        no_terms = torch.zeros(len(design.terms), dtype=torch.bool)
        rows, lacks_values = complete_rows, no_terms
        if SITE_IDS in model and data.shares_totals:
            data, rows, lacks_values = own_fit.own_rows(design, data, selected_rows, complete_rows)

        sample = design.sample(data.columns, data.people, rows)
        is_fitted = model[USED_TERMS].bool() & ~lacks_values
        compares = comparisons.compared_terms(design, data, rows) & is_fitted
        terms = is_fitted[1:].nonzero()[:, 0].add(1).tolist() if compares[0] else []
        clusters = None
        if model[USES_SANDWICH]:
            # A site alone can't be clustered by site, so its people are the clusters instead.
            clusters = sample.people if self.diagnostics.errors == "sites" else self.diagnostics.clusters(sample)
        fit = own_fit.fit_alone(design.family, sample, terms, clusters, scaled=self.diagnostics.errors == "scaled")

        pooled = sites.PooledFit(*model[POOLED])
        has_estimate = fit.has_estimate & sites.fits_into_sums(fit.variance, pooled)
        has_estimate &= ~own_fit.with_related_terms(design, lacks_values)  # without its interaction, a term differs
        lacks_estimate = compares & ~has_estimate
        lacks_estimate[0] = False

        has_large_share = no_terms
        if lacks_estimate.any():
            information = self.diagnostics.fits.evaluate(model, sample, MAIN).likelihood.information
            has_large_share = information.diagonal() * pooled.inverse_information >= LARGE_SHARE

        has_small_cell = no_terms
        if SITE_IDS in model:
            has_small_cell = own_fit.terms_with_small_cells(design, data, rows, fit, limit_of(model))

        status = _Status(
            compares, has_estimate, lacks_estimate, lacks_estimate & has_large_share, has_small_cell, lacks_values
        )
        events = float(sample.y.sum()) if design.binary else 0.0
        return _Own(fit, status, sizes=torch.tensor([float(rows.sum()), events], dtype=torch.float64))

"""A regression by site: for each term, the sites' own estimates with their fixed and random effects."""

from collections.abc import Iterator

from markupsafe import Markup

from murmur.protocol.fit_checks import Heterogeneity, SiteFit
from murmur.protocol.study_results import Estimate, Fit, p_text

from ..text.language import _
from . import captions
from .parts import INDENT, Figure, Table, effect_text
from .subgroup_plot import SubgroupRow, subgroup_plot
from .unanswered import DASH


def site_parts(fit: Fit) -> Iterator[Table | Figure]:
    """Yield the table of the sites' estimates and its forest plot, if any site is named."""
    if table := site_table(fit):
        yield table
        yield Figure("site-forest", _("Forest plot. {caption}", caption=table.caption), site_forest(fit))


def site_table(fit: Fit) -> Table | None:
    """Return a heading for each term, and below it a row for each named site and each mean; None without any."""
    if rows := _rows(fit):
        caption = captions.model_caption(fit, _("Estimates by site"))
        return Table("by-site", caption, [_header(fit), *(row.cells for row in rows)])
    return None


def site_forest(fit: Fit) -> Markup:
    """Draw the rows of `site_table`."""
    return subgroup_plot(_header(fit), _rows(fit), title="Forest plot by site", has_overall=False)


def _header(fit: Fit) -> list[str]:
    counts = "n" if fit.events is None else _("Events/n")
    return [_("Term and site"), counts, f"{fit.effect.capitalize()} (95\xa0%\xa0CI)", _("Weight")]


def _rows(fit: Fit) -> list[SubgroupRow]:
    heterogeneity_by_term = {sites.term: sites for sites in fit.heterogeneity}
    rows: list[SubgroupRow] = []
    for pooled in fit.estimates:
        site_rows = [_site_row(site, pooled) for site in fit.site_fits]
        if any(row.estimate for row in site_rows):
            rows += [SubgroupRow([pooled.label, "", "", ""], None), *site_rows]
            if sites := heterogeneity_by_term.get(pooled.term):
                rows += _mean_rows(pooled, sites)
    return rows


def _site_row(site: SiteFit, pooled: Estimate) -> SubgroupRow:
    """Return a site's counts, its estimate of a term and its weight among the random effects, or dashes."""
    counts = "/".join(f"{count:,}" for count in (site.events, site.rows) if count is not None) or DASH
    for own in site.estimates:
        if own.term == pooled.term:
            estimate = pooled.with_coefficient(own.coefficient, own.error)
            return SubgroupRow(
                [INDENT + site.site, counts, effect_text(estimate), f"{own.random_weight:.1%}"], estimate
            )
    return SubgroupRow([INDENT + site.site, counts, DASH, DASH], None)


def _mean_rows(pooled: Estimate, sites: Heterogeneity) -> Iterator[SubgroupRow]:
    fixed_label = _("Fixed effect, {sites} sites", sites=sites.sites)
    random_label = _("Random effects (I² = {i2}, {p})", i2=f"{sites.i2:.0%}", p=p_text(sites.p))
    for label, estimate in (
        (fixed_label, pooled.with_coefficient(sites.fixed, sites.fixed_error)),
        (random_label, pooled.with_coefficient(sites.random, sites.random_error)),
    ):
        yield SubgroupRow([INDENT + label, "", effect_text(estimate), ""], estimate, is_mean=True)

"""Withholds the estimates of merged levels that are neighbours only in the alphabet, such as None and Severe.

The levels stay merged in the model, which protects the rare one and still adjusts the other terms. But the merged
level's estimate means nothing, and neither does a comparison with it if it is the reference.
"""

from collections.abc import Sequence

from murmur.protocol.errors import OperatorError
from murmur.protocol.fit_checks import Heterogeneity, JointTest, SiteEstimate
from murmur.protocol.study_results import Estimate, Fit
from murmur.protocol.study_results.labels import merged_name
from murmur.tables.columns import has_given_order

from .formulas.variables import Variable


def no_partner(name: str) -> str:
    return f"{name} has a rare level, and its alphabetical order doesn't say which level that should join"


def without_unordered_merges(fit: Fit, asked_variables: Sequence[Variable]) -> Fit:
    """Return a fit without those estimates. Raises OperatorError if no other would remain."""
    unordered = [variable.name for variable in asked_variables if not has_given_order(variable.column)]
    terms_by_variable = {name: terms for name in unordered if (terms := _terms_to_withhold(fit, name))}
    if not terms_by_variable:
        return fit
    withheld_terms = set[str]().union(*terms_by_variable.values())

    def kept[Entry: (Estimate, Heterogeneity, JointTest, SiteEstimate)](entries: list[Entry]) -> list[Entry]:
        return [entry for entry in entries if entry.term not in withheld_terms]

    if not any(estimate.column for estimate in kept(fit.estimates)):
        raise OperatorError("; ".join(map(no_partner, terms_by_variable)))

    withheld_labels = {estimate.label for estimate in fit.estimates if estimate.term in withheld_terms}
    incomplete_effects = {estimate.column for estimate in fit.estimates if estimate.term in withheld_terms}
    without_reference = [name for name in terms_by_variable if _has_merged_reference(fit, name)]
    update = {
        "withheld": [*terms_by_variable],
        "estimates": kept(fit.estimates),
        "references": {name: code for name, code in fit.references.items() if name not in without_reference},
        "tests": [test for test in fit.tests if test.term not in incomplete_effects],
        "heterogeneity": kept(fit.heterogeneity),
        "proportional_hazards": kept(fit.proportional_hazards),
        "site_fits": [site.model_copy(update={"estimates": kept(site.estimates)}) for site in fit.site_fits],
        "site_warning": fit.site_warning and [label for label in fit.site_warning if label not in withheld_labels],
    }
    return fit.model_copy(update=update)


def _terms_to_withhold(fit: Fit, name: str) -> set[str]:
    terms = {estimate.term for estimate in fit.estimates if f":{name}:" in f":{estimate.column}:"}
    if _has_merged_reference(fit, name):
        # With `drug * pain`, the estimate of the drug is its effect at the reference level of pain.
        effects = [{*estimate.column.split(":")} for estimate in fit.estimates if estimate.term in terms]
        parts_by_term = {estimate.term: {*estimate.column.split(":")} for estimate in fit.estimates}
        return {term for term, parts in parts_by_term.items() if any(parts <= effect for effect in effects)}
    levels = [f"{name}: {merged_name(group)}" for group in fit.merged_levels.get(name, ())]
    return {term for term in terms if any(level in term for level in levels)}


def _has_merged_reference(fit: Fit, name: str) -> bool:
    return fit.references.get(name, "") in map(merged_name, fit.merged_levels.get(name, ()))

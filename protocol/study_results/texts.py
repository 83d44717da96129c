"""The sentences and number formats that terminal, plots and pages share."""

import math
from typing import Any

# What a result says about itself. Pages translate these.
NOTES = {
    "event": "Event: {event}, {events} events.",
    "time": "Time: {time}.",
    "strata": "Strata within each site: {columns}.",
    "references": "Reference levels: {categories}.",
    "rows": "{rows} rows from {sites} sites.",
    "rounded": "The numbers of rows and events are rounded down, in steps of {step}. Subtracted from those of the "
    "characteristics, they would give a suppressed number of missing values.",
    "site_names": "Participating sites: {sites}.",
    "people": "The rows belong to {people} people, but the standard errors treat them as independent.",
    "repeated": "The rows belong to {people} people.",
    "counts_rows": "The rows belong to {people} people. Counts and statistics are of rows, not of people.",
    "where": "Only rows with {where} were used. Excluded rows, in order: {counts}.",
    "not_met": "Not {condition}",
    "failed_or_unknown": "{failure}, or unknown",
    "unknown_whether": "Unknown whether {condition}",
    "meaning": "“{label}” stands for {meaning}.",
    "missing_as_unlisted": "Rows in which {label} is missing were analysed as not having a listed value, as in R. To "
    "leave them out, add the filter {condition}.",
    "interactions": "Because of the interaction, the estimates and tests of {terms} alone are not overall effects. "
    "Each holds where the interaction's other variables are at their reference level, or 0.",
    "hazards_method": "Proportional hazards were tested against untransformed time with Grambsch and Therneau's "
    "approximation, as in lifelines. The score test of R's cox.zph gives other p-values.",
    "auc_weights": "The AUC within sites weights each site by events × non-events / n (van Elteren).",
    "site_effects": "With site effects, each site has its own baseline, so the estimates compare rows within sites.",
    "one_outcome": "Sites that add nothing, because their outcome never varies: {sites}.",
    "site_warning": "Differences between sites change the conclusion about {terms}. Fit the model with site effects.",
    "no_site_check": "The model ignores differences between sites, and could not be compared with one that has them.",
    "no_heterogeneity": "There is no estimate of heterogeneity for {terms}: fewer than four sites can estimate it "
    "alone, or subtraction would reveal the estimate of another site.",
    "heterogeneity_sites": "The heterogeneity of some terms is that of fewer sites. The others have too few people or "
    "events, or the term is constant there or separates the outcomes.",
    "site_fits": "Each site fitted the model to its own rows. The fixed-effect estimate weights them by their inverse "
    "variances, and the random-effects estimate is DerSimonian and Laird's.",
    "hidden_site_fits": "A site's estimate is missing if the site doesn't share its totals, can't estimate the term, "
    "or has a group of fewer than {limit} people. The smallest other site is then left out too, if subtraction would "
    "reveal that group. Missing estimates only count for the fixed and random effects if there are at least four.",
    "lacking_at_site": "{site} has no values of {columns}. Its own estimates are not adjusted for that, and its rows "
    "are not in the pooled model.",
    "few_silent_sites": "There are no results by site, because subtraction would reveal those of the one to three "
    "sites that don't share their totals. These can agree with murmur client totals yes.",
    "near_at_site": "There are no results by site: together with earlier results by site, they could describe fewer "
    "than {limit} people at one site, or a site that doesn't share its totals. Other filters or missing values "
    "cause this; the same rows as before can be shown by site.",
    "unnamed_sites": "{unnamed} of the {sites} sites are only in the total: they don't share their totals, have too "
    "few people, or are left out so that subtraction doesn't reveal such a site.",
    "hidden_at_sites": "What is suppressed at one site is suppressed at a second one, or at all.",
    "weights": "Rows were weighted by {weights}.",
    "robust_errors": "Standard errors are robust (sandwich estimator).",
    "clustered_errors": "Standard errors are robust, and clustered by person.",
    "sites_errors": "Standard errors are robust, and clustered by site.",
    "scaled_errors": "Standard errors allow for overdispersion (Pearson's estimate).",
    "hazards": "Hazard ratios may change with time (p < 0.05 in the test of proportional hazards): {terms}.",
    "hazards_global": "Hazard ratios may change with time: the global test of proportional hazards has p < 0.05, "
    "although no single term has.",
    "performance": "The apparent area under the ROC curve (AUC), pooled over sites, is {auc} ({low} to {high}).",
    "performance_within": "The apparent area under the ROC curve (AUC) within sites is {auc} ({low} to {high}).",
    "auc_error": "Rounding of the risks changes this AUC by less than {error}.",
    "tenths": "Calibration groups are formed from each site's own tenths of predicted risk.",
    "concordance": "Within sites, the model's concordance (Harrell's C) is {concordance}.",
    "validation": "In leave-one-site-out validation (approximated by one Newton step), the mean AUC within sites is "
    "{auc} ({low} to {high}). Unlike the pooled AUC, it gains nothing from differences between sites, so a gap between "
    "the two need not mean overfitting.",
    "auc_interval": "Its 95 % confidence interval is {low} to {high}, and the ratio of observed to expected events "
    "is {ratio}.",
    "empty_sites": "Sites without a complete row: {empty} of {asked}.",
    "missing": "Rows with missing values were left out (missing: {columns}).",
    "unused": "Levels without usable rows have no estimate: {categories}.",
    "merged_levels": "A level was merged with the next common level, or else the last, if too few people or sites had "
    "it or one of its outcomes: {categories}.",
    "withheld_levels": "To protect a rare level of {column}, these levels count as one: {categories}. Only the "
    "alphabet made them neighbours, so no comparison with them is reported.",
    "dropped": "Not in the model, because too few people or sites had one of its levels, an outcome at that level, "
    "or rows to compare it with: {columns}.",
    "overdispersion": "The deviance is {ratio} times its degrees of freedom, so these intervals are probably too "
    "narrow. Fit the model with robust standard errors: --errors robust.",
    "linear_rate": "This regression is linear. To model a rate with this offset, use the family poisson.",
    "few_rows": "With fewer than {few} rows for each term, the standard errors may be too small.",
    "auc": "On {tested} held-out rows, the area under the ROC curve is {auc}.",
    "average_precision": "The average precision is {precision}. Guessing would give {share}, the share of events.",
    "thresholds": "The figures of the thresholds come from counts in steps of {step}. The thresholds were chosen on "
    "the same data, so expect slightly worse figures on new data.",
    "unreached": "A target has no threshold if it allows too few alerts for the minimum cell size, or if too many rows "
    "share the highest risk. Allow more alerts, or test on more data.",
    "worse_than_guessing": "The model ranks worse than guessing: the AUC's confidence interval is below 0.5. Don't use "
    "it, and check that all sites code the outcome in the same way.",
    "left_out": "Left out, because too few people or sites have a value: {columns}.",
    "quartiles": "Quartiles are sample quantiles of type {type} (Hyndman and Fan).",
    "coarse_quartiles": "The quartiles of {column} are accurate to {error}.",
    "grid": "To protect single people, the curves and numbers at risk come from counts on a grid of times, rounded to "
    "multiples of the minimum cell size of {limit}. The rounding and the grid set the largest error: how far a curve "
    "can be from the exact Kaplan-Meier estimate, in percentage points. The confidence intervals include it.",
    "curve_error": "At all times of the grid until {end} where a curve's rounded number at risk is at least {people}, "
    "the error is at most {error} percentage points.",
    "curve_ends": "A curve ends before fewer than about {people} people remain at risk, because it would then describe "
    "single people. There is no value after {ends}.",
    "t_test": "Welch's t test: {columns}.",
    "anova_test": "Welch's one-way analysis of variance: {columns}.",
    "chi_square_test": "Pearson's chi-square test: {columns}.",
    "yates_test": "Pearson's chi-square test with Yates' correction: {columns}.",
    "small_expected": "An expected count is below 5, so the p-value may be inaccurate: {columns}.",
    "no_test": "No test, because a number is suppressed or the values don't vary: {columns}.",
    "no_tests_of_rows": "There are no tests, because rows of the same person are not independent.",
    "log_rank": "Log-rank test, stratified by site: chi-square {chi2}, df = {df}, {p}.",
    "complete": "Only rows with a value for {columns} were used.",
    "no_log_rank": "There is no log-rank test, because fewer than three sites can compare the groups.",
    "untested": "The model was not tested, because too few held-out people have one of the outcomes.",
    "merged": "In training, small groups of categories or missing values joined a larger group: {columns}.",
    "hidden_counts": "Some counts of {columns} are suppressed.",
    "hidden": "A count is suppressed if it comes from a single site or is below the minimum cell size of {limit}. "
    "Other counts, however large, are suppressed with it if subtraction would reveal it.",
    "hidden_in_groups": "What is suppressed in one group is suppressed in all groups.",
    "hidden_few": "All statistics of {columns} are suppressed, because too few people or sites have a value.",
    "hidden_lacking": "All statistics of {columns} are suppressed, because a site has few or no values, so subtraction "
    "would reveal its totals.",
    "hidden_groups": "The statistics of {columns} by group are suppressed, because a group has too few people or sites "
    "with a value, or differs too little from another.",
    "hidden_moments": "The mean and SD of {columns} are suppressed, because they would reveal a few extreme values or "
    "a suppressed count.",
    "hidden_performance": "The AUC, the Brier score and the calibration are suppressed, because together with the "
    "estimates they would reveal a small count.",
    "hidden_quartiles": "The quartiles of {columns} are suppressed, because they need at least {people} people.",
    "padded": "Sites left out a few randomly chosen people, so that no two results differ by fewer than {limit}.",
    "near": "This result differs from another, or from the whole table, by fewer than {limit} people. Subtraction may "
    "reveal their values. Each site has logged this.",
    "near_question": "This result differs by fewer than {limit} people from the answer to “{question}”. Subtraction "
    "may reveal their values. Each site has logged this.",
    "near_events": "The filter excludes fewer than {limit} people with one of the outcomes. Don't publish this result "
    "together with the events of all rows: readers could subtract them.",
    "waiting": "A table has changed. This result is of the frozen rows: changes enter with a new release, once they "
    "concern {limit} people.",
    "unfit": "Left out, because they don't fit at every site: {columns}.",
    "to_check": "When this result was computed, sites had yet to check or confirm these columns: {columns}.",
    "remapped": "This result is outdated: sites have since changed the mapping of {columns}. Ask the question again.",
    "redefined": "This result is outdated: the dictionary has since changed the definition of {columns}. Ask the "
    "question again.",
    "earlier_release": "This result is outdated: the study has since moved to release {release}. Ask the question "
    "again.",
    "unrecorded": "The mappings of {sites} were not recorded with this result, so it can't show whether they were "
    "corrected later. Ask the question again, with up-to-date agents.",
}
HISTORY_WARNINGS = ("remapped", "redefined", "earlier_release", "unrecorded")  # predictions repeat these
INTERNAL_WARNINGS = (
    "near",
    "near_question",
    "near_events",
)  # a paper must not tell its readers which results to subtract
# The notes that need someone's action.
WARNINGS = (
    *("site_warning", "hazards", "near", "near_question", "waiting", "unfit", "to_check", "worse_than_guessing"),
    *("hazards_global", "no_site_check", "missing_as_unlisted", "people", "near_events", "dropped"),
    *("few_silent_sites", "near_at_site", "overdispersion", "linear_rate", "withheld_levels"),
    *HISTORY_WARNINGS,
)
HIDDEN_COLUMNS = {  # why a column has no statistics
    "few": "too few people or sites have a value",
    "lacking": "a site lacks it, so subtraction would reveal that site's totals",
    "groups": "too few people or sites have it in one of the groups",
}
SUPPRESSED = "suppressed"  # instead of a number that is not published
Note = tuple[str, dict[str, Any]]  # a key of NOTES, and its values


def p_text(p: float, *, named: bool = True) -> str:
    """Format a p-value as journals print it: "p = 0.004", or if it is not `named`, as in a table, "0.004"."""
    if p < 0.001:
        return "p < 0.001" if named else "<0.001"
    return f"p = {p:.3f}" if named else f"{p:.3f}"


def format_number(number: float, decimals: int) -> str:
    """Format a number with at least the given decimals.

    From 0.1 to below 100 it has at least two decimals, and otherwise at least three significant digits. Below 0.0001
    and from a million on, it is written with an exponent.
    """
    power = exponent(number)
    if not -5 < power < 6:
        mantissa_decimals = min(15, max(2, power + decimals))
        return f"{number:.{mantissa_decimals}e}"

    usual_decimals = 2 if -1 <= power < 2 else 2 - power
    return f"{number:.{max(0, decimals, usual_decimals)}f}"


def format_fixed(number: float, decimals: int) -> str:
    """Format a number with exactly the given decimals. If these are more than six, it may get an exponent instead."""
    return f"{number:z.{decimals}f}" if decimals <= 6 else format_number(number, decimals)


def exponent(number: float) -> int:
    """Return the power of ten of a number's first significant digit: 2 for 345, -2 for 0.03, and 0 for 0."""
    return math.floor(math.log10(abs(number))) if number else 0

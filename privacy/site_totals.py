"""What an evaluation's result leaves out, because with earlier results it would reveal something about one site.

If two evaluations pool sites that differ by one, subtracting their counts gives that site's. The coordinator applies
these rules when it stores a result, so that they cover all results before it.

    What could be derived for a site                             Consequence
    its totals, and it has not agreed to that                    the result has no totals
    a small count of people, or of people with one outcome       the same
    the few people that it has added or removed                  the same
    its counts of several findings, which may be small           the same
    its confusion matrix or calibration, for the same model      the result has neither
    the metrics of too few people, for the same model            the evaluation fails
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.evaluation.question import Question
from murmur.protocol.evaluation.results import (
    BINARY_KINDS,
    DECIMALS,
    METRICS_WITH_UNIT,
    Estimate,
    Evaluation,
    Findings,
    Scores,
)
from murmur.protocol.studies import ENOUGH_PEOPLE

from .subtraction import Sites, derived_values, revealed_by_metrics, told_apart

ACCURACY_DECIMALS = 2  # more digits of an accuracy and its interval would give away its denominator
CELL_METRICS = ("recall", "specificity", "precision")  # each gives a cell of the confusion matrix


@dataclass(frozen=True, kw_only=True, slots=True)
class Published:
    """What readers know before an evaluation's result.

    Attributes:
        evaluations: The task's finished evaluations, the oldest first.
        measured_examples: The number of examples behind the metrics that runs have published for the models, by sites.
        agreed: The sites whose totals may follow from results.
    """

    evaluations: Sequence[Evaluation] = ()
    measured_examples: Mapping[Sites, float]
    agreed: Collection[str] = ()


def protect(findings: Findings, question: Question, published: Published) -> Findings:
    """Return the findings without what the rules withhold.

    Raises:
        PrivacyRefusal: The metrics of too few people would follow.
    """
    pool = frozenset(question.sites or ())
    earlier = [(frozenset(result.sites or ()), result) for result in published.evaluations]
    if findings.pooled:
        _refuse_small_sites(findings, question, published, earlier)
        findings = _without_remeasured_cells(findings, question, published.evaluations)

    told_apart_sites = _told_apart_by_totals(pool, findings, earlier)
    if unagreed_sites := told_apart_sites.difference(published.agreed):
        return _without_totals(findings).model_copy(update={"totals_withheld_for": sorted(unagreed_sites)})

    may_reveal_small_count = bool(told_apart_sites) and _has_unlisted_counts(findings)
    may_reveal_small_count |= _has_changed_by_few_people(pool, findings, earlier)
    if may_reveal_small_count or _reveals_small_count(pool, findings, earlier):
        return _without_totals(findings)
    return findings


Result = tuple[Sites, Findings]  # with its pooled sites


def _refuse_small_sites(
    findings: Findings, question: Question, published: Published, earlier: Sequence[Result]
) -> None:
    """Raise PrivacyRefusal unless each site whose metrics follow from these has enough people to share them by name."""
    assert findings.pooled
    exposed = set(question.exposed)
    pool = frozenset(question.sites or ())

    # These sites are all willing to share their results, so only their size can have kept them from it.
    small_sites = (exposed & pool) - {*findings.by_site, *findings.withheld}

    # An absent site says nothing, but its metrics only follow if its number of examples does.
    examples = dict(published.measured_examples) | _counts([*earlier, (pool, findings)])["examples"]
    enough_examples = max(ENOUGH_PEOPLE, findings.min_people) * _examples_per_person(findings.pooled)
    for group in _small_groups(examples, enough_examples):
        small_sites |= (exposed & group) - _large_sites(findings, pool)

    if small_sites:
        raise PrivacyRefusal(
            "small_site",
            f"subtracting this model's earlier results would reveal the metrics of too few people at "
            f"{', '.join(sorted(small_sites))}: evaluate a model that was measured at exactly the pooled sites",
        )


def _large_sites(findings: Findings, pool: Sites) -> Sites:
    """Return the pooled sites that are known to have enough people, whatever subtraction suggests.

    It gives a wrong number if the other sites now leave out rows that have trained a model.
    """
    assert findings.pooled
    if findings.pooled.kind == "findings":  # such a site may be withheld because it has few labels
        return pool.intersection(findings.by_site)
    return pool.intersection([*findings.by_site, *findings.withheld])


def _without_remeasured_cells(findings: Findings, question: Question, evaluations: Sequence[Evaluation]) -> Findings:
    """Remove the cells of each model that an earlier evaluation has counted at nearly the same sites."""

    def is_remeasured(model: str) -> bool:
        pools = [result.sites for result in evaluations if result.sites and model in (result.model, result.against)]
        return bool(model and pools and revealed_by_metrics(pools, [question.sites or ()], findings.min_sites))

    pooled = findings.pooled
    assert pooled
    if is_remeasured(question.model):
        changes = {"metrics": _without_cells(pooled.metrics), "differences": _without_cells(pooled.differences)}
        pooled = pooled.model_copy(update=changes | {"confusion": [], "calibration": []})
    if is_remeasured(question.against):
        changes = {"against": _without_cells(pooled.against), "differences": _without_cells(pooled.differences)}
        pooled = pooled.model_copy(update=changes)

    if pooled == findings.pooled:
        return findings
    return findings.model_copy(update={"pooled": pooled, "hidden": True})


def _told_apart_by_totals(pool: Sites, findings: Findings, earlier: Sequence[Result]) -> set[str]:
    """Return the sites whose totals would follow from this result and the earlier ones. `pool` may be empty."""
    earlier_pools = {sites for sites, result in earlier if result.pooled and result.pooled.has_totals}
    if earlier_pools <= {pool}:
        return set()

    # A site that is named has released its number of examples, but not that of its events.
    pools = earlier_pools | {pool}
    named_before = {site for _, result in earlier for site, scores in result.by_site.items() if scores.has_totals}
    named = named_before | findings.by_site.keys()
    by_pools = told_apart(pools, findings.min_sites)
    by_names = told_apart([*pools, *([site] for site in named)], findings.min_sites) - named

    if pool and pool not in earlier_pools:
        return by_pools | by_names

    # Without a new pool, only new names say more about other sites. But the pooled ones may have withdrawn.
    newly_named = named - named_before
    names_pooled_site = any(newly_named & sites for sites in pools)
    return (by_pools & pool) | (by_names if names_pooled_site else by_names & pool)


def _has_unlisted_counts(findings: Findings) -> bool:
    """Return whether the digits of the metrics give counts that a result doesn't list: those of several findings."""
    pooled = findings.pooled
    return pooled is not None and pooled.kind in BINARY_KINDS and pooled.outputs > 1


def _reveals_small_count(pool: Sites, findings: Findings, earlier: Sequence[Result]) -> bool:
    """Return whether a count of too few people would follow from this result and the earlier ones."""
    all_scores = filter(None, (findings.pooled, *findings.by_site.values()))
    examples_per_person = max(map(_examples_per_person, all_scores), default=1)

    before = _counts(earlier)
    for name, counts in _counts([*earlier, (pool, findings)]).items():
        counts_people = name.startswith("people")
        limit = findings.min_people * (1 if counts_people else examples_per_person)
        if _small_groups(counts, limit) - _small_groups(before[name], limit):
            return True
    return False


def _has_changed_by_few_people(pool: Sites, findings: Findings, earlier: Sequence[Result]) -> bool:
    """Return whether an earlier result counts a few people more or fewer at the same sites."""
    current = _counts([(pool, findings)])["people"]
    return any(
        0 < abs(people - current.get(sites, people)) < findings.min_people
        for result in earlier
        for sites, people in _counts([result])["people"].items()
    )


def _counts(results: Iterable[Result]) -> defaultdict[str, dict[Sites, float]]:
    """Return each count that the results show, by its name and its sites. Of repeated ones, the last is returned."""
    counts = defaultdict[str, dict[Sites, float]](dict)
    for pool, result in results:
        scores_by_sites = {frozenset([site]): scores for site, scores in result.by_site.items()}
        if result.pooled:
            scores_by_sites[pool] = result.pooled

        for sites, scores in scores_by_sites.items():
            for name, count in _totals_of(scores).items():
                counts[name][sites] = count
    return counts


def _totals_of(scores: Scores) -> dict[str, float]:
    """Return the counts that don't depend on the model, as far as a reader can work them out from the scores."""
    if not scores.has_totals:
        return {}

    totals: dict[str, float] = {"examples": scores.examples, "people": scores.people}
    for outcome, people in enumerate(scores.outcomes):
        totals[f"people with outcome {outcome}"] = people
    for true_class, row in enumerate(scores.confusion):
        correct = row[true_class]
        recall = scores.metric("recall", true_class)
        if None not in row:
            totals[f"examples of class {true_class}"] = sum(filter(None, row))
        elif correct and recall:
            totals[f"examples of class {true_class}"] = correct / recall.value
    return totals


def _small_groups(counts: Mapping[Sites, float], limit: float) -> set[Sites]:
    """Return the groups whose count follows by subtraction, and is above 0 and below the limit."""
    return {group for group, count in derived_values(counts) if 0 < abs(round(count)) < limit}


def _examples_per_person(scores: Scores) -> int:
    return math.ceil(scores.examples / max(1, scores.people))


def _without_totals(findings: Findings) -> Findings:
    """Return only the main metrics, rounded. Curves and thresholds go too, because their steps are counts."""
    changes = {
        "pooled": findings.pooled and _only_main_metrics(findings.pooled),
        "by_site": {site: _only_main_metrics(scores) for site, scores in findings.by_site.items()},
        "site_means": {metric: round(mean, DECIMALS) for metric, mean in findings.site_means.items()},
        "precision_recall": [],
    }
    return findings.model_copy(update=changes)


def _only_main_metrics(scores: Scores) -> Scores:
    """Even rounded, sensitivity, specificity and precision with their intervals would give the number of events."""
    return Scores(
        kind=scores.kind,
        examples=0,
        people=0,
        outputs=scores.outputs,
        metrics=[*map(_rounded, _without_cells(scores.metrics))],
        against=[*map(_rounded, _without_cells(scores.against))],
        differences=[*map(_rounded, _without_cells(scores.differences))],
        auc_error=scores.auc_error,
        people_known=scores.people_known,
    )


def _without_cells(estimates: Iterable[Estimate]) -> list[Estimate]:
    return [estimate for estimate in estimates if estimate.name not in CELL_METRICS]


def _rounded(estimate: Estimate) -> Estimate:
    if estimate.name in METRICS_WITH_UNIT:  # they are no ratios of counts, and may be of any magnitude
        return estimate
    decimals = ACCURACY_DECIMALS if estimate.name == "accuracy" else DECIMALS
    numbers = {name: round(getattr(estimate, name), decimals) for name in ("value", "low", "high")}
    return estimate.model_copy(update=numbers | {"decimals": decimals})

"""Describes the site's policy in plain text."""

from collections.abc import Iterator

from murmur.protocol.thresholds import MAX_COMPLETE_GRAPH
from murmur.protocol.totals_answers import Answer
from murmur.web.text.language import _

from ..settings import SitePolicy
from .totals_question import describe_answer


def describe_policy(policy: SitePolicy, share_totals: Answer = "unanswered") -> list[str]:
    """Return one translated sentence for each setting of the policy. "It" in these sentences is the site."""
    return [
        *describe_participation(policy),
        *_describe_masks(policy),
        *_describe_studies(policy),
        *_describe_restrictions(policy),
        *_describe_trust(policy),
        *_describe_differential_privacy(policy),
        *_describe_metrics(policy, share_totals),
        *_describe_first_model(policy),
        *_describe_errors_and_checkpoints(policy),
    ]


def describe_participation(policy: SitePolicy) -> Iterator[str]:
    """Yield sentences about the runs that the site accepts."""
    if policy.require_secure:
        yield _("It takes part only in runs with secure aggregation: the coordinator sees only sums of updates.")
    else:
        yield _(
            "It also takes part in rounds without secure aggregation, where the coordinator sees this site's update."
        )
    yield _(
        "A masked round has at least {n:,} sites, and no sum of fewer updates can be unmasked. Models and similar "
        "sums can still reveal smaller groups, and patients.",
        n=policy.min_clients,
    )
    if policy.require_waiting:
        yield _("A masked training that has this site waits for it.")
    else:
        yield _("If it drops out of a training, the rounds before and after give an estimate of its update.")
    if policy.accept_new:
        yield _(
            "It trusts the partners of its first masked run, and counts later ones as colluders. A malicious "
            "coordinator could invent those first partners, so compare their code with them."
        )
    else:
        yield _("In masked rounds, it accepts only keys that are listed here, or that it already knows.")

    if policy.ask:
        yield _("New runs wait for approval at this site.")
    else:
        yield _("It takes part in every run that this policy allows, without approval.")


def _describe_masks(policy: SitePolicy) -> Iterator[str]:
    yield _("At least {n:,} sites must cooperate to unmask a sum.", n=policy.min_threshold)
    yield _(
        "It masks with all other sites in rounds of up to {n:,}. In larger ones, it accepts fewer masks only if "
        "these resist a tenth of the sites colluding with the coordinator.",
        n=MAX_COMPLETE_GRAPH,
    )
    if policy.min_degree > SitePolicy().min_degree:
        yield _("In large rounds, it masks with at least {n:,} other sites.", n=policy.min_degree)


def _describe_studies(policy: SitePolicy) -> Iterator[str]:
    yield _("Each number in a study's result covers at least {n:,} people.", n=policy.min_people)
    yield _(
        "Its training and test rows change by at least {n:,} at a time, if Murmur can read them.", n=policy.min_people
    )
    if policy.require_padding:
        yield _("In every study, a few people are left out if two results would differ by too few.")
    if policy.totals_agreed:
        yield _("Results may reveal the totals of these sites: {names}.", names=", ".join(policy.totals_agreed))


def _describe_restrictions(policy: SitePolicy) -> Iterator[str]:
    if policy.hours:
        yield _("It trains only at these hours: {hours}.", hours="; ".join(policy.hours))
    if policy.timezone:
        yield _("Its time zone is {zone}.", zone=policy.timezone)
    if "*" not in policy.algorithms:
        yield _("It runs these algorithms only: {names}.", names=", ".join(policy.algorithms) or _("none"))


def _describe_trust(policy: SitePolicy) -> Iterator[str]:
    """Yield sentences about how far the site trusts other clients and their keys."""
    if policy.colluders:
        yield _(
            "Masks protect it even if the coordinator colludes with {n:,} of the other sites. Unconfirmed "
            "keys count in addition.",
            n=policy.colluders,
        )
    if policy.trusted:
        yield _("It checks the keys of these sites: {names}.", names=", ".join(sorted(policy.trusted)))
    if policy.code_reviewers:
        yield _("It runs offered code that one of these has accepted: {names}.", names=", ".join(policy.code_reviewers))


def _describe_differential_privacy(policy: SitePolicy) -> Iterator[str]:
    """Yield sentences about required noise and the privacy budget. A budget also requires noise."""
    if policy.requires_noise:
        yield _(
            "It takes part only in runs with local differential privacy: noise is added during training at this site."
        )
    if policy.epsilon:
        yield _(
            "Each data set has a budget of epsilon {epsilon:g} at delta {delta:g} for all runs.",
            epsilon=policy.epsilon,
            delta=policy.delta,
        )
    else:
        yield _("There is no privacy budget; epsilon is counted at delta {delta:g}.", delta=policy.delta)


def _describe_metrics(policy: SitePolicy, share_totals: Answer) -> Iterator[str]:
    """Yield sentences about who may see the site's own metrics."""
    if policy.share_metrics:
        yield _("It reports metrics in runs with local differential privacy, which does not protect them.")
    else:
        yield _("It reports no metrics in runs with local differential privacy, which would not protect them.")

    yield describe_answer(share_totals)
    if share_totals == "yes" or policy.compare_metrics:
        yield _("In runs without secure aggregation, the dashboard may show its metrics next to those of other sites.")
    else:
        yield _("The dashboard does not show its metrics next to those of other sites.")

    if share_totals == "yes":
        return  # its description says that evaluations name the site's metrics
    if policy.share_results == "ask":
        yield _("Evaluations may name its main metrics for the models that you release.")
    elif policy.share_results:
        yield _("Evaluations may name its main metrics.")
    else:
        yield _("Evaluations do not name its metrics.")


def _describe_first_model(policy: SitePolicy) -> Iterator[str]:
    if policy.create_models:
        yield _("It may create the first model of a run from the task's code, and sends that model unmasked.")
    else:
        yield _("It does not create the first model of a run.")
    if policy.create_models == "random":
        yield _("It only sends weights that the other sites have too, or that are public.")


def _describe_errors_and_checkpoints(policy: SitePolicy) -> Iterator[str]:
    if policy.share_errors == "place":
        yield _("The coordinator receives the type of an error, the line of code, and a description without values.")
    elif policy.share_errors:
        yield _("The coordinator receives the last lines of errors, which may quote data.")
    else:
        yield _("The coordinator receives only the type of an error.")

    if policy.resume:
        yield _("Checkpoints are kept on disk, so that plain rounds continue after a restart.")
    else:
        yield _("No checkpoints are kept on disk.")

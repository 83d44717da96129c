"""Describes the site's policy in plain text."""

from __future__ import annotations

from murmur.web.text.language import _

from ..settings import SitePolicy


def in_words(policy: SitePolicy) -> list[str]:
    """One sentence for each setting of the policy."""
    p = policy
    said = [
        _("It takes part only in runs with secure aggregation: the coordinator sees only the sum of all updates.")
        if p.require_secure
        else _(
            "It also takes part in rounds without secure aggregation, where the coordinator sees this site's update."
        ),
        _("A round has at least {n:,} clients, and no sum of fewer updates can be unmasked.", n=p.min_clients),
        _("New runs wait for approval at this site.")
        if p.ask
        else _("It takes part in every run that this policy allows, without approval."),
        _("At least {n:,} clients must cooperate to unmask a sum.", n=p.min_threshold),
        _("In large rounds, it masks with at least {n:,} other clients.", n=p.min_degree),
        _("Each number in a study's result covers at least {n:,} people.", n=p.min_people),
    ]
    if p.require_padding:
        said.append(_("In every study, a few people are left out if two results would differ by too few."))
    if p.totals_agreed:
        said.append(_("Results may reveal the totals of these sites: {names}.", names=", ".join(p.totals_agreed)))
    if p.hours:
        said.append(_("It trains only at these hours: {hours}.", hours="; ".join(p.hours)))
    if p.timezone:
        said.append(_("Its time zone is {zone}.", zone=p.timezone))
    if "*" not in p.algorithms:
        said.append(_("It runs these algorithms only: {names}.", names=", ".join(p.algorithms) or _("none")))
    if p.colluders:
        said.append(
            _(
                "Masks protect it even if {n:,} of the clients that can unmask collude with the coordinator.",
                n=p.colluders,
            )
        )
    if p.trusted:
        said.append(_("It checks the keys of these clients: {names}.", names=", ".join(sorted(p.trusted))))
    said.append(
        _("It trusts the key of a new client at first contact.")
        if p.accept_new
        else _("It takes part only with clients whose keys are listed here.")
    )
    if p.require_dp or p.epsilon:
        said.append(
            _(
                "It takes part only in runs with local differential privacy: noise is added during training at this "
                "site."
            )
        )
    said.append(
        _(
            "Each data set has a budget of epsilon {epsilon:g} at delta {delta:g} for all runs.",
            epsilon=p.epsilon,
            delta=p.delta,
        )
        if p.epsilon
        else _(
            "There is no privacy budget; epsilon is counted at delta {delta:g}.",
            delta=p.delta,
        )
    )
    said.append(
        _("It reports metrics in runs with local differential privacy, which does not protect them.")
        if p.share_metrics
        else _("It reports no metrics in runs with local differential privacy, which would not protect them.")
    )
    said.append(
        _("In runs without secure aggregation, the dashboard may show its metrics next to those of other sites.")
        if p.compare_metrics
        else _("The dashboard does not show its metrics next to those of other sites.")
    )
    said.append(
        {
            True: _("Evaluations may name its main metrics."),
            "ask": _("Evaluations may name its main metrics for the models that you release."),
            False: _("Evaluations do not name its metrics."),
        }[p.share_results]
    )
    said.append(
        _("It may create the first model of a run from the task's code, and sends that model unmasked.")
        if p.create_models
        else _("It does not create the first model of a run.")
    )
    if p.create_models == "random":
        said.append(_("It refuses if that model has loaded or computed weights."))
    said.append(
        {
            True: _("The coordinator receives the last lines of errors, which may quote data."),
            "place": _("The coordinator receives only the type of an error and the line of code."),
            False: _("The coordinator receives only the type of an error."),
        }[p.share_errors]
    )
    said.append(
        _("Checkpoints are kept on disk, so that plain rounds continue after a restart.")
        if p.resume
        else _("No checkpoints are kept on disk.")
    )
    return said

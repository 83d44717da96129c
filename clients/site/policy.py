"""The site's local policy: checks an assignment before downloading anything. The coordinator can't change it."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from fnmatch import fnmatchcase

from murmur.aggregation.algorithm.installed import digest, installed, mismatch
from murmur.protocol.errors import NotAllowed, PrivacyRefusal
from murmur.protocol.evaluation.question import question_of
from murmur.protocol.messages import Assignment, Kind, SecureTerms
from murmur.protocol.reasons import Why
from murmur.protocol.thresholds import holders

from ..settings import SitePolicy


def check_assignment(
    assignment: Assignment,
    *,
    me: str,
    policy: SitePolicy,
    tasks: Collection[str],
    algorithms: Mapping[str, str] | None = None,
) -> None:
    """Return if this site may take part; otherwise raise NotAllowed or PrivacyRefusal with the reason.

    me: this client's name. tasks: names of the installed tasks. algorithms: files of installed algorithms that are not
    included in Murmur.
    """
    if assignment.task not in tasks:
        here = ", ".join(sorted(tasks)) or "none"
        raise NotAllowed(Why.TASK_NOT_INSTALLED(task=assignment.task, here=here)).without_data()
    creates = assignment.kind is Kind.CREATE
    if creates and not policy.create_models:
        raise PrivacyRefusal("policy_create", Why.CREATES_NO_MODELS())
    if not creates:  # a run's own algorithm is only known once it has seen the model
        _check_algorithm(assignment, policy, installed(algorithms or {}))
    question = None if creates or assignment.metrics else question_of(assignment.custom)
    if question and (question.private or policy.require_dp or policy.epsilon) and not policy.share_metrics:
        raise PrivacyRefusal(
            "policy_dp", "no noise protects an evaluation: this site needs policy.share_metrics = true"
        )
    if (policy.require_dp or policy.epsilon) and assignment.dp.mode != "local" and not question:
        why = Why.DP_REQUIRED() if policy.require_dp else Why.EPSILON_LIMITED(epsilon=policy.epsilon)
        raise PrivacyRefusal("policy_dp", why)
    if assignment.secure is not None:
        _check_terms(assignment.secure, me, policy)
    elif policy.require_secure and not (question and not question.pooled([me])):  # it only sends what it shares
        what = Why.SINGLE_METRICS() if assignment.kind is Kind.EVALUATE else Why.SINGLE_UPDATE()
        raise PrivacyRefusal("policy_plain", Why.SECURE_REQUIRED(what=what))


def _check_algorithm(assignment: Assignment, policy: SitePolicy, files: Mapping[str, str]) -> None:
    custom = assignment.custom
    name = assignment.algorithm
    if name == "plain":
        name = "fedprox" if assignment.mu else "fedavg"
    name = custom.name if custom else name
    if not any(fnmatchcase(name, pattern) for pattern in policy.algorithms):
        allowed = ", ".join(policy.algorithms) or "none"
        raise NotAllowed(f"this site does not run the algorithm {name!r} (allowed: {allowed})").without_data()
    if custom is None:
        return
    if name not in files:
        raise NotAllowed(f"the algorithm {name!r} is not installed at this site").without_data()
    if digest(files[name]) != custom.sha256:
        raise NotAllowed(mismatch(files[name], custom.sha256)).without_data()


def _check_terms(terms: SecureTerms, me: str, policy: SitePolicy) -> None:
    # `privacy` checks most of this again, but only after the download.
    cohort = terms.cohort
    threshold = terms.threshold
    min_clients = terms.min_clients
    asked = policy.min_clients
    n = len(cohort)
    shares = holders(len(cohort), terms.degree)
    if len(set(cohort)) != n:
        raise PrivacyRefusal("cohort_order", "the cohort names a client twice")
    if me not in cohort:
        raise PrivacyRefusal("not_in_cohort", f"{me} is not in the cohort that it was asked to take part in")
    if n < 3:
        raise PrivacyRefusal("cohort_small", Why.COHORT_READABLE(n=n))
    if n < asked:
        raise PrivacyRefusal("policy_min_clients", Why.COHORT_TOO_SMALL(n=n, asked=asked))
    if min_clients < asked:
        raise PrivacyRefusal("policy_min_clients", Why.SUM_TOO_SMALL(n=min_clients, asked=asked))
    if threshold < policy.min_threshold:
        raise PrivacyRefusal("policy_threshold", Why.THRESHOLD_TOO_LOW(n=threshold, asked=policy.min_threshold))
    if shares < n and terms.degree < policy.min_degree:
        raise PrivacyRefusal("policy_degree", Why.DEGREE_TOO_LOW(n=terms.degree, asked=policy.min_degree))
    if 2 * threshold <= shares:
        raise PrivacyRefusal(
            "threshold_low", f"{threshold} of {shares} shares would unmask: two groups could be told different things"
        )
    if 2 * threshold <= shares + policy.colluders:
        raise PrivacyRefusal(
            "policy_colluders",
            f"{threshold} of {shares} shares would unmask: too few if {policy.colluders} of their holders lie",
        )
    if threshold > shares:
        raise PrivacyRefusal("threshold_high", f"{threshold} shares would be needed, {shares} are dealt")

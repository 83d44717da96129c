"""The site's local policy: checks an assignment before downloading anything. The coordinator can't change it."""

from collections.abc import Collection, Mapping

from murmur.aggregation.algorithm.installed import digest, installed, mismatch
from murmur.engine.task.job import Result
from murmur.protocol.errors import NotAllowed, PrivacyRefusal
from murmur.protocol.evaluation.question import Question, evaluation_question
from murmur.protocol.messages import Assignment, Kind, SecureTerms
from murmur.protocol.reasons import Why
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.thresholds import holders

from ..settings import SitePolicy


def check_assignment(
    assignment: Assignment,
    *,
    me: str,
    policy: SitePolicy,
    tasks: Collection[str],
    algorithms: Mapping[str, str] | None = None,
    may_add_noise: bool = False,
) -> None:
    """Return if this site's policy allows an assignment, and otherwise raise the reason.

    Args:
        assignment: What the coordinator asks for.
        me: This client's name.
        policy: The site's policy.
        tasks: The names of the installed tasks.
        algorithms: The files of installed algorithms that are not included in Murmur.
        may_add_noise: Whether the task is a script with Opacus. Its training is checked afterwards.

    Raises:
        NotAllowed: The task or the algorithm is not installed or not allowed here.
        PrivacyRefusal: The run protects the site's data less than the policy requires.
    """
    if assignment.task not in tasks:
        installed_tasks = ", ".join(sorted(tasks)) or "none"
        raise NotAllowed(Why.TASK_NOT_INSTALLED(task=assignment.task, here=installed_tasks)).without_data()

    creates_model = assignment.kind is Kind.CREATE
    preparation = assignment.preparation
    keeps_model = preparation is not None and (preparation.asks_for_share or preparation.has_weights)
    if creates_model and not keeps_model and not policy.create_models:
        raise PrivacyRefusal("policy_create", Why.CREATES_NO_MODELS())
    if not creates_model or assignment.counts:  # a run's own algorithm is only known once it has seen the model
        _check_algorithm(assignment, policy, installed(algorithms or {}))

    # The rules for evaluations only apply to an assignment that asks for nothing else, such as further metrics.
    evaluation = None if creates_model or assignment.metrics else evaluation_question(assignment.custom)
    if not may_add_noise or assignment.run_kind is not RunKind.TRAINING or assignment.custom:
        _check_noise(assignment, policy, evaluation)
    _check_masking(assignment, me, policy, evaluation)


def require_pinned_code(assignment: Assignment, code_sha256: str) -> None:
    """Raise NotAllowed if the run's recipe pins other code than this."""
    if not code_sha256.startswith(assignment.task_sha256):
        raise NotAllowed("this site's task has other code than the recipe's task_sha256").without_data()


def withholds_unprotected(assignment: Assignment, policy: SitePolicy) -> bool:
    """Return whether metrics, names and counts stay at the site, because the run's local noise doesn't cover them."""
    return (assignment.dp.mode == "local" or policy.requires_noise) and not policy.share_metrics


def require_enough_rows(assignment: Assignment, result: Result, policy: SitePolicy) -> None:
    """Raise PrivacyRefusal if a round's update is from fewer rows than the policy's smallest group."""
    rows = min(result.examples, result.round_rows or result.examples)
    if assignment.hides_rows_in_sum and 0 < rows < policy.min_people:
        raise PrivacyRefusal("policy_min_people", Why.ROUND_TOO_SMALL(n=policy.min_people))


def _check_noise(assignment: Assignment, policy: SitePolicy, evaluation: Question | None) -> None:
    """Raise PrivacyRefusal if an assignment lacks the local differential privacy that is required.

    An evaluation never has noise. If the site requires noise, or the model was trained with it, the site only evaluates
    if its policy shares metrics.
    """
    if evaluation:
        if (evaluation.private or policy.requires_noise) and not policy.share_metrics:
            raise PrivacyRefusal(
                "policy_dp", "no noise protects an evaluation: this site needs policy.share_metrics = true"
            )
    elif assignment.dp.mode != "local":
        refuse_without_noise(policy)


def refuse_without_noise(policy: SitePolicy) -> None:
    """Raise PrivacyRefusal if the policy doesn't allow a training that has no local noise."""
    if policy.requires_noise:
        reason = Why.DP_REQUIRED() if policy.require_dp else Why.EPSILON_LIMITED(epsilon=policy.epsilon)
        raise PrivacyRefusal("policy_dp", reason)


def _check_masking(assignment: Assignment, me: str, policy: SitePolicy, evaluation: Question | None) -> None:
    """Raise PrivacyRefusal if a round's masks are too weak, or if it has none although the policy requires them."""
    if assignment.secure is not None:
        _check_terms(assignment.secure, me, policy)
        if policy.require_waiting and assignment.trains_model and not assignment.waits:
            raise PrivacyRefusal("policy_waiting", "the coordinator has not promised to wait for this site")
        return
    if not policy.require_secure:
        return
    if evaluation and not evaluation.pooled([me]):
        return  # an external site adds nothing to the sums, and only sends the results that its policy shares

    readable = Why.SINGLE_METRICS() if assignment.kind is Kind.EVALUATE else Why.SINGLE_UPDATE()
    raise PrivacyRefusal("policy_plain", Why.SECURE_REQUIRED(what=readable))


def _check_algorithm(assignment: Assignment, policy: SitePolicy, files: Mapping[str, str]) -> None:
    """Raise NotAllowed unless the policy allows the run's algorithm.

    An algorithm that runs from a file must also be installed here, with the hash that the run states. `files` has the
    installed ones by name.
    """
    custom = assignment.custom
    method = assignment.method
    if custom:
        name = custom.name
    elif method.is_plain and assignment.mu:
        name = "fedprox"
    else:
        name = method.name
    if not policy.allows_algorithm(name):
        allowed = ", ".join(policy.algorithms) or "none"
        raise NotAllowed(f"this site does not run the algorithm {name!r} (allowed: {allowed})").without_data()

    if assignment.controls and not method.has_controls_file:
        raise NotAllowed("only auto may ask this site to repeat its data").without_data()
    if method.has_controls_file and (custom or assignment.dp.mode != "off"):
        raise NotAllowed("auto runs neither with differential privacy nor with another algorithm").without_data()
    if method.has_controls_in_version and assignment.dp.of_clients:
        raise NotAllowed("SCAFFOLD does not run with client-level differential privacy").without_data()
    has_two_sums_of_sgd = method.has_controls_in_version and method.sends_controls
    if has_two_sums_of_sgd and assignment.secure and assignment.trains_model:
        raise NotAllowed(Why.SUMS_DIFFER_BY_STEPS()).without_data()
    if custom is None:
        return
    if name not in files:
        raise NotAllowed(f"the algorithm {name!r} is not installed at this site").without_data()
    if digest(files[name]) != custom.sha256:
        raise NotAllowed(mismatch(files[name], custom.sha256)).without_data()


def _check_terms(terms: SecureTerms, me: str, policy: SitePolicy) -> None:
    """Raise PrivacyRefusal if the terms of a masked round are inconsistent, or weaker than the policy requires.

    The round's session checks this again, but only after the download.
    """
    cohort_size = len(terms.cohort)
    if len(set(terms.cohort)) != cohort_size:
        raise PrivacyRefusal("cohort_order", "the cohort names a client twice")
    if me not in terms.cohort:
        raise PrivacyRefusal("not_in_cohort", f"{me} is not in the cohort that it was asked to take part in")
    if cohort_size < 3:  # with two clients, each could subtract its own update from the sum
        raise PrivacyRefusal("cohort_small", Why.COHORT_READABLE(n=cohort_size))

    policy.masking.check(terms)

    shares = holders(cohort_size, terms.degree)
    if terms.threshold > shares:
        raise PrivacyRefusal("threshold_high", f"{terms.threshold} shares would be needed, {shares} are dealt")

"""Whether this site may work on an assignment, by its stop switch, its policy and its staff's decisions."""

from murmur.engine.task.task_code import code_digest
from murmur.privacy.sum_history import SUMMED_BEFORE
from murmur.protocol.errors import NotAllowed, PrivacyRefusal
from murmur.protocol.messages import Assignment
from murmur.protocol.reasons import Why
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.shared_values import sums_by_column

from ..offers.trainer import require_accepted
from ..site.arguments import SiteArguments
from ..site.policy import check_assignment, require_pinned_code
from ..site.script_noise import may_add_noise
from ..site.stop_switch import refusal
from .agent_state import AgentState


def arguments_for(assignment: Assignment, site: AgentState) -> SiteArguments:
    """Return the arguments of the script that an assignment runs."""
    return SiteArguments.of(assignment.task, site.settings.tasks[assignment.task], site.offers, assignment.task_sha256)


def has_permission(assignment: Assignment, site: AgentState) -> bool:
    try:
        require_permission(assignment, site)
    except PrivacyRefusal, NotAllowed:
        return False
    return True


def require_permission(assignment: Assignment, site: AgentState) -> None:
    """Raise PrivacyRefusal or NotAllowed if the site must not work on the assignment. It may still need approval."""
    settings = site.settings
    if site.switch.stopped():
        raise refusal()
    if site.memory.is_denied_unasked(assignment.run):
        raise PrivacyRefusal("policy_ask", Why.RUN_DENIED(run=assignment.run))
    entry = settings.tasks.get(assignment.task) if settings.policy.requires_noise else None
    check_assignment(
        assignment,
        me=settings.name,
        policy=settings.policy,
        tasks=settings.tasks.keys(),
        algorithms=settings.algorithms,
        may_add_noise=entry is not None and may_add_noise(entry, site.offers, assignment.task_sha256),
    )
    if assignment.task in settings.open_tasks:
        require_accepted_code(assignment, site)
    elif assignment.task_sha256:
        require_pinned_code(assignment, code_digest(settings.tasks[assignment.task].reference))
    if assignment.args:
        arguments_for(assignment, site).require_allowed(assignment.args, site.settings.policy.min_people)
    if sums_by_column(assignment.custom) and not _knows_summed_columns(assignment, site):
        raise PrivacyRefusal(SUMMED_BEFORE, Why.COLUMNS_UNKNOWN())
    # A study's run must use the data dictionary that this site has accepted.
    site.studies.check(assignment)
    if settings.policy.ask and site.record.consent(assignment) == "denied":
        raise PrivacyRefusal("policy_ask", Why.RUN_DENIED(run=assignment.run))


def require_accepted_code(assignment: Assignment, site: AgentState) -> None:
    """Raise NotAllowed unless an open task has accepted the run's offer. A model from before may need none."""
    if assignment.task_sha256 or assignment.run_kind is not RunKind.EVALUATION:
        require_accepted(site.offers, site.settings, assignment.task, assignment.task_sha256)


def _knows_summed_columns(assignment: Assignment, site: AgentState) -> bool:
    return bool(site.trained_rows.summed_columns(assignment.task)) or not site.journal.has_whole_sum(assignment)

"""Turns an assignment into a trainer's job."""

from pathlib import Path

from murmur.aggregation.algorithm.installed import installed
from murmur.engine.task.job import Job
from murmur.engine.task.local_state import round_of
from murmur.protocol.evaluation.question import evaluation_question
from murmur.protocol.messages import Assignment
from murmur.protocol.run_kinds import RunKind

from ..site.policy import withholds_unprotected
from .agent_state import AgentState
from .work_folders import ResumableWork, training_digest


def make_job(assignment: Assignment, site: AgentState, work: ResumableWork, model: Path) -> Job:
    """Return the trainer's job, from the assignment, the site's settings and the run's local state.

    `model` is the file of the round's version. For the kind CREATE, it is the file that the job writes.
    """
    policy = site.settings.policy
    # The state after this client's last round. Rounds after `state_round` did not count: their states are deleted.
    local_state = site.local_state.before(assignment.run, assignment.round, counted=assignment.state_round)
    site.local_state.note_counted(assignment.run, assignment.state_round or 0)

    disclosure_limits = dict[str, int]()
    # Only a run that evaluates a model has such a question. "shares" lets it name this site's own metrics.
    if evaluation := evaluation_question(assignment.custom):
        disclosure_limits = {
            "shares": _shares_results(site, evaluation.model),
            "min_people": policy.min_people,
            "min_clients": policy.min_clients,
        }
        # A model called RUN@N is evaluated with the local parts that this site had in that version.
        run, _, version = evaluation.name.rpartition("@")
        if assignment.round == 1 and version.isdecimal():
            states = site.local_state
            next_round = int(version) + 1
            local_state = None if states.lost_before(run, next_round) else states.before(run, next_round)
    elif assignment.run_kind in (RunKind.SCANS, RunKind.SHARED) or assignment.preparation:
        disclosure_limits = {"min_people": policy.min_people}
    elif assignment.run_kind is RunKind.ANALYSIS:
        disclosure_limits = {"shares_totals": site.settings.share_totals == "yes"}

    settings = site.settings
    # Two trainings with the same noise but other states could be subtracted.
    training = training_digest(assignment, settings)
    if local_state:
        training += f" from the state of round {round_of(local_state)}"

    preparation = assignment.preparation
    has_weights = preparation is not None and preparation.has_weights  # then the site's own model stays here
    may_share = preparation is not None or assignment.run_kind is RunKind.SHARED
    return Job(
        id=f"{assignment.id}.{assignment.fence}",
        kind="count" if assignment.counts else assignment.kind.value,
        model=model,
        update=work.update,
        train=assignment.train,
        run_lr=assignment.run_lr,
        mu=assignment.mu,
        metrics=assignment.metrics,
        seed=assignment.seed,
        round=assignment.round,
        run=assignment.run,
        task_sha256=assignment.task_sha256,
        task_options=assignment.code_options,
        rounds=assignment.rounds,
        timetable=assignment.run_timetable,
        pooled_examples=assignment.count.examples if assignment.count else 0,
        random_only=settings.policy.create_models is not True and not has_weights,
        may_compare=preparation is not None and preparation.may_compare,
        shared=preparation.values if preparation else None,
        may_lack_values=preparation is not None and not preparation.has_model,
        summed_columns=site.trained_rows.summed_columns(assignment.task) if may_share else "",
        client=settings.name,
        checkpoint=work.checkpoint if settings.policy.resume else None,
        checkpoint_s=settings.checkpoint_s,
        digest=work.digest,
        secret=site.identity.secret_for(training),
        min_rows=policy.min_people if assignment.hides_rows_in_sum else 0,
        min_test_rows=policy.min_people if assignment.secure and not withholds_unprotected(assignment, policy) else 0,
        run_code=assignment.run_code,
        holds_end=assignment.holds_end,
        row_key=site.identity.secret_for("rows"),
        dp=assignment.dp,
        spent=tuple(charge.event.to_json() for charge in site.ledger.of_run(assignment.run) if charge.state == "left"),
        parallel=settings.parallel or assignment.parallel,
        own=local_state,
        disclosure=disclosure_limits,
        algorithm=assignment.algorithm,
        controls=work.controls if assignment.controls else None,
        is_masked=assignment.secure is not None,
        train_s=settings.train_s,
        custom=assignment.custom,
        code=installed(settings.algorithms)[assignment.custom.name] if assignment.custom else None,
    )


def _shares_results(site: AgentState, model_sha256: str) -> bool:
    """Return whether an evaluation of this model may name the site's own metrics."""
    shares = site.settings.share_results
    return site.record.is_released(model_sha256) if shares == "ask" else shares

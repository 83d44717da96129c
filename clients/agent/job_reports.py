"""What a site tells the coordinator about a job besides its update: code, names, omissions and lost state."""

import logging
from pathlib import Path
from typing import Any

from murmur.engine.task.job import Result
from murmur.protocol.catch_up import LostState
from murmur.protocol.data_names import FoundNames
from murmur.protocol.messages import Assignment, Kind
from murmur.protocol.omitted import Omitted
from murmur.protocol.recipes.profile import TaskReport
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.script_warnings import MAX_WARNINGS, as_place
from murmur.protocol.site_code import RanCode, RanWith, ScriptWarning

from ..site.policy import require_pinned_code, withholds_unprotected
from ..site.script_noise import epsilon_to_report
from .agent_state import AgentState
from .coordinator_api import Link
from .loaded_code import describe_loaded
from .permission import arguments_for

log = logging.getLogger(__name__)


class JobReports:
    """Sends these reports for one assignment, as far as the site's policy allows."""

    def __init__(self, assignment: Assignment, site: AgentState, link: Link) -> None:
        self._assignment = assignment
        self._site = site
        self._link = link

    def report_code(self, code: str) -> None:
        """Tell the coordinator which code the trainer has run, unless it knows. The files may have changed since."""
        run = self._assignment.run
        if not code or self._site.reported_code.get(run) == code:
            return
        require_pinned_code(self._assignment, code)
        self._link.report_code(self._assignment, RanCode(code=code))
        self._site.reported_code[run] = code

    def report_job(self, result: Result) -> None:
        """Report a training's arguments, settings and files, and the facts about its data, if that is news."""
        assignment = self._assignment
        run = assignment.run
        if assignment.run_kind is RunKind.EVALUATION:
            return self._report_test_rows(result)
        if assignment.run_kind is not RunKind.TRAINING or assignment.task not in self._site.settings.tasks:
            return

        earlier = self._site.reported_with.get(run, RanWith())
        arguments = earlier.arguments
        if result.arguments is not None:
            arguments = arguments_for(assignment, self._site).used(assignment.args, result.arguments)
        training_data = earlier.training_data
        if assignment.hides_rows_in_sum:  # other runs use all rows, so their names would show that a few wait
            training_data = self._site.trained_rows.name_of(run)
        has_shrunk = earlier.has_shrunk or self._has_shrunk(result)
        is_unprotected = self._site.trained_rows.is_unprotected(run)
        epsilon = earlier.epsilon
        if result.noise:
            epsilon = epsilon_to_report(self._site.ledger.of_run(run), self._site.settings.policy.delta)
        loaded: dict[str, Any] = earlier.model_dump(include={"settings", "libraries", "files", "modules"})
        if result.libraries and assignment.kind is Kind.TRAIN and not self._withholds_unprotected:
            loaded = describe_loaded(assignment, result, self._site)
        ran_with = RanWith(
            epsilon=epsilon,
            arguments=arguments,
            has_shrunk=has_shrunk,
            is_unprotected=is_unprotected,
            training_data=training_data,
            is_first_data=self._site.trained_rows.has_only_failed_before(run, assignment.task),
            warnings=self._warnings(earlier, result),
            **loaded,
        )
        if ran_with == earlier:
            return
        self._link.report_job(assignment, ran_with)
        self._site.reported_with[run] = ran_with

    def _warnings(self, earlier: RanWith, result: Result) -> tuple[ScriptWarning, ...]:
        if self._withholds_unprotected:  # some depend on the data
            return ()
        found = (ScriptWarning(code=each.code, place=as_place(each.place)) for each in result.findings if each.code)
        return tuple(dict.fromkeys((*earlier.warnings, *found)))[:MAX_WARNINGS]

    def _report_test_rows(self, result: Result) -> None:
        """Tell the coordinator if the test data has, or may have, training patients. The log has their number."""
        if result.known_test_rows:
            facts = {"run": self._assignment.run, "examples": result.known_test_rows}
            log.warning("the evaluation leaves out test examples that have trained its models", extra=facts)
        if result.known_test_rows or result.may_know_test_rows:
            state = "unknown" if result.may_know_test_rows else "left_out"
            self._link.report_job(self._assignment, RanWith(test_rows=state))

    def _has_shrunk(self, result: Result) -> bool:
        """Return whether the coordinator may learn that the training data has shrunk sharply. The log has the sizes."""
        assignment = self._assignment
        if assignment.kind is not Kind.TRAIN or not result.examples:
            return False
        recent_examples = self._site.kept_code.recent_examples(assignment.task, assignment.run)
        if 2 * result.examples >= recent_examples:
            return False
        sizes = {"examples": result.examples, "before": recent_examples}
        log.warning("the training data has shrunk sharply", extra={"run": assignment.run, **sizes})
        return not self._withholds_unprotected

    def report_names(self, found: FoundNames) -> None:
        """Let the coordinator compare the names in the site's data with those of the other sites, once for each run."""
        run = self._assignment.run
        is_known = self._site.reported_names.get(run) == found and self._assignment.attempt == 1  # see `add_names`
        if self._withholds_unprotected or is_known:
            return
        self._link.report_names(self._assignment, found)
        self._site.reported_names[run] = found

    def report_omitted(self, exact: Omitted) -> None:
        """Tell the coordinator roughly how many examples the task has left out or cut, once for each run."""
        run = self._assignment.run
        rounded = exact.rounded_up(self._site.settings.policy.min_people)
        if self._withholds_unprotected or self._site.reported_omitted.get(run) == rounded:
            return
        self._link.report_omitted(self._assignment, rounded)
        self._site.reported_omitted[run] = rounded

    def report_task(self, report: TaskReport) -> None:
        """Tell the coordinator the task's own settings, with which it completes the run's recipe."""
        if self._withholds_unprotected:  # even a name in the code may only be measured for certain data
            report = report.model_copy(update={"metrics": (), "loader": None, "has_read_data": False})
        self._link.report_task(self._assignment, report)

    def report_lost_state(self, new_state: Path) -> None:
        """Tell the coordinator if the job should have started from a local state that this site has lost.

        Args:
            new_state: The file in which the job has left its local state, if it has one.
        """
        run = self._assignment.run
        states = self._site.local_state
        lost_round = states.lost_before(run, self._assignment.round)
        if lost_round is None:
            return

        run_has_state = new_state.exists() or states.before(run, self._assignment.round) is not None
        if run_has_state:
            log.warning("continuing without a lost local state", extra={"run": run, "round": lost_round})
            self._link.report_lost_state(LostState(run=run, round=lost_round))

    @property
    def _withholds_unprotected(self) -> bool:
        return withholds_unprotected(self._assignment, self._site.settings.policy)

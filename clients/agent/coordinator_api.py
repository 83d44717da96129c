"""The agent's requests to its coordinator."""

import hashlib
import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from urllib.parse import quote

from murmur.protocol import catch_up, script_output
from murmur.protocol.catch_up import CoordinatorMemory, Forgotten, LostState, PastAssignment, SiteMemory
from murmur.protocol.data_names import FoundNames
from murmur.protocol.errors import PeerError, Unavailable
from murmur.protocol.evaluation.results import RunResults
from murmur.protocol.messages import (
    CLONED_HEADER,
    POLL_HEADER,
    SUSPENDED_HEADER,
    Accepted,
    AnswerKind,
    AskStudy,
    Assignment,
    Complete,
    Enrol,
    Enrolled,
    Failure,
    OpenRound,
    Poll,
    Progress,
    Step,
    StepKind,
    StudyDictionary,
    Work,
)
from murmur.protocol.omitted import Omitted
from murmur.protocol.preparation import PreparationAnswer
from murmur.protocol.recipes.profile import TaskReport
from murmur.protocol.site_code import RanCode, RanWith
from murmur.protocol.site_errors import ErrorText
from murmur.protocol.system.files import whole_file
from murmur.protocol.totals_answers import ROUTE as TOTALS_ROUTE
from murmur.protocol.totals_answers import SignedAnswer, SignedAnswers
from murmur.protocol.views.run_request import RunRequest

from .requests import assignment_path, message_json
from .responses import parse_answer
from .transfers import Transfers

LONGEST_WAIT_S = 240  # of a poll; a long wait means few requests from idle agents
SHORTEST_WAIT_S = 20
GRACE_S = 40.0  # additional time for a response after the requested wait
PROXY_CUTOFF_S = 15.0  # if a poll is interrupted later than this, the wait was probably too long for a proxy
GATEWAY_STATUSES = frozenset({502, 503, 504})  # from a proxy, if there is no problem document

log = logging.getLogger(__name__)


class Link(Transfers):
    """A client's side of the protocol. Calls repeat until the coordinator has answered.

    They raise its errors: TooLate if the assignment is void, NotApproved, Conflict, ...; and Unavailable after `abort`,
    or after the maximum number of attempts.
    """

    is_suspended = False  # as the last poll's response has said
    _polls_sent = 0
    _clone_reported = False  # by the last poll's response
    # The requested duration of a poll. It is halved for the lifetime of this process if a proxy interrupts a poll.
    _wait_s = LONGEST_WAIT_S

    def manifests(self, run: str, after: int = 0) -> list[str]:
        """Return the manifests of a run in which this client was selected, for the rounds after `after`."""

        def attempt() -> list[str]:
            with self.open("GET", f"/v1/runs/{quote(run, safe='')}/manifests?after={after}") as response:
                return list(response.iter_lines())

        return self._retries.persist(attempt, tries=5)

    def run_request(self, run: str, *, all_keys: bool = False) -> RunRequest:
        """Return who started a run, why, and with which sites. Without `all_keys`, only the named have keys.

        Raises:
            NotFound: The run can't select this client.
        """
        query = "?all_keys=true" if all_keys else ""
        return self.bearer("GET", f"/v1/runs/{quote(run, safe='')}/request{query}", RunRequest, tries=1)

    def open_round(self, run: str) -> OpenRound:
        """Return the attempt that a run is at.

        Raises:
            NotFound: The run can't select this client. If it was deleted, the error has the fact `deleted`.
        """
        return self.bearer("GET", f"/v1/runs/{quote(run, safe='')}/round", OpenRound, tries=1)

    def run_results(self, run: str) -> RunResults:
        """Return the federation's results of a run.

        Raises:
            NotFound: This client took no part.
        """
        return self.bearer("GET", f"/v1/runs/{quote(run, safe='')}/results", RunResults, tries=1)

    def totals_answers(self) -> tuple[SignedAnswer, ...]:
        """Return the sites' answers about their totals, unverified."""
        return self.bearer("GET", TOTALS_ROUTE, SignedAnswers).answers

    def coordinator_memory(self, skip: int) -> CoordinatorMemory:
        """Return a page of what the coordinator knows of this site."""
        return self.bearer("GET", f"{catch_up.ROUTE}?skip={skip}", CoordinatorMemory)

    def past_assignment(self, assignment_id: str) -> PastAssignment:
        """Return an earlier assignment of this site."""
        return self.bearer("GET", f"{catch_up.ROUTE}/{quote(assignment_id, safe='')}", PastAssignment)

    def tell_memory(self, memory: SiteMemory) -> Forgotten:
        """Send a page of what this site has worked on, and return which of it the coordinator has lost."""
        return self.bearer("POST", catch_up.ROUTE, Forgotten, body=message_json(memory))

    def return_assignment(self, past: PastAssignment) -> None:
        """Send an assignment that the coordinator has lost."""
        path = f"{catch_up.ROUTE}/{quote(past.assignment.id, safe='')}"
        self.bearer("POST", path, Accepted, body=message_json(past))

    def report_lost_state(self, lost: LostState) -> None:
        """Report that this site continues a run without its local state."""
        self.bearer("POST", catch_up.LOST_STATE_ROUTE, Accepted, body=message_json(lost))

    def pull(self, version: str, to: Path) -> str:
        """Download a model that this client contributed to, and return its SHA-256."""
        digest = hashlib.sha256()
        with self.open("GET", f"/v1/models/{quote(version, safe='')}") as response, whole_file(to) as file:
            for chunk in response.iter_raw():
                digest.update(chunk)
                file.write(chunk)
            if digest.hexdigest() not in response.headers.get("ETag", ""):
                raise PeerError("the download does not have the model's SHA-256: try again")
        return digest.hexdigest()

    def base_file(self, base: str, to: Path) -> None:
        """Download one file of a shared base. `base` names the base's folder, and `to.name` the file in it."""

        def attempt() -> None:
            with self.open("GET", f"/v1/bases/{base}/{to.name}") as response, to.open("wb") as file:
                file.writelines(response.iter_raw())

        self._retries.persist(attempt, tries=5)

    def enrol(self, enrol: Enrol) -> Enrolled:
        """Use the invitation, signed with the new key. Gives up after 5 attempts, because a person is waiting."""
        return self.signed("/v1/enrol", message_json(enrol), Enrolled, tries=5)

    def study(self, name: str, *, tries: int = 5) -> StudyDictionary:
        """Return the current dictionary of a study, giving up after `tries` attempts."""
        return self.signed("/v1/study", message_json(AskStudy(name=name)), StudyDictionary, tries=tries)

    def poll(self, poll: Poll, *, before_retry: Callable[[], object] = lambda: None) -> Work:
        """Ask for work with a long poll, and repeat it until the coordinator answers.

        `before_retry` is called before each repetition, because the coordinator may have been restored meanwhile.
        """
        interruptions = self.interruptions

        def attempt() -> Work:
            if self.interruptions != interruptions:
                before_retry()
            return self._poll_once(poll)

        return self._retries.persist(attempt)

    def end_poll(self) -> None:
        """Let the coordinator answer the current poll now, so that the next one brings it news."""
        self.bearer("DELETE", "/v1/poll", Accepted, tries=1)

    def _poll_once(self, poll: Poll) -> Work:
        """Send one long poll. If a proxy seems to have cut it off, halve the wait of all later polls."""
        wait_s = self._wait_s
        began = self._monotonic()
        self._polls_sent += 1
        headers = {
            "Prefer": f"wait={wait_s}",  # RFC 7240; other servers ignore it
            POLL_HEADER: f"{self._instance_id}.{self._polls_sent}",
        }

        body = message_json(poll)
        try:
            with self.open("POST", "/v1/poll", body=body, headers=headers, read_s=wait_s + GRACE_S) as response:
                self._note_headers(response.headers)
                return parse_answer(response, Work)
        except Unavailable as error:
            waited_s = self._monotonic() - began
            # "gateway" is the status of a response that seems to come from a proxy. "lost" means that the
            # connection broke after it was established.
            is_gateway_error = error.facts.get("gateway") in GATEWAY_STATUSES
            was_cut_off = error.facts.get("lost") and waited_s > PROXY_CUTOFF_S
            if is_gateway_error or was_cut_off:
                self._wait_s = max(SHORTEST_WAIT_S, wait_s // 2)
            raise

    def _note_headers(self, headers: Mapping[str, str]) -> None:
        is_suspended = SUSPENDED_HEADER in headers
        if is_suspended != self.is_suspended:
            log.warning("the coordinator has suspended this site" if is_suspended else "this site is reinstated")
        self.is_suspended = is_suspended

        is_cloned = CLONED_HEADER in headers
        if is_cloned and not self._clone_reported:
            log.warning("another machine uses this client's identity: the coordinator refuses its agent")
        self._clone_reported = is_cloned

    def step(self, assignment: Assignment, after: StepKind | None) -> Step | None:
        """Return the coordinator's next step after `after` by long polling, or None if the poll times out."""
        path = f"{assignment_path(assignment)}/step?fence={assignment.fence}&after={after or ''}"

        def attempt() -> Step | None:
            with self.open("GET", path) as response:
                return None if response.status_code == 204 else parse_answer(response, Step)

        return self._retries.persist(attempt)

    def answer(self, assignment: Assignment, kind: AnswerKind, text: str, after: str | None = None) -> Step | None:
        """Send this client's answer to a step of a masked round.

        Args:
            assignment: The client's part of the round.
            kind: Which answer it is.
            text: The answer's body.
            after: The last step received ("" before the first), to ask for the next one in the response.

        Returns:
            The next step, if it was asked for and follows soon; otherwise None.
        """
        path = f"{assignment_path(assignment)}/answers/{kind}?fence={assignment.fence}"
        if after is not None:
            path += f"&after={after}"
        return self.signed(path, text.encode(), Accepted).step

    def complete(self, assignment: Assignment, complete: Complete, after: str | None = None) -> Step | None:
        """Deliver an update; `after` and the result are as in `answer`."""
        path = f"{assignment_path(assignment)}/complete"
        if after is not None:
            path += f"?after={after}"
        return self.signed(path, message_json(complete), Accepted).step

    def report_names(self, assignment: Assignment, found: FoundNames) -> None:
        """Report the names in the site's data."""
        self.signed(f"{assignment_path(assignment)}/names", message_json(found), Accepted)

    def report_code(self, assignment: Assignment, ran: RanCode) -> None:
        """Report the code that the trainer has run."""
        self.signed(f"{assignment_path(assignment)}/code", message_json(ran), Accepted)

    def report_job(self, assignment: Assignment, ran_with: RanWith) -> None:
        """Report a script's arguments, and facts about the data."""
        self.signed(f"{assignment_path(assignment)}/job", message_json(ran_with), Accepted)

    def report_omitted(self, assignment: Assignment, rounded: Omitted) -> None:
        """Report the examples that were left out or cut."""
        self.signed(f"{assignment_path(assignment)}/omitted", message_json(rounded), Accepted)

    def report_task(self, assignment: Assignment, report: TaskReport) -> None:
        """Report the task's own settings, before a first model."""
        self.signed(f"{assignment_path(assignment)}/settings", message_json(report), Accepted)

    def prepare(self, assignment: Assignment, answer: PreparationAnswer) -> None:
        """Complete an assignment in round 0 without a model."""
        self.signed(f"{assignment_path(assignment)}/preparation", message_json(answer), Accepted)

    def fail(self, assignment: Assignment, failure: Failure, *, tries: int = 8) -> None:
        """Report that this client will not deliver an assignment, giving up after `tries` attempts."""
        self.signed(f"{assignment_path(assignment)}/failure", message_json(failure), Accepted, tries=tries)

    def send_error_text(self, assignment: Assignment, error: ErrorText) -> None:
        """Send the text of an error, once, because a person is waiting."""
        self.signed(f"{assignment_path(assignment)}/error", message_json(error), Accepted, tries=1)

    def output_requests(self) -> script_output.OutputRequests:
        return self.bearer("GET", script_output.ROUTE, script_output.OutputRequests, tries=1)

    def send_output(self, assignment: Assignment, output: script_output.OutputText) -> None:
        """Send a script's output in an assignment's run, also once."""
        self.signed(f"{assignment_path(assignment)}/output", message_json(output), Accepted, tries=1)

    def progress(self, assignment: Assignment, progress: Progress) -> None:
        """Send a heartbeat. It is tried only once, because the next one has newer data."""
        path = f"{assignment_path(assignment)}/progress?fence={assignment.fence}"
        self.bearer("POST", path, Accepted, body=message_json(progress), tries=1)

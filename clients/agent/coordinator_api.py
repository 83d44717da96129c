"""The agent's requests to its coordinator."""

from __future__ import annotations

import hashlib
import logging
from pathlib import Path
from urllib.parse import quote

from murmur.protocol.algorithms import ALGORITHMS_HEADER
from murmur.protocol.errors import PeerError, Unavailable
from murmur.protocol.evaluation.results import RunResults
from murmur.protocol.messages import (
    CLONED_HEADER,
    FEATURES,
    INLINE_BYTES,
    INLINE_HEADER,
    KNOWS_HEADER,
    POLL_HEADER,
    Accepted,
    AnswerKind,
    AskStudy,
    Assignment,
    Complete,
    Enrol,
    Enrolled,
    Failure,
    Poll,
    Progress,
    Step,
    StepKind,
    StudyDictionary,
    Work,
)
from murmur.protocol.system.files import whole_file
from murmur.protocol.views.run_request import RunRequest

from .requests import assignment_path, message_json, parse_answer
from .transfers import Transfers

LONGEST_WAIT_S = 240  # of a poll; fewer requests by idle agents
SHORTEST_WAIT_S = 20
GRACE_S = 40.0  # additional time for a response after the requested wait
CUT_S = 15.0  # if a poll is interrupted later than this, the wait was probably too long for a proxy
GATEWAY = frozenset({502, 503, 504})  # from a proxy, if there is no problem document

log = logging.getLogger(__name__)


class Link(Transfers):
    """A client's side of the protocol. Calls repeat until the coordinator has answered.

    They raise its errors: TooLate if the assignment is void, NotApproved, Conflict, ...; and Unavailable after `abort`,
    or after the maximum number of attempts.
    """

    _polls = 0
    _cloned = False
    algorithms = ""  # of this site, in the format of `ALGORITHMS_HEADER`
    allows: tuple[str, ...] = ()  # words of `KNOWS_HEADER` that depend on the site's policy
    inline_bytes = 0  # `Complete` may contain updates of up to this size, as last announced by the coordinator
    # requested duration of a poll. Halved for the lifetime of this process if a proxy interrupts it
    _wait_s = LONGEST_WAIT_S

    def manifests(self, run: str, after: int = 0) -> list[str]:
        """The manifests of a run in which this client was selected, for the rounds after `after`."""

        def once() -> list[str]:
            with self.open("GET", f"/v1/runs/{quote(run, safe='')}/manifests?after={after}") as response:
                return list(response.iter_lines())

        return self.persist(once, tries=5)

    def run_request(self, run: str) -> RunRequest:
        """Raises NotFound if the run can't select this client, or the coordinator is of an earlier release."""
        return self.bearer("GET", f"/v1/runs/{quote(run, safe='')}/request", RunRequest, tries=1)

    def run_results(self, run: str) -> RunResults:
        """Raises NotFound if this client took no part, or the coordinator is of an earlier release."""
        return self.bearer("GET", f"/v1/runs/{quote(run, safe='')}/results", RunResults, tries=1)

    def pull(self, version: str, to: Path) -> str:
        """Download a model that this client contributed to; returns its SHA-256."""
        digest = hashlib.sha256()
        with self.open("GET", f"/v1/models/{quote(version, safe='')}") as response, whole_file(to) as file:
            for chunk in response.iter_raw():
                digest.update(chunk)
                file.write(chunk)
            if digest.hexdigest() not in response.headers.get("ETag", ""):
                raise PeerError("the download does not have the model's SHA-256: try again")
        return digest.hexdigest()

    def base_file(self, base: str, to: Path) -> None:
        """Download the file of a shared base that has the name of `to`. base: the name of its folder."""

        def once() -> None:
            with self.open("GET", f"/v1/bases/{base}/{to.name}") as response, to.open("wb") as file:
                file.writelines(response.iter_raw())

        self.persist(once, tries=5)

    def enrol(self, enrol: Enrol) -> Enrolled:
        """Use the invitation, signed with the new key. Gives up after 5 attempts, because a person is waiting."""
        return self.signed("/v1/enrol", message_json(enrol), Enrolled, tries=5)

    def study(self, name: str, *, tries: int = 5) -> StudyDictionary:
        """The current dictionary of a study. Gives up after `tries` attempts."""
        return self.signed("/v1/study", message_json(AskStudy(name=name)), StudyDictionary, tries=tries)

    def poll(self, poll: Poll) -> Work:
        """Ask for work with a long poll, as long as connections to this coordinator have lasted."""

        def once() -> Work:
            wait_s = self._wait_s
            began = self._monotonic()
            self._polls += 1
            headers = {"Prefer": f"wait={wait_s}"}  # RFC 7240; other servers ignore it
            headers |= {
                POLL_HEADER: f"{self._instance}.{self._polls}",
                KNOWS_HEADER: ",".join((FEATURES, *self.allows)),
            }
            headers |= {ALGORITHMS_HEADER: self.algorithms} if self.algorithms else {}
            try:
                with self.open(
                    "POST", "/v1/poll", body=message_json(poll), headers=headers, read_s=wait_s + GRACE_S
                ) as response:
                    stated = response.headers.get(INLINE_HEADER, "0")
                    cloned = CLONED_HEADER in response.headers
                    if cloned and not self._cloned:
                        log.warning("another machine uses this client's identity: the coordinator refuses its agent")
                    self._cloned = cloned
                    self.inline_bytes = min(int(stated), INLINE_BYTES) if stated.isdigit() else 0
                    return parse_answer(response, Work)
            except Unavailable as error:
                waited_s = self._monotonic() - began
                if error.facts.get("gateway") in GATEWAY or (error.facts.get("lost") and waited_s > CUT_S):
                    self._wait_s = max(SHORTEST_WAIT_S, wait_s // 2)
                raise

        return self.persist(once)

    def step(self, assignment: Assignment, after: StepKind | None) -> Step | None:
        """The coordinator's next step after `after`, by long polling; None on timeout."""
        path = f"{assignment_path(assignment)}/step?fence={assignment.fence}&after={after or ''}"

        def once() -> Step | None:
            with self.open("GET", path) as response:
                return None if response.status_code == 204 else parse_answer(response, Step)

        return self.persist(once)

    def answer(self, assignment: Assignment, kind: AnswerKind, text: str, after: str | None = None) -> Step | None:
        """Send an answer. With `after`, returns the step after this one (initially empty) if it follows soon.

        Coordinators of earlier releases ignore `after`.
        """
        path = f"{assignment_path(assignment)}/answers/{kind}?fence={assignment.fence}"
        return self.signed(path if after is None else f"{path}&after={after}", text.encode(), Accepted).step

    def complete(self, assignment: Assignment, complete: Complete, after: str | None = None) -> Step | None:
        """Deliver an update; `after` and the result are as in `answer`."""
        path = f"{assignment_path(assignment)}/complete"
        return self.signed(path if after is None else f"{path}?after={after}", message_json(complete), Accepted).step

    def fail(self, assignment: Assignment, failure: Failure, *, tries: int = 8) -> None:
        self.signed(f"{assignment_path(assignment)}/failure", message_json(failure), Accepted, tries=tries)

    def progress(self, assignment: Assignment, progress: Progress) -> None:
        """Send a heartbeat. It is tried only once, because the next one has newer data."""
        path = f"{assignment_path(assignment)}/progress?fence={assignment.fence}"
        self.bearer("POST", path, Accepted, body=message_json(progress), tries=1)

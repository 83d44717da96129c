"""How a site tells its coordinator why it is not working, so that runs wait for it instead of failing.

An agent sends its `Availability` when it starts and whenever it changes, and repeats it while it is not empty.
Coordinators of earlier releases lack the route.
"""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from .messages import Assignment, Message, Ref, Text
from .reasons import Reason, Why, read

ROUTE = "/v1/availability"
REPEAT_S = 30.0  # between two equal reports
MOST_RUNS = 1000  # in one report
Decision = Literal["waiting", "approved", "denied"]
_UNAPPROVED = {"waiting": Why.AWAITS_APPROVAL, "denied": Why.DENIED_AT_SITE}


class Wait(Message):
    """A cause as a code. detail: for `hours`, when they begin; otherwise the error, as far as the site shares it."""

    code: Literal["stopped", "shut_down", "hours", "busy", "data", "file"]
    detail: Text = ""

    @property
    def why(self) -> Reason:
        if self.code == "hours":
            return Why.OUTSIDE_HOURS(time=self.detail)
        if self.code == "file":
            return Why.FILE_MISSING(why=self.detail)
        if self.code == "data":
            return Why.DATA_UNFIT(problems=read(self.detail).values.get("problems", self.detail))
        return {"stopped": Why.STOPPED_BY_STAFF, "shut_down": Why.AGENT_SHUT_DOWN, "busy": Why.BUSY}[self.code]()


class Availability(Message):
    """What keeps a site from all runs, and from single ones.

    decisions: the site's answers to the requests of runs; None if it takes part without approval.
    """

    site: Wait | None = None
    runs: dict[Ref, Wait] = Field(default={}, max_length=MOST_RUNS)
    decisions: dict[Ref, Decision] | None = Field(default=None, max_length=MOST_RUNS)

    @property
    def absent(self) -> bool:
        """Whether the site has given up its current work and takes no other."""
        return self.site is not None and self.site.code != "hours"

    def why(self, run: str) -> Reason | None:
        """Why the site does not work on this run now; of several causes, the one that needs a person first."""
        if self.site and self.absent:
            return self.site.why
        decision = "approved" if self.decisions is None else self.decisions.get(run, "waiting")
        if decision != "approved":
            return _UNAPPROVED[decision]()
        wait = self.runs.get(run)
        wait = wait if wait and wait.code != "busy" else self.site or wait
        return wait.why if wait else None

    def causes(self, *, busy: bool = False) -> dict[str, Reason]:
        """The causes by run, and that of the whole site under "". busy: also those that only last for a job."""
        causes = {"": self.site.why} if self.site else {}
        busy = busy and not self.site  # jobs that wait for the site's hours don't keep it busy
        causes |= {run: wait.why for run, wait in self.runs.items() if busy or wait.code != "busy"}
        return causes | {run: _UNAPPROVED[d]() for run, d in (self.decisions or {}).items() if d != "approved"}


class OpenRuns(Message):
    """The answer to a site that approves runs: all that it could take part in, and those that it has not seen yet.

    requests: each has the terms of its run's current round, and is no work.
    """

    runs: tuple[Ref, ...] = ()
    requests: tuple[Assignment, ...] = ()

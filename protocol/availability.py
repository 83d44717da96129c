"""How a site tells its coordinator why it is not working, so that runs wait for it instead of failing.

An agent sends its `Availability` when it starts and whenever it changes, and repeats it while it is not empty.
"""

from typing import Literal

from pydantic import Field

from .messages import Assignment, Message, Ref, Text
from .preparation import prepared_run
from .reasons import Reason, Why, as_reason
from .recipes.base import Name

ROUTE = "/v1/availability"
REPEAT_S = 30.0  # time between two equal reports
MOST_RUNS = 1000  # maximum number of runs in one report
MOST_KEYS = 100  # maximum number of unconfirmed keys in one report
Decision = Literal["waiting", "approved", "denied"]
_BEHIND = "behind"  # the detail of a stop after the agent found its folder out of date
_UNAPPROVED = {"waiting": Why.AWAITS_APPROVAL, "denied": Why.DENIED_AT_SITE}


class Wait(Message):
    """Why a site is not working, as a code.

    Every code has at most one value, its `detail`. The constructors below write it, and `why` reads it.
    """

    code: Literal["stopped", "shut_down", "hours", "busy", "memory", "data", "file", "disk"]
    detail: Text = ""

    @classmethod
    def after_restore(cls) -> Wait:
        """The agent has stopped itself, because it found its folder out of date."""
        return cls(code="stopped", detail=_BEHIND)

    @classmethod
    def outside_hours(cls, next_start: str) -> Wait:
        return cls(code="hours", detail=next_start)

    @classmethod
    def queued(cls, since: str) -> Wait:
        """A job waits for the site's launcher."""
        return cls(code="busy", detail=since)

    @classmethod
    def memory_held(cls, run: str) -> Wait:
        """A job does not fit next to the script of another run."""
        return cls(code="memory", detail=run)

    @classmethod
    def unfit_data(cls, error: str) -> Wait:
        return cls(code="data", detail=str(as_reason(error).values.get("problems", error)))

    @classmethod
    def missing_file(cls, error: str) -> Wait:
        return cls(code="file", detail=error)

    @property
    def why(self) -> Reason:
        """The cause as a reason that pages can translate."""
        match self.code, self.detail:
            case "stopped", cause:
                return Why.SITE_BEHIND() if cause == _BEHIND else Why.STOPPED_BY_STAFF()
            case "shut_down", _:
                return Why.AGENT_SHUT_DOWN()
            case "hours", next_start:
                return Why.OUTSIDE_HOURS(time=next_start)
            case "busy", queued_since:
                return Why.QUEUED(time=queued_since) if queued_since else Why.BUSY()
            case "memory", run:
                return Why.MEMORY_HELD(run=run)
            case "data", problems:
                return Why.DATA_UNFIT(problems=problems)
            case "file", error:
                return Why.FILE_MISSING(why=error)
            case "disk", _:  # without sizes, because that of a local state can depend on the data
                return Why.SITE_DISK_FULL()


class Availability(Message):
    """What keeps a site from all runs, and from individual ones.

    Attributes:
        site: What keeps it from all runs, if anything does.
        runs: What keeps it from individual runs, by run.
        decisions: The site's answers to the requests of runs; None if it takes part without approval.
        unconfirmed: The fingerprints of other sites' new keys that its staff have yet to confirm, by site.
    """

    site: Wait | None = None
    runs: dict[Ref, Wait] = Field(default={}, max_length=MOST_RUNS)
    decisions: dict[Ref, Decision] | None = Field(default=None, max_length=MOST_RUNS)
    unconfirmed: dict[Name, Text] = Field(default={}, max_length=MOST_KEYS)

    @property
    def stopped(self) -> bool:
        """Whether the site takes no work until its staff resume it."""
        return self.site is not None and self.site.code == "stopped"

    @property
    def takes_no_work(self) -> bool:
        """Whether the site has given up its current work and takes no other."""
        return self.site is not None and self.site.code not in ("hours", "disk")

    def why(self, run: str) -> Reason | None:
        """Return why the site does not work on this run now, or None if nothing keeps it from the run.

        Of several causes, the one that needs a person's action comes first.
        """
        if self.site and self.takes_no_work:
            return self.site.why

        decision = "approved"
        if self.decisions is not None:  # a site has no decision of its own about a run of values until it hears of that
            decision = self.decisions.get(run) or self.decisions.get(prepared_run(run), "waiting")
        if decision != "approved":
            return _UNAPPROVED[decision]()

        wait = self.runs.get(run)
        if not wait or wait.code in ("busy", "memory"):
            wait = self.site or wait  # the site's hours matter more than being busy
        return wait.why if wait else None

    def causes(self, *, busy: bool = False) -> dict[str, Reason]:
        """Return why the site is not working, by run. The key "" has the cause that concerns the whole site.

        A missing approval takes precedence over a run's other cause.

        Args:
            busy: Whether to include "busy with another run" and a cluster's queue, which only last for a job.
        """
        causes = {"": self.site.why} if self.site else {}

        include_busy = busy and not self.site  # jobs that wait for the site's hours don't keep it busy
        for run, wait in self.runs.items():
            if include_busy or wait.code != "busy":
                causes[run] = wait.why

        for run, decision in (self.decisions or {}).items():
            if decision != "approved":
                causes[run] = _UNAPPROVED[decision]()
        return causes


class OpenRuns(Message):
    """The answer to a site that approves runs.

    Attributes:
        runs: All runs that the site could take part in.
        requests: The runs that it has not seen yet. Each has the terms of its run's current round, and is not work.
    """

    runs: tuple[Ref, ...] = ()
    requests: tuple[Assignment, ...] = ()

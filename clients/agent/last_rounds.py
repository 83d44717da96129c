"""The agent's side of `murmur client stop --after-round`: it finishes its current rounds, and then stops the site."""

from collections.abc import Collection

from ..site.stop_switch import AFTER_ROUND, Switch
from .availability import Reporter
from .trainings import Kept


class LastRounds:
    """Decides when a site that was asked to stop has no work left to lose. Calls must not overlap."""

    def __init__(self, switch: Switch, reporter: Reporter) -> None:
        self._switch = switch
        self._reporter = reporter
        self._last_trainings: list[Kept] | None = None  # those in progress at the request; None without a request

    def review(self, trainings: Collection[Kept]) -> None:
        """Stop the site once its last rounds have committed. Until then, leave each run that needs no update.

        A delivered update is needed again if its attempt fails, so the site then returns to that run.
        """
        if not self._switch.accept_request():
            self._last_trainings = None
            self._reporter.left_runs = frozenset()
            return

        current = [kept for kept in trainings if kept.users or not kept.has_closed]
        if self._last_trainings is None:
            self._last_trainings = current
        unfinished = [kept for kept in current if kept in self._last_trainings]
        if not unfinished:
            self._switch.stop(AFTER_ROUND)
            return

        known_runs = self._reporter.left_runs | {kept.assignment.run for kept in current}
        training_runs = {kept.assignment.run for kept in unfinished if not kept.is_delivered}
        self._reporter.left_runs = known_runs - training_runs

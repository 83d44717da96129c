"""The heartbeats of one assignment."""

import os
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager

from murmur.protocol.errors import Unavailable
from murmur.protocol.messages import Assignment, Progress
from murmur.protocol.system.activity import ProcessActivity

from .agent_state import still_working
from .coordinator_api import Link
from .retries import backoff_s, jitter
from .work_folders import ResumableWork

AGENT_CORES = 0.05  # with less, the agent only talks to the coordinator


class Heartbeat:
    """Tells the coordinator how far an assignment is.

    Attributes:
        progress: What the next heartbeat says. Any thread may set it.
    """

    def __init__(self, assignment: Assignment, link: Link, work: ResumableWork) -> None:
        self.progress = Progress(phase="waiting")
        self._assignment = assignment
        self._link = link
        self._work = work
        self._own_work: tuple[ProcessActivity, Progress] | None = None

    @contextmanager
    def computing(self) -> Generator[None]:
        """Count the agent's own work in the block as progress, such as masking and hashing a large update."""
        self._own_work = (ProcessActivity(os.getpid(), least_cores=AGENT_CORES, with_children=False), self.progress)
        try:
            yield
        finally:
            self._own_work = None

    def send_until(self, ended: threading.Event, pace_s: float) -> None:
        """Send heartbeats until `ended` is set.

        A change is sent about once per `pace_s`. Unchanged progress is repeated five times within the time after which
        the coordinator drops a silent client.

        Raises:
            MurmurError: The coordinator has refused a heartbeat.
        """
        max_silence_s = self._assignment.patience_s / 5
        pace_s = min(pace_s, max_silence_s)
        last_sent = None
        sent_at = 0.0
        missed = 0
        backoff_pause_s = 0.0

        # With jitter, because a cohort starts at the same time. Slower while the coordinator is unavailable, but fast
        # enough not to be dropped when it is back.
        while not ended.wait(jitter.uniform(0.8, 1.2) * pace_s + min(max_silence_s, backoff_pause_s)):
            self._note_own_work()
            progress = self.progress
            # Write it to a file for `murmur client status`.
            self._work.note_progress(self._assignment, progress)
            if progress == last_sent and time.monotonic() - sent_at < max_silence_s:
                continue

            try:
                self._link.progress(self._assignment, progress)
                last_sent = progress
                sent_at = time.monotonic()
                missed = 0
                backoff_pause_s = 0.0
            except Unavailable:  # keep working; the coordinator learns the progress later
                backoff_pause_s = backoff_s(missed, jitter.random())
                missed += 1

    def _note_own_work(self) -> None:
        if own_work := self._own_work:
            activity, counted = own_work
            if self.progress.phase == counted.phase and activity.has_worked():  # an upload counts its bytes instead
                self.progress = still_working(self.progress, counted)

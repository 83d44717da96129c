"""The trainer of an open task. It runs each job with the accepted code that the job's run names."""

import shutil
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from tempfile import mkdtemp

from murmur.engine.task.job import INPUT_FILES, Cancelled, Job, JobProgress, Result
from murmur.protocol.errors import NotAllowed
from murmur.protocol.offers import Offer
from murmur.protocol.preparation import first_run_of
from murmur.protocol.reasons import Why
from murmur.protocol.run_kinds import RunKind

from ..settings import Settings
from ..trainer.trainer import Trainer, WaitingScript
from .decisions import SiteOffers
from .untrusted import CheckedProgress, checked_result, own_error
from .workplace import Workplace


def require_accepted(offers: SiteOffers, settings: Settings, task: str, sha256: str) -> None:
    """Raise NotAllowed unless the site has accepted the offer with this hash, for this task."""
    offer = offers.find(sha256)
    if offer is None or offer.task != task:
        raise NotAllowed(Why.CODE_NOT_OFFERED()).without_data()
    if not offer.may_run(settings.policy):
        raise NotAllowed(Why.CODE_DENIED() if offer.state == "denied" else Why.AWAITS_CODE()).without_data()


class OfferTrainer:
    """Has the interface of `Trainer`. It keeps the processes of the offer that ran last."""

    def __init__(
        self,
        task: str,
        offers: SiteOffers,
        settings: Callable[[], Settings],
        while_queued: Callable[[str], AbstractContextManager[object]],
    ) -> None:
        """`settings` returns the current ones, whose policy may change. `while_queued` is as in `Launcher`."""
        self._task = task
        self._offers = offers
        self._settings = settings
        self._while_queued = while_queued
        self._current: _ConfinedTrainer | None = None
        self._lock = threading.Lock()  # for replacing `_current`
        self._closed = False

    def run(self, job: Job, on_progress: Callable[[JobProgress], None]) -> Result:
        """Run a job. Raises NotAllowed unless its code is accepted, and otherwise as `Trainer.run` does."""
        settings = self._settings()
        require_accepted(self._offers, settings, self._task, job.task_sha256)
        needs_comparison = job.kind == "create" and job.random_only  # what offered code says of that doesn't count
        if needs_comparison:
            job.require_comparison()

        with self._lock:
            if self._closed:
                raise Cancelled("the trainer is closed")
            if self._current is None or not self._current.can_run(job):  # a new run gets the site's current data
                self._close_current()
                self._current = _ConfinedTrainer(settings, self._offers.files(job.task_sha256), job, self._while_queued)
            current = self._current
        return replace(current.run(job, on_progress), needs_comparison=needs_comparison)

    def warm(self) -> None:
        """Do nothing, because the code is unknown until there is a job."""

    def cancel(self) -> None:
        if current := self._current:
            current.trainer.cancel()

    @property
    def waiting_script(self) -> WaitingScript | None:
        current = self._current
        return current.trainer.waiting_script if current else None

    def free_memory(self) -> None:
        if current := self._current:
            current.trainer.free_memory()

    def end_script(self) -> None:
        if current := self._current:
            current.trainer.end_script()

    def close(self) -> None:
        with self._lock:
            self._closed = True
            self._close_current()

    def _close_current(self) -> None:
        if self._current is not None:
            self._current.close()
            self._current = None


class _ConfinedTrainer:
    """The processes of one offer, which only see the files of their workplace."""

    def __init__(
        self, settings: Settings, offer: Offer, job: Job, while_queued: Callable[[str], AbstractContextManager[object]]
    ) -> None:
        self.offer = offer
        self._run = first_run_of(job.run)
        self._workplace = Workplace(settings, offer, "" if job.run_kind is RunKind.EVALUATION else self._run)
        self._has_data = False
        self._unfinished_digest: str | None = None  # of the work whose checkpoint may be among the outputs
        self.trainer = Trainer(
            self._workplace.entry.reference,
            self._workplace.entry.options,
            processes=settings.ranks,
            workdir=self._workplace.outputs,
            launcher=self._workplace.launcher(while_queued),
        )

    def can_run(self, job: Job) -> bool:
        is_same_work = (self.offer.sha256, self._run) == (job.task_sha256, first_run_of(job.run))
        return is_same_work and not self._workplace.has_lost_data

    def run(self, job: Job, on_progress: Callable[[JobProgress], None]) -> Result:
        workplace = self._workplace
        if not self._has_data:
            workplace.prepare_data()
            self._has_data = True
        if job.digest != self._unfinished_digest:
            workplace.clear_outputs()
        self._unfinished_digest = job.digest

        inputs = Path(mkdtemp(dir=workplace.inputs))
        try:
            result = self._run_confined(job, self._job_inside(job, inputs), on_progress)
        finally:
            shutil.rmtree(inputs, ignore_errors=True)
        if job.kind != "inspect" and not result.has_other_rows:  # the training of the same work follows
            workplace.clear_outputs()
        return result

    def _job_inside(self, job: Job, inputs: Path) -> Job:
        """Return the job with paths in the workplace, after putting its files into the folder `inputs`."""
        workplace = self._workplace
        update = workplace.outputs / "update"
        files = {name: getattr(job, name) for name in INPUT_FILES}
        return replace(
            job,
            model=update if job.prepares else workplace.bring_in(job.model, inputs),
            update=update,
            checkpoint=workplace.outputs / "checkpoint" if job.checkpoint else None,
            **{name: workplace.bring_in(file, inputs) for name, file in files.items() if file},
        )

    def _run_confined(self, job: Job, inside: Job, on_progress: Callable[[JobProgress], None]) -> Result:
        try:
            result = checked_result(self.trainer.run(inside, CheckedProgress(on_progress, self.offer)), self.offer)
            self._workplace.take_out(inside.own_after.name, job.own_after)
            writes_update = job.kind in ("train", "create") or result.has_other_rows
            has_update = writes_update and self._workplace.take_out(inside.update.name, job.update)
        except Exception as error:
            raise own_error(error, self.offer) from None
        return replace(result, update=job.update if has_update else None)

    def close(self) -> None:
        self.trainer.close()
        self._workplace.close()

"""Does a site's jobs with its script, which is started again whenever it can't continue.

A round's job first lets the script finish its last epoch with the new shared model, so that its validation and its
checkpoints have that model. The script then trains, and pauses when that has ended. It reads and writes the job's files
itself, so neither weights nor its optimizer's state pass through this process.
"""

import time
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist

from murmur.protocol.arguments import Value
from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import Totals
from murmur.protocol.open_metrics import LOCAL_PREFIX, OPEN_METRICS
from murmur.protocol.script_warnings import Warn
from murmur.protocol.system.activity import ProcessActivity

from ..compute.whereabouts import LOOK_EVERY_S
from ..local.rule import LocalOutcome
from ..task.check_result import warning
from ..task.error_text import headline
from ..task.job import Cancelled, Job
from ..task.task import report_progress
from ..training.custom_loop import TrainContext
from ..training.kept import Kept
from .link import AtLoop, Command, SecondLoop, Seen, Trained
from .process import ScriptProcess, start_script
from .source import ANY_NAME, Source

LONGEST_ROUND = timedelta(days=30)  # a collective's usual limit is 30 minutes
IDLE_END_S = 600.0  # the code after the loop is stopped if it does no work for so long


class Rounds:
    """A script's current start, and how far it is in its run.

    Attributes:
        command: How it is started next.
        process: The current start, if any.
    """

    # Without a `__dict__`, the engine's snapshots of a task leave it alone.
    __slots__ = (
        "_ended_after",
        "_has_left_loop",
        "_idle_loop",
        "_parsed_arguments",
        "_prepared_for",
        "_reported",
        "_run",
        "command",
        "process",
        "seen",
        "source",
    )

    def __init__(self, command: Command, source: Source) -> None:
        self.command = command
        self.source = source
        self.seen = Seen()
        self.process: ScriptProcess | None = None
        self._idle_loop: AtLoop | None = None
        self._parsed_arguments: dict[str, Value] | None = None
        self._run = ""
        self._prepared_for: Job | None = None
        self._has_left_loop = False
        self._ended_after = 0  # the round after which the rest of the script has run
        self._reported = Totals()

    def started(self, **once: Any) -> ScriptProcess:
        """Return the current start. If there is none, the new one has these further fields in its command."""
        if self.process is None or not self.process.is_paused:
            self.close()
            self.process = start_script(replace(self.command, **once), self.source, self.seen)
        return self.process

    @property
    def loop(self) -> AtLoop:
        return self._idle_loop or self.started().loop

    @property
    def parsed_arguments(self) -> dict[str, Value] | None:
        """Those of the newest start that has reached its loop, also after its end."""
        state = self.process.state if self.process else None
        return state.arguments if isinstance(state, AtLoop) else self._parsed_arguments

    def end_if_idle(self) -> None:
        """End a script that doesn't train, and so only takes memory, perhaps on the first process's GPU."""
        state = self.process.state if self.process else None
        if isinstance(state, AtLoop) and state.is_idle:
            self._idle_loop = state
            self.close()

    def close(self) -> None:
        self._parsed_arguments = self.parsed_arguments
        if self.process is not None:
            self.process.close()
        self.process = None
        self._prepared_for = None

    def evaluate(self, context: TrainContext) -> Totals:
        """Measure the shared model. Without a function for that, add what the loop has reported of its last epoch."""
        loop = self.loop
        totals = Totals()
        if not loop.is_idle:
            self._prepare(context)
            if loop.measures:
                totals = self._measure(context)
            if not loop.has_evaluate:
                totals |= self._reported
        _wait_for_ranks(context)
        return totals

    def _measure(self, context: TrainContext) -> Totals:
        shared = self.command.shared_start
        measure = partial(self._ask, "measure", context)
        if shared is None or self.loop.has_common_test is False:
            return measure()
        return shared.test.metrics(_job_of(context), measure, is_certain=bool(self.loop.has_common_test))

    def train(self, context: TrainContext) -> None:
        if not self.loop.is_idle:
            self._prepare(context)
            if self._has_left_loop:
                self._start_again(context)
            self._train(context)
        _wait_for_ranks(context)

    def end(self, context: TrainContext) -> None:
        """Run the code after the loop with the final model, if this site has trained it."""
        if not self.loop.is_idle and self._prepare(context):
            self._ended_after = self.started().round
            best = self.loop.traits["best"]
            if best and best["is_kept"] and not _job_of(context).only_ends:
                context.findings.add(warning(Warn.ENDS_WITH_LAST))
            self._run_rest(context)
        _wait_for_ranks(context)

    def _prepare(self, context: TrainContext) -> bool:
        """Bring the script to the end of the site's last epoch, with the job's model. False if the job needs none."""
        job = _job_of(context)
        if self._prepared_for is job:
            return True

        is_other_run = job.run != self._run  # a script that waits for no round serves any run
        if is_other_run:
            self._run = job.run
            self._ended_after = 0
            if self.started().has_loaded_weights:
                self.close()

        kept = Kept(job.own)
        is_recent = kept.round > 0 and kept.round == job.round - 1
        if not is_recent:
            self._reported = Totals()
        if job.kind != "train" and kept.round in (0, self._ended_after):
            return False

        if self.started().round not in (0, kept.round):  # its last training doesn't count
            self.close()
        reported = self._load(context, kept.round, restores=self.started().round != kept.round)
        if is_recent:
            self._reported = {LOCAL_PREFIX + name: total for name, total in reported.items()}
            if ANY_NAME in self.source.reported_names:
                self._reported[OPEN_METRICS] = (0.0, 0.0)
        return True

    def _load(self, context: TrainContext, round: int, *, restores: bool, state: Any = None) -> Totals:
        process = self.started()
        process.has_loaded_weights = True
        self._has_left_loop, reported = self._ask("load", context, restores=restores, state=state)
        process.round = round
        self._prepared_for = context.job
        return reported

    def _start_again(self, context: TrainContext) -> None:
        """Let a script that has left its loop end, and continue its training in a new start."""
        context.findings.add(warning(Warn.STOPPED_EARLY))
        process = self.started()
        state = process.ask("state")
        self._run_rest(context)
        self._load(context, process.round, restores=True, state=state | {"has_ended": True})

    def _train(self, context: TrainContext) -> None:
        process = self.started()
        reporter = context.reporter
        process.steps = (0, 0)

        def report_steps() -> None:
            done, expected = process.steps
            if done > reporter.step:
                reporter.device = process.device
                reporter.steps = expected if done <= expected else 2 * done
                context.report(done, loss=0.0, examples=0)

        seconds = None if reporter.deadline is None else reporter.deadline - time.monotonic()
        trained = Trained(*self._ask("train", context, report_steps, seconds=seconds))
        process.round = context.round
        self._prepared_for = None
        self._ended_after = 0

        for name, values in trained.unsent.items():
            context.model.get_buffer(name).copy_(values)
        context.controls = LocalOutcome(effective_steps=trained.effective_steps)
        context.round_rows = trained.rows
        context.signals = trained.signals
        context.noise = trained.noise
        reporter.device = process.device
        reporter.steps = max(1, trained.steps)
        context.report(trained.steps, trained.mean_loss, examples=round(trained.losses / trained.passes))

    def _run_rest(self, context: TrainContext) -> None:
        process = self.started()

        activity = ProcessActivity(process.pid)
        worked_at = time.monotonic()

        def keep_site_in_round() -> None:
            nonlocal worked_at
            idle_s = time.monotonic() - worked_at
            if idle_s > LOOK_EVERY_S and activity.has_worked():
                worked_at = time.monotonic()
            elif idle_s > IDLE_END_S:
                raise OperatorError(f"it has waited for {IDLE_END_S:.0f} s at {process.whereabouts.place}")
            report_progress()

        try:
            self._ask("end", context, keep_site_in_round)
        except Cancelled, SecondLoop:
            raise
        except Exception as error:
            problem = f"the code after the script's loop has failed: {headline(error)}"
            context.findings.add(warning(Warn.FAILS_AFTER_LOOP, said=problem))
        self.close()

    def _ask(
        self, request: str, context: TrainContext, watch: Callable[[], None] = lambda: None, **arguments: Any
    ) -> Any:
        def while_waiting() -> None:
            if context.reporter.stop is not None and context.reporter.stop():
                raise Cancelled(f"stopped after {context.reporter.step} steps")
            context.findings.add(*process.findings)
            watch()

        process = self.started()
        job = replace(_job_of(context), code=None, train=context.settings, mu=context.mu).with_absolute_paths()
        try:
            return process.ask(request, while_waiting, turn=(job.to_json(), context.seed), **arguments)
        finally:
            context.findings.add(*process.findings)


def _job_of(context: TrainContext) -> Job:
    assert context.job is not None, "the engine creates the context"
    return context.job


def _wait_for_ranks(context: TrainContext) -> None:
    """Let idle processes wait for the first one, however long it works."""
    if context.world > 1:
        dist.all_reduce(torch.zeros(1), group=_waiting_group())


@cache
def _waiting_group() -> Any:
    return dist.new_group(backend="gloo", timeout=LONGEST_ROUND)

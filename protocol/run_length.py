"""How many rounds a run is expected to take, and how much time it has left."""

from datetime import datetime
from itertools import pairwise
from statistics import median_low

from .families import LINEAR
from .run_kinds import ANALYSIS, RunKind
from .studies import MOST_COUNTS
from .views import RunDetail, RunView

# Measured on the tables of eight studies. Linear regressions took 5 rounds, and the other families 7 to 12.
USUAL_COUNTS = 2  # rounds that count people before an analysis' own sums; padding adds some
LINEAR_REGRESSION_ROUNDS = 5
REGRESSION_ROUNDS = 9
EVALUATION_ROUNDS = 3  # of a classifier; findings take one more, and the other kinds one less


def expected_rounds(run: RunView) -> int:
    """Return the number of rounds after which a run probably ends.

    For an analysis or evaluation, `run.rounds` is only a limit. One that takes longer than usual is expected to end
    with its current round, and a finished one has taken as many rounds as expected.
    """
    if not run.recipe.run_kind.rules.rounds_are_limit:
        return run.rounds
    if run.state == "finished":
        return run.round
    return min(max(_usual_rounds(run), run.round + 1), run.rounds)


def remaining_s(detail: RunDetail, now: datetime) -> float | None:
    """Estimate the seconds until the run's last round ends, from the pace of up to ten recent rounds.

    The first round never counts, because it includes the wait for approvals and the start of the sites' processes.

    Returns:
        None if the run is not running, has completed fewer than two rounds, or waits for clients to come online.
    """
    run = detail.run
    current = detail.current
    ends = [
        round.closed_at
        for round in detail.rounds
        if round.kind == "train" and round.state == "committed" and round.closed_at
    ]
    recent_ends = ends[-11:]  # the ends of eleven rounds give the durations of ten
    is_waiting = current and current.state in ("selecting", "revealing") and current.reason
    if run.state != "running" or is_waiting or len(recent_ends) < 2:
        return None

    # The median ignores a pause, and the time before further rounds were added.
    pace_s = median_low((later - earlier).total_seconds() for earlier, later in pairwise(recent_ends))
    # A round that takes longer than usual does not delay the estimated end.
    current_round_s = min((now - recent_ends[-1]).total_seconds(), pace_s)
    return max(0.0, pace_s * (expected_rounds(run) - run.round) - current_round_s)


def describe_progress(run: RunView) -> str:
    """Return "3 of 20 rounds", or for an analysis "3 of about 9 rounds", and "9 rounds" once it has ended."""
    if run.has_open_rounds:
        return "before round 1"
    if not run.recipe.run_kind.rules.rounds_are_limit:
        return f"{run.round} of {run.rounds} rounds"
    if run.over:
        return "1 round" if run.round == 1 else f"{run.round} rounds"
    return f"{run.round} of about {expected_rounds(run)} rounds"


def _usual_rounds(run: RunView) -> int:
    if run.recipe.run_kind is RunKind.EVALUATION:
        return EVALUATION_ROUNDS
    strategy = run.recipe.strategy
    if strategy.name != f"{ANALYSIS}regression":  # only a regression iterates until it converges
        return run.rounds - MOST_COUNTS + USUAL_COUNTS
    is_linear = strategy.options.get("family") == LINEAR.name
    return LINEAR_REGRESSION_ROUNDS if is_linear else REGRESSION_ROUNDS

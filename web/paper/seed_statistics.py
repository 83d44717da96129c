"""Statistics of algorithms that were each run with several seeds: means, paired differences and their intervals."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import Direction, is_guessed, lower_is_better, parse_metric, why_target_is_unclear

LEVEL = 0.95  # of all intervals


class Measurement(NamedTuple):
    """A run's value after some rounds, with the bytes that it had transferred by then, if they are known."""

    round: int
    value: float
    bytes: int | None = None


@dataclass(frozen=True, kw_only=True, slots=True)
class SeedRun:
    """One metric of one algorithm's run with one seed.

    Attributes:
        algorithm: The algorithm's name in tables.
        seed: The run's seed.
        curve: The metric, in the order of the rounds.
        client_values: The final model's metric at each client that has test data.
        failure: Why the run has no result; empty if it has one.
        ended: Why it ended before its last round; empty if it did not.
        run: Its id in a store, if any.
    """

    algorithm: str
    seed: int
    curve: Sequence[Measurement] = ()
    client_values: Sequence[float] = ()
    failure: str = ""
    ended: str = ""
    run: str = ""


@dataclass(frozen=True, kw_only=True, slots=True)
class Scoring:
    """How a run is judged.

    Attributes:
        metric: The metric's name.
        lower_is_better: Its direction.
        target: The value whose cost is reported, if any.
        best: Whether a run's value is the best of its curve, instead of the last.
        is_guessed: Whether the metric counts as rising only because nothing says otherwise.
    """

    metric: str
    lower_is_better: bool
    target: float | None = None
    best: bool = False
    is_guessed: bool = False

    @staticmethod
    def of(metric: str, directions: Mapping[str, Direction], *, target: float | None, best: bool) -> Scoring:
        """Return the scoring by a metric, which is "name", "name:min" or "name:max".

        Raises:
            OperatorError: If the metric is invalid, or if a target or a best value would depend on a guessed direction.
        """
        if (best or target is not None) and (why := why_target_is_unclear(metric, directions, best=best)):
            raise OperatorError(why)
        return Scoring(
            metric=parse_metric(metric)[0],
            lower_is_better=lower_is_better(metric, directions),
            target=target,
            best=best,
            is_guessed=is_guessed(metric, directions),
        )

    def value(self, run: SeedRun) -> float:
        """Return the value of a run that has a result."""
        if not self.best:
            return run.curve[-1].value
        values = [point.value for point in run.curve if math.isfinite(point.value)]
        return min(values) if self.lower_is_better else max(values)

    def first_at_target(self, run: SeedRun) -> Measurement | None:
        """Return the first measurement that reaches the target; None if there is none, or if the run has no result."""
        if self.target is None or run.failure:
            return None
        for point in run.curve:
            has_reached = point.value <= self.target if self.lower_is_better else point.value >= self.target
            if has_reached:
                return point
        return None

    def worst_tenth(self, run: SeedRun) -> float | None:
        """Return the mean over the worst tenth of a run's clients, rounded up; None if no client was measured."""
        if not run.client_values:
            return None
        if any(map(math.isnan, run.client_values)):
            return math.nan
        worst_first = sorted(run.client_values, reverse=self.lower_is_better)
        count = math.ceil(len(worst_first) / 10)
        return sum(worst_first[:count]) / count


@dataclass(frozen=True, kw_only=True, slots=True)
class SeedMean:
    """A mean over seeds.

    Attributes:
        mean: The mean.
        margin: Half the width of its 95 % confidence interval, by Student's t; None for a single seed.
        lowest: The lowest value of a seed.
        highest: The highest value of a seed.
        seeds: The number of seeds.
    """

    mean: float
    margin: float | None
    lowest: float
    highest: float
    seeds: int

    @property
    def interval(self) -> tuple[float, float] | None:
        """The ends of the confidence interval; None for a single seed."""
        if self.margin is None:
            return None
        return self.mean - self.margin, self.mean + self.margin


@dataclass(frozen=True, kw_only=True, slots=True)
class AlgorithmSummary:
    """An algorithm's row in a comparison. A mean is None if there is nothing to compute it from.

    Attributes:
        name: The algorithm's name in tables.
        seeds: The number of seeds in the comparison.
        finished: The number of seeds with which this algorithm has a result.
        value: The metric, over the finished seeds.
        difference: The metric minus that of the first algorithm, over the seeds that both have finished.
        reached: The number of seeds that have reached the target.
        rounds_to_target: None unless all seeds have reached it, because a mean of the others would flatter.
        bytes_to_target: Uploads and downloads of all clients until then; None likewise.
        worst_tenth: The final model's mean metric at the worst tenth of the clients, over the finished seeds.
        curve: The metric by round, for the rounds that all finished seeds have measured.
    """

    name: str
    seeds: int
    finished: int
    value: SeedMean | None
    difference: SeedMean | None
    reached: int
    rounds_to_target: SeedMean | None
    bytes_to_target: SeedMean | None
    worst_tenth: SeedMean | None
    curve: dict[int, SeedMean]


def summarize(runs: Sequence[SeedRun], scoring: Scoring) -> list[AlgorithmSummary]:
    """Return a summary of each algorithm, in the order of their first runs. Differences are to the first one."""
    runs_by_algorithm: dict[str, list[SeedRun]] = {}
    for run in runs:
        runs_by_algorithm.setdefault(run.algorithm, []).append(run)
    seed_count = len({run.seed for run in runs})

    summaries: list[AlgorithmSummary] = []
    reference_values: dict[int, float] = {}
    for name, own_runs in runs_by_algorithm.items():
        finished = [run for run in own_runs if not run.failure]
        values = {run.seed: scoring.value(run) for run in finished}
        differences = [value - reference_values[seed] for seed, value in values.items() if seed in reference_values]
        if not summaries:
            reference_values = values

        arrivals = [point for run in finished if (point := scoring.first_at_target(run))]
        complete_arrivals = arrivals if len(arrivals) == seed_count else []
        summary = AlgorithmSummary(
            name=name,
            seeds=seed_count,
            finished=len(finished),
            value=mean_over_seeds(list(values.values())),
            difference=mean_over_seeds(differences),
            reached=len(arrivals),
            rounds_to_target=mean_over_seeds([point.round for point in complete_arrivals]),
            bytes_to_target=_mean_if_all_known([point.bytes for point in complete_arrivals]),
            worst_tenth=_mean_if_all_known([scoring.worst_tenth(run) for run in finished]),
            curve=_mean_curve(finished),
        )
        summaries.append(summary)
    return summaries


def one_per_round(points: Sequence[Measurement]) -> list[Measurement]:
    """Return a curve with one point for each number of training rounds.

    Rounds that only measure repeat that number. The first of such points counts, but the final one always does.
    """
    points_by_round: dict[int, Measurement] = {}
    for point in points:
        points_by_round.setdefault(point.round, point)
    if points:
        points_by_round[points[-1].round] = points[-1]
    return list(points_by_round.values())


def mean_over_seeds(values: Sequence[float]) -> SeedMean | None:
    """Return the mean of one value per seed with its interval, or None if there are no values."""
    from scipy.special import stdtrit  # slow to import, and most pages don't need it

    count = len(values)
    if not count:
        return None

    mean = sum(values) / count
    margin = None
    if count > 1:
        deviations = [value - mean for value in values]
        standard_error = math.hypot(*deviations) / math.sqrt(count * (count - 1))
        margin = float(stdtrit(count - 1, (1 + LEVEL) / 2)) * standard_error
    return SeedMean(mean=mean, margin=margin, lowest=min(values), highest=max(values), seeds=count)


def _mean_if_all_known(values: Sequence[float | None]) -> SeedMean | None:
    known = [value for value in values if value is not None]
    return mean_over_seeds(known) if len(known) == len(values) else None


def _mean_curve(runs: Sequence[SeedRun]) -> dict[int, SeedMean]:
    """Return the mean at each round that all runs have measured, so that no point stands for other seeds."""
    values_by_run = [{point.round: point.value for point in run.curve} for run in runs]
    all_rounds = {round for values in values_by_run for round in values}

    curve: dict[int, SeedMean] = {}
    for round in sorted(all_rounds):
        if mean := _mean_if_all_known([values.get(round) for values in values_by_run]):
            curve[round] = mean
    return curve

"""The function `compare`: a sweep over algorithms and seeds, with statistics over the seeds."""

import math
import sys
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing, nullcontext
from functools import partial
from numbers import Integral
from pathlib import Path
from typing import Any, cast

from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import parse_metric
from murmur.protocol.recipe import Recipe
from murmur.web.paper.seed_statistics import Scoring

from ..backends.base import Backend
from ..central_test import CentralTest, is_personalized
from ..data.arrays import is_from_arrays
from ..data.auc import AUC
from ..resolve_recipe import Secure, load_simulated_recipe
from ..worlds.settings import World, load_world
from .array_test import ArrayTest
from .candidates import Candidate, Choices, make_candidates
from .comparison import AlgorithmComparison
from .experiment import Experiment, Trial, check_repeatable
from .experiment_folder import ExperimentRecord, claim_folder, read_record
from .points import Runner, run_points
from .sweep import SweepResult
from .trial_runner import TrialRunner

STORE = "murmur-data"  # in the comparison's folder, unless another store is given
SEED_LIMIT = 1 << 63  # as in recipes


def compare(
    federation: Any,
    algorithms: Choices,
    recipe: Recipe | None = None,
    *,
    seeds: int | Sequence[int] = 3,
    metric: str = "",
    target: float | None = None,
    best: bool = False,
    test: CentralTest | tuple[Any, Any] | None = None,
    clients: int | None = None,
    rounds: int | None = None,
    cohort: int | None = None,
    train: Mapping[str, Any] | None = None,
    secure: Secure = False,
    options: Mapping[str, Any] | None = None,
    backend: Backend = "auto",
    world: World | Mapping[str, Any] | Path | str | None = None,
    folder: Path | str | None = None,
    store: Path | str | None = None,
    progress: bool = True,
) -> AlgorithmComparison:
    """Simulate each algorithm with each seed, and return means, paired differences and their intervals.

    With one seed, all algorithms get the same clients, cohorts and first model. A run that fails does not end the
    comparison; the result names it. The arguments that are not explained here are those of `simulate`.

    An algorithm replaces the recipe's, and keeps the rest of [strategy], such as the server's optimizer. A strategy
    replaces all of it. Options that you leave out come from the recipe if it names the same algorithm, and otherwise
    from the class. A setting that an algorithm itself asks for, such as its learning rate, replaces yours.

    In the same `folder`, you can add seeds and algorithms, and change the metric, the target and the backend. If an
    algorithm's options or its code in its own module have changed, only its runs are repeated. Other settings, clients,
    layers and first weights are refused. So is other data, which is recognized by the sizes and 16 examples of up to
    ten clients and of the central test. Use a new folder after you change a loss, a metric, `forward`, or another
    module or file that an algorithm uses.

    Args:
        federation: As for `simulate`. If it is or names a function with a parameter `seed`, that gets each run's seed,
            so that the partition can vary with it. `options={"seed": 0}` prevents that. The generators of torch, NumPy
            and Python are seeded while it runs.
        algorithms: A list, or a dict by the names for the table. The others are compared with the first. Each is the
            name of an included algorithm or a file, perhaps with options, as in "fedprox:mu=0.01,train.lr=0.05"; an
            `Algorithm`; a strategy; or a pair of one of these and training settings, such as {"train.lr": 0.05}.
        recipe: The settings that all algorithms share; by default the folder's recipe, or all defaults.
        seeds: Their number, or a list of them.
        metric: "name", "name:min" or "name:max"; by default the accuracy if it is measured, and otherwise the loss.
        target: A value of the metric. The table then has the rounds and bytes that were needed to reach it.
        best: Compare each run's best value instead of its final one, as some papers do.
        test: The data on which the metric is measured: a `CentralTest`, or a pair of inputs and targets like those of
            `from_arrays`. By default, it is the test data of each round's clients.
        folder: Keeps the results and gets the exported files. The same call continues there after an interruption.
        store: A coordinator's data folder that stores the runs for the dashboard; by default `folder`/murmur-data.
        progress: Show the progress on standard error and in notebooks.

    Raises:
        OperatorError: For invalid settings, or if `folder` has runs with other settings or data.
    """
    experiment = Experiment(
        source=federation,
        recipe=recipe or load_simulated_recipe(federation, {}),
        clients=clients,
        options=options or {},
        rounds=rounds,
        cohort=cohort,
        train=train or {},
        secure=secure,
        test=test if test is None or isinstance(test, CentralTest) else ArrayTest.of(test),
        world=load_world(world) if world is not None else None,
        backend=backend,
    )
    candidates = make_candidates(algorithms, experiment.recipe.strategy)
    if store is None and folder is not None:
        store = Path(folder, STORE)

    return run_comparison(
        experiment,
        candidates,
        seeds,
        metric=metric,
        target=target,
        best=best,
        folder=Path(folder) if folder is not None else None,
        store=Path(store) if store is not None else None,
        progress=progress,
    )


def run_comparison(
    experiment: Experiment,
    candidates: Sequence[Candidate],
    seeds: int | Sequence[int],
    *,
    metric: str,
    target: float | None,
    best: bool,
    folder: Path | None,
    store: Path | None,
    progress: bool,
    runner: Runner[Trial] | None = None,
) -> AlgorithmComparison:
    """Check all settings, simulate the trials that `folder` lacks, and write the exported files there.

    `runner` simulates the trials elsewhere than in this process. `compare` explains the other arguments.
    """
    seed_list = _list_seeds(seeds)
    if target is not None and not math.isfinite(target):
        raise OperatorError(f"target = {target}: it must be a finite number")
    if metric:
        Scoring.of(metric, experiment.recipe.directions, target=target, best=best)  # refuses before any run
    experiment = _with_metrics(experiment, metric, folder)
    record = _prepare(experiment, candidates, seed_list, metric)
    # Seed by seed, so that an interrupted comparison has complete pairs.
    trials = [Trial.of(candidate, seed) for seed in seed_list for candidate in candidates]

    with claim_folder(folder, record) if folder else nullcontext(record) as record:
        if runner is None:
            runner = TrialRunner(experiment=experiment, record=record, folder=folder, store=store, progress=progress)
        if progress:
            runner = partial(_report_progress, runner=runner, total=len(trials))

        comparison = AlgorithmComparison(
            results=run_points(trials, folder, runner),
            settings={candidate.name: candidate.settings for candidate in candidates},
            varies_data=len({record.federations[seed]["data"] for seed in seed_list}) > 1,
            has_central_test=experiment.test is not None,
            personalized=[candidate.name for candidate in candidates if is_personalized(candidate.algorithm)],
            tag=record.tag if store else "",
            first_description=trials[0].description,
            metric=metric,
            target=target,
            best=best,
        )
        if folder:
            comparison.save(folder)
    return comparison


def _with_metrics(experiment: Experiment, metric: str, folder: Path | None) -> Experiment:
    """Return the experiment with the metrics of its folder's runs, or with the AUC if arrays are compared by it."""
    if folder and any(folder.glob("points/*")):
        return experiment.with_metrics(read_record(folder).settings["metrics"])
    if metric and parse_metric(metric)[0] == AUC:
        federation = experiment.federation(0)
        if is_from_arrays(federation.task(federation.ids[0])):
            return experiment.with_metrics((*experiment.resolve(federation).recipe.metrics, AUC))
    return experiment


def _list_seeds(seeds: int | Sequence[int]) -> list[int]:
    seed_list = list(range(seeds)) if isinstance(seeds, Integral) else list(cast(Sequence[Any], seeds))
    are_valid = all(isinstance(seed, Integral) and 0 <= int(seed) < SEED_LIMIT for seed in seed_list)
    if not seed_list or not are_valid or len(set(seed_list)) < len(seed_list):
        raise OperatorError(f"seeds = {seeds}: give their number, or a list of different whole numbers from 0")
    return [int(seed) for seed in seed_list]


def _prepare(
    experiment: Experiment, candidates: Sequence[Candidate], seeds: Sequence[int], metric: str
) -> ExperimentRecord:
    """Raise OperatorError for what would fail later, and return the record of the settings and the federations."""
    first_seed = seeds[0]
    federation = experiment.federation(first_seed)
    settings = experiment.settings(federation)
    for candidate in candidates:
        experiment.check(federation, candidate)
    if metric and parse_metric(metric)[0] not in settings["metrics"]:
        raise OperatorError(f"no metric {parse_metric(metric)[0]!r}: there are {', '.join(settings['metrics'])}")
    first_identity = experiment.identify(federation, first_seed)

    # Seed 0 is always recorded, so that other data is noticed even if two calls have no seed in common.
    identities = {seed: experiment.identify(experiment.federation(seed), seed) for seed in sorted({0, *seeds})}
    check_repeatable(first_identity, identities[first_seed], first_seed)
    return ExperimentRecord(settings=settings, federations=identities)


def _report_progress(
    remaining: Sequence[Trial], *, runner: Runner[Trial], total: int
) -> Generator[tuple[Trial, SweepResult]]:
    """Run trials, and print a line for each on standard error."""
    earlier_count = total - len(remaining)
    if earlier_count:
        sys.stderr.write(f"{earlier_count} of {total} runs were already finished\n")

    with closing(runner(remaining)) as results:
        for number, (trial, result) in enumerate(results, start=earlier_count + 1):
            yield trial, result
            outcome = f"failed: {result.reason}" if result.reason else "finished"
            sys.stderr.write(f"run {number} of {total}: {trial.candidate.name}, seed {trial.seed}, {outcome}\n")

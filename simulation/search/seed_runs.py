"""Reads what a comparison needs from the histories of its runs, which are results of `History.to_json`."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import Any

from murmur.web.paper.seed_statistics import Measurement, SeedRun, one_per_round
from murmur.web.paper.seeds import why_unusable

from .sweep import SweepResult


def measured_metrics(results: Sequence[SweepResult]) -> set[str]:
    """Return the names of the metrics that any of the runs has measured."""
    names: set[str] = set()
    for result in results:
        if result.history:
            names.update(*_metrics_by_version(result.history).values())
    return names


def seed_run(result: SweepResult, metric: str) -> SeedRun:
    """Return a run's curve of a metric over its training rounds. A run that has diverged counts as failed."""
    run = SeedRun(algorithm=str(result.params["algorithm"]), seed=int(result.params["seed"]), failure=result.reason)
    history = result.history
    if not history:
        return run
    if history.get("failed"):
        return replace(run, failure=history["ended"], run=history.get("run", ""))

    round_bytes = [round["sent_bytes"] + round["received_bytes"] for round in history["rounds"]]
    bytes_by_version = list(accumulate(round_bytes, initial=0))
    metrics_by_version = _metrics_by_version(history)

    points = [
        Measurement(history["training_rounds"][version], metrics[metric], bytes_by_version[version])
        for version, metrics in metrics_by_version.items()
        if metric in metrics
    ]

    client_metrics = history.get("by_client", {}).values()
    return replace(
        run,
        curve=one_per_round(points),
        client_values=[metrics[metric] for metrics in client_metrics if metric in metrics],
        failure=why_unusable(metrics_by_version[max(metrics_by_version)], metric),
        ended=history.get("ended") or _why_trained_less(history),
        run=history.get("run", ""),
    )


def algorithms_with_other_cohorts(results: Sequence[SweepResult]) -> list[str]:
    """Return the algorithms whose rounds had other clients than those of the first finished run with that seed."""
    reference_by_seed: dict[object, list[list[str]]] = {}
    names: list[str] = []
    for result in results:
        if result.history:
            cohorts = [sorted(round["cohort"]) for round in result.history["rounds"] if round["trains"]]
            reference = reference_by_seed.setdefault(result.params["seed"], cohorts)
            if any(own != other for own, other in zip(cohorts, reference, strict=False)):
                names.append(str(result.params["algorithm"]))
    return list(dict.fromkeys(names))


def _metrics_by_version(history: Mapping[str, Any]) -> dict[int, Mapping[str, float]]:
    """Return the central test's metrics if the run had one, and otherwise those of its cohorts."""
    if "tests" in history:
        return {int(version): metrics for version, metrics in history["tests"].items()}
    return dict(enumerate(history["versions"]))


def _why_trained_less(history: Mapping[str, Any]) -> str:
    trained = history["training_rounds"][-1]
    planned = history["recipe"]["rounds"]
    return f"it trained in only {trained} of {planned} rounds, and measured in the others" if trained < planned else ""

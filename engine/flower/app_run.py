"""Describes the run that a ServerApp has started, for `protocol.recipes.flower`. Imports flwr."""

import logging
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import takewhile
from typing import Any

from flwr.app import ArrayRecord
from flwr.serverapp.strategy.strategy_utils import aggregate_metricrecords
from pydantic import ValidationError

from murmur.aggregation.flower.probe import MIN_CLIENTS, NEED_ONLY_THE_MEAN
from murmur.protocol.flower_apps import NAMES_STRATEGY, AppRun, Obstacle, Rule, Sampling
from murmur.protocol.flower_messages import FlowerMessages
from murmur.protocol.tensors import STATISTICS

from . import strategies
from .drivers import Driver, Model
from .feedback import CHOICE, find_feedback
from .own_strategies import find_rule, without_traces
from .pass_through import passes_through
from .schedule import CONFIGURING_METHODS, Schedule
from .server_app import Started, standing_in
from .settings import mu_of
from .strategies import PRIVACY_WRAPPERS, RETIRED_WRAPPERS, known_class, layers_of, own_methods, strategy_obstacle

log = logging.getLogger(__name__)

# An app may replace these methods of a strategy without changing how updates are combined.
UNCALLED_METHODS = ("start", "evaluate", "aggregate_evaluate")
OTHER_METHODS = {*UNCALLED_METHODS, *CONFIGURING_METHODS, "summary", "initialize_parameters", "num_evaluation_clients"}
# A strategy's functions for metrics, with the value that means "none". Murmur computes weighted means instead.
TRAIN_METRICS_FUNCTIONS = {"train_metrics_aggr_fn": aggregate_metricrecords, "fit_metrics_aggregation_fn": None}
METRICS_FUNCTIONS = TRAIN_METRICS_FUNCTIONS | {
    "evaluate_metrics_aggr_fn": aggregate_metricrecords,
    "evaluate_metrics_aggregation_fn": None,
}
EARLY_STOPPING = Obstacle(
    problem="its should_stop decides when the run ends, and a coordinator runs no code of an app",
    remedy="Set stop.target or stop.patience to stop early, or rounds for a fixed number of rounds",
    unless=("stop.target", "stop.patience", "rounds"),
)


def describe_run(
    started: Started,
    schedule: Schedule,
    first_arrays: Callable[[], ArrayRecord],
    start_again: Callable[[], Started | None],
) -> AppRun:
    """Return an app's run, without its training settings.

    Args:
        started: The ServerApp.
        schedule: What it sends.
        first_arrays: A function that returns the first model, if the ServerApp has none of its own.
        start_again: A function that starts the ServerApp anew.
    """
    if started.driver is None:
        return _run_without_strategy(started, schedule)

    @cache
    def first_model() -> Model:
        return {name: array.numpy() for name, array in (started.arrays or first_arrays()).items()}

    layers = layers_of(started.driver.strategy)
    not_run = (*started.not_run, *_uncalled_functions(layers))
    feedback = ""
    if _may_use_results(layers) and (again := start_again()) and again.driver:
        _remove_metrics_functions(layers_of(again.driver.strategy))
        feedback = find_feedback(again, schedule, first_model())

    messages = schedule.messages()
    obstacles: list[Obstacle] = []
    rule = _find_rule(started, started.driver, layers, first_model)
    if isinstance(rule, Obstacle):
        obstacles.append(rule)
        rule = None
    elif rule.name == "fedavg" and (mu := mu_of(messages.first_config)):
        rule = rule.model_copy(update={"name": "fedprox", "mu": mu})
    obstacles += (strategy_obstacle(problem, rule) for problem in _problems(started, schedule, layers[0], feedback))
    if started.stops_early:
        obstacles.append(EARLY_STOPPING)

    for wrapper in filter(_is_privacy_wrapper, layers):
        obstacles += strategies.privacy_obstacles(wrapper, rule, changes_noise=schedule.changes_noise)

    trains = schedule.cohort_sizes - {0}
    takes_turns = rule is not None and rule.options.get("cyclic")
    sampling = None
    if trains and not takes_turns:
        sampling = _find_sampling(started, started.driver, schedule, layers[-1], uses_results=feedback == CHOICE)
    if isinstance(sampling, Obstacle):
        obstacles.append(sampling)
        sampling = Sampling()

    return AppRun(
        strategy=_describe_strategy(layers, rule),
        rule=rule,
        needs_updates=rule is not None and _needs_updates(rule),
        rounds=started.rounds if trains or schedule.oddity else 0,
        sampling=sampling,
        noise=schedule.noise,
        messages=recipe_value(messages),
        obstacles=tuple(obstacles),
        has_masks=started.has_masks,
        not_run=not_run,
        differences=tuple(_differences(started, rule)),
    )


def recipe_value(messages: FlowerMessages) -> dict[str, Any]:
    """Return the value of `train.flower`; empty if a recipe can't hold it. Sites then ask their own ServerApp."""
    try:
        validated = FlowerMessages.model_validate(dict(messages))
    except ValidationError:  # bytes, or a number that is not finite
        return {}
    return validated.model_dump(mode="json", exclude_defaults=True)


def _run_without_strategy(started: Started, schedule: Schedule) -> AppRun:
    return AppRun(
        strategy="its own loop",
        messages=recipe_value(schedule.messages()),
        obstacles=(strategy_obstacle(started.own_rounds),),
    )


def _needs_updates(rule: Rule) -> bool:
    return rule.name == "fedxgb" or (bool(rule.flower) and rule.flower not in NEED_ONLY_THE_MEAN)


def _is_privacy_wrapper(layer: Any) -> bool:
    return isinstance(layer, PRIVACY_WRAPPERS + RETIRED_WRAPPERS)


def _problems(started: Started, schedule: Schedule, strategy: Any, feedback: str) -> Iterator[str]:
    """Yield what a run can't follow in the ServerApp's rounds and messages."""
    name = type(strategy).__name__
    if started.own_rounds:
        yield started.own_rounds
    if schedule.oddity:
        yield f"{name} {schedule.oddity}"
    if feedback and feedback != CHOICE:
        yield f"{name} lets the clients' results decide {feedback}"


def _may_use_results(layers: Sequence[Any]) -> bool:
    """Return whether the app's own code both gets the clients' results and writes the messages."""
    methods = {method for layer in layers for method in own_methods(layer)}
    return bool(methods & CONFIGURING_METHODS) and any(method.startswith("aggregate_") for method in methods)


def _find_rule(
    started: Started, driver: Driver, layers: Sequence[Any], first_model: Callable[[], Model]
) -> Rule | Obstacle:
    """Return how the strategy combines updates, apart from a wrapper's clipping and noise."""
    rule = strategies.rule_of(layers[-1])
    own_layers = [layer for layer in layers if own_methods(layer) - OTHER_METHODS]
    if isinstance(rule, Obstacle) or not own_layers:
        return rule

    own_code = f"{type(own_layers[0]).__name__}.{driver.aggregating}"
    wrapper = next(filter(_is_privacy_wrapper, reversed(layers)), None)
    inner_layers = layers_of(wrapper.strategy) if wrapper else layers
    if rule.name == "fedxgb" or own_layers[0] not in inner_layers:  # trees and noise can't be compared
        return strategy_obstacle(f"{own_code} is the app's own code, which a coordinator doesn't run")

    driver.strategy = inner_layers[0]
    _remove_metrics_functions(layers)
    model = first_model()
    rules = (rule, Rule(), Rule(weighting="uniform"), Rule(flower="fedmedian"))
    clients = max(MIN_CLIENTS, 4 * int(rule.flower_options.get("num_malicious_nodes", 0)) + 3)
    try:
        with standing_in(), without_traces():
            matching_rule = find_rule(driver, model, rules, rounds=started.rounds or 1, clients=clients)
    except Exception as error:
        if _only_looks(own_layers, driver.aggregating, rule):
            return rule
        log.info("the app's strategy failed on invented updates", exc_info=True)
        problem = f"{own_code} fails on invented updates ({type(error).__name__}), so its rule is not known"
        return strategy_obstacle(problem, rule)
    problem = f"{own_code} has a rule of its own, and a coordinator runs no code of an app"
    return matching_rule or strategy_obstacle(problem, rule)


def _only_looks(own_layers: Sequence[Any], aggregating: str, rule: Rule) -> bool:
    """Return whether the source of the app's code shows that it passes on what Flower's class computes."""
    strategy = own_layers[0]
    known = known_class(strategy)
    if known is None or len(own_layers) > 1 or own_methods(strategy) - OTHER_METHODS != {aggregating}:
        return False
    own_classes = takewhile(lambda parent: parent is not known, type(strategy).__mro__)
    methods = (vars(own_class)[aggregating] for own_class in own_classes if aggregating in vars(own_class))
    return all(passes_through(method, rule.flower_options) for method in methods)


def _remove_metrics_functions(layers: Sequence[Any]) -> None:
    """Take away functions that might fail on invented metrics, and that have no effect on the model."""
    for layer in layers:
        for name, none in TRAIN_METRICS_FUNCTIONS.items():
            if getattr(layer, name, None):
                setattr(layer, name, none)


def _find_sampling(
    started: Started, driver: Driver, schedule: Schedule, core: Any, *, uses_results: bool
) -> Sampling | Obstacle:
    """Return the sampling that the strategy's attributes describe, if it has drawn the stand-in's nodes that way."""
    sampling = strategies.sampling_of(core)
    expected_size = max(int(driver.nodes * sampling.fraction), sampling.at_least)
    is_random = schedule.is_random and not uses_results and not started.own_sampling
    if is_random and schedule.cohort_sizes == {expected_size}:
        return sampling
    return Obstacle(
        problem=f"{started.own_sampling or type(core).__name__} chooses the clients of a round in its own way",
        remedy="Set cohort.size to draw a number of them at random, or to 0 for all",
        unless=("cohort.size", NAMES_STRATEGY),
    )


def _uncalled_functions(layers: Sequence[Any]) -> Iterator[str]:
    for layer in layers:
        if getattr(layer, "evaluate_fn", None):
            yield "evaluate_fn"
        if any(getattr(layer, name, none) is not none for name, none in METRICS_FUNCTIONS.items()):
            yield "its functions for metrics (Murmur shows the clients' weighted means)"
        yield from (f"{type(layer).__name__}.{name}" for name in UNCALLED_METHODS if name in own_methods(layer))


def _describe_strategy(layers: Sequence[Any], rule: Rule | None) -> str:
    """Return words such as "FedAdam(eta=0.1)" or "SaveModel as FedAvg"."""
    strategy = next(layer for layer in layers if not _is_privacy_wrapper(layer))
    name = type(strategy).__name__
    if rule is None:
        return name

    options = ", ".join(f"{key}={value}" for key, value in rule.flower_options.items())
    arguments = f"({options})" if options else ""
    if type(strategy) is known_class(strategy):
        return name + arguments

    flower_names = {known.__name__.lower(): known.__name__ for known in strategies.KNOWN}
    weights = " with equal weights" if rule.weighting == "uniform" else ""
    return f"{name} as {flower_names.get(rule.flower or rule.name, rule.name)}{arguments}{weights}"


def _differences(started: Started, rule: Rule | None) -> Iterator[str]:
    has_server_step = rule is not None and rule.flower in NEED_ONLY_THE_MEAN
    if has_server_step and any(name.rpartition(".")[2] in STATISTICS for name in started.arrays or ()):
        yield "BatchNorm's statistics are only averaged; Flower's step also changes them, and can make them negative"

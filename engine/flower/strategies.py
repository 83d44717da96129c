"""Flower's strategies and wrappers in the terms of a recipe. Imports flwr.

A class that is in none of these tables counts as the app's own code, even if a later release of flwr has it.
"""

import inspect
from collections.abc import Iterator
from typing import Any

import flwr.server.strategy as legacy
import flwr.serverapp.strategy as current

from murmur.aggregation.flower.probe import NEED_ONLY_THE_MEAN
from murmur.protocol.flower_apps import NAMES_STRATEGY, Noise, Obstacle, Rule, Sampling
from murmur.protocol.system import toml
from murmur.protocol.system.callables import signature_of

# The class of the Message API that computes the same as each of these. FedProx changes only what clients get.
EQUIVALENTS: dict[type, type] = {
    current.FedAvg: current.FedAvg,
    current.FedProx: current.FedAvg,
    current.FedAvgM: current.FedAvgM,
    current.FedAdagrad: current.FedAdagrad,
    current.FedAdam: current.FedAdam,
    current.FedYogi: current.FedYogi,
    current.FedMedian: current.FedMedian,
    current.FedTrimmedAvg: current.FedTrimmedAvg,
    current.Krum: current.Krum,
    current.MultiKrum: current.MultiKrum,
    current.Bulyan: current.Bulyan,
    current.QFedAvg: current.QFedAvg,
    legacy.FedAvg: current.FedAvg,
    legacy.FedOpt: current.FedAvg,
    legacy.FedProx: current.FedAvg,
    legacy.FaultTolerantFedAvg: current.FedAvg,
    legacy.FedAvgM: current.FedAvgM,
    legacy.FedAdagrad: current.FedAdagrad,
    legacy.FedAdam: current.FedAdam,
    legacy.FedYogi: current.FedYogi,
    legacy.FedMedian: current.FedMedian,
    legacy.FedTrimmedAvg: current.FedTrimmedAvg,
    legacy.Krum: current.MultiKrum,
}
TREES = (current.FedXgbBagging, current.FedXgbCyclic)

_SERVER_SIDE = (
    current.DifferentialPrivacyServerSideFixedClipping,
    current.DifferentialPrivacyServerSideAdaptiveClipping,
    legacy.DifferentialPrivacyServerSideFixedClipping,
    legacy.DifferentialPrivacyServerSideAdaptiveClipping,
)
PRIVACY_WRAPPERS = (
    *_SERVER_SIDE,
    current.DifferentialPrivacyClientSideFixedClipping,
    current.DifferentialPrivacyClientSideAdaptiveClipping,
    legacy.DifferentialPrivacyClientSideFixedClipping,
    legacy.DifferentialPrivacyClientSideAdaptiveClipping,
)
RETIRED_WRAPPERS = (legacy.DPFedAvgFixed, legacy.DPFedAvgAdaptive)

# Why each of these has no equivalent.
REFUSED: dict[type, str] = {
    legacy.Bulyan: "selects other updates than the Bulyan of flwr.serverapp.strategy",
    legacy.QFedAvg: "needs the server's own evaluation in each round",
    legacy.FedAvgAndroid: "is for clients on Android",
    legacy.FedXgbBagging: "is for legacy XGBoost clients",
    legacy.FedXgbCyclic: "is for legacy XGBoost clients",
    legacy.FedXgbNnAvg: "is for legacy XGBoost clients",
}
KNOWN = (*EQUIVALENTS, *TREES, *PRIVACY_WRAPPERS, *RETIRED_WRAPPERS, *REFUSED)

_NO_OPTIONS = {*signature_of(current.FedAvg).parameters, "train_loss_key", "selection_rule"}
_WITHOUT_NOISE = 'set dp.mode = "off" to train without it'


def strategy_obstacle(problem: str, rule: Rule | None = None) -> Obstacle:
    """Return an obstacle that a recipe overcomes by naming a strategy: the app's own rule, if that is known."""
    if rule is None or rule == Rule():
        remedy = 'Set strategy.name = "fedavg" to take the weighted mean of all updates instead'
    else:
        values = {"name": rule.name, "mu": rule.mu, "flower": rule.flower}
        settings = [f"strategy.{key} = {toml.value(value)}" for key, value in values.items() if value]
        remedy = f"Set {' and '.join(settings)} to run it without that part"
    remedy += ". Noise that the app's own code adds at the server is then left out, unless you set dp.mode"
    return Obstacle(problem=problem, remedy=remedy, unless=(NAMES_STRATEGY,))


def layers_of(strategy: Any) -> list[Any]:
    """Return a strategy and those that it wraps, from the outside in."""
    layers: list[Any] = []
    while strategy is not None and not any(strategy is layer for layer in layers):
        layers.append(strategy)
        members = vars(strategy).values()
        strategy = next((m for m in members if isinstance(m, current.Strategy | legacy.Strategy)), None)
    return layers


def known_class(strategy: Any) -> type | None:
    """Return the class of Flower's that a strategy has, or derives from."""
    return next((parent for parent in type(strategy).__mro__ if parent in KNOWN), None)


def own_methods(strategy: Any) -> set[str]:
    """Return the names of the methods of Flower's class that a strategy replaces."""
    known = known_class(strategy)
    base = known or (current.Strategy if isinstance(strategy, current.Strategy) else legacy.Strategy)
    names = (name for name, _ in inspect.getmembers(base, inspect.isfunction) if not name.startswith("__"))
    return {name for name in names if getattr(getattr(strategy, name), "__func__", None) is not getattr(base, name)}


def rule_of(strategy: Any) -> Rule | Obstacle:
    """Return the rule of the class of Flower's that a strategy has or derives from, and otherwise that of FedAvg."""
    known = known_class(strategy) or current.FedAvg
    if known in REFUSED:
        return strategy_obstacle(f"flwr.server.strategy.{known.__name__} {REFUSED[known]}")
    if known in TREES:
        return Rule(name="fedxgb", options={"cyclic": known is current.FedXgbCyclic})
    if known is current.Bulyan and strategy.selection_rule is not current.Bulyan().selection_rule:
        return strategy_obstacle("its Bulyan has a selection_rule of its own")

    equivalent = EQUIVALENTS[known]
    if equivalent is current.FedAvg:
        return Rule()
    if known is legacy.Krum:
        selected = max(strategy.num_clients_to_keep, 1)
        options = {"num_malicious_nodes": strategy.num_malicious_clients, "num_nodes_to_select": selected}
    else:
        names = [name for name in signature_of(equivalent).parameters if name not in _NO_OPTIONS]
        options = {name: getattr(strategy, name) for name in names}
    return Rule(flower=equivalent.__name__.lower(), flower_options=options)


def sampling_of(strategy: Any) -> Sampling:
    """Return how a strategy draws clients according to its attributes, which have other names in the two APIs."""

    def attribute(name: str, legacy_name: str, default: Any) -> Any:
        return getattr(strategy, name, getattr(strategy, legacy_name, default))

    waits_for = attribute("min_available_nodes", "min_available_clients", 1)
    if isinstance(strategy, current.Bulyan):  # it leaves out a round with fewer updates
        waits_for = max(waits_for, 4 * strategy.num_malicious_nodes + 3)
    accepts_failures = getattr(strategy, "accept_failures", True)
    return Sampling(
        fraction=attribute("fraction_train", "fraction_fit", 1.0),
        at_least=attribute("min_train_nodes", "min_fit_clients", 1),
        waits_for=waits_for,
        must_deliver=getattr(strategy, "completion_rate_fit", 0.0) if accepts_failures else 1.0,
    )


def noise_of(strategy: Any) -> Noise | None:
    """Return the noise that a strategy's wrapper, one of `PRIVACY_WRAPPERS`, would add now, if any."""
    wrapper: Any = next((layer for layer in layers_of(strategy) if isinstance(layer, PRIVACY_WRAPPERS)), None)
    if wrapper is None or not wrapper.noise_multiplier:
        return None

    others: dict[Any, float] = {}
    if _is_adaptive(wrapper):
        others["quantile"] = 1 - wrapper.target_clipped_quantile  # ours is the share that is not clipped
        others["clip_lr"] = wrapper.clip_norm_lr
        others["bit_noise"] = wrapper.clipped_count_stddev
    if accountant := getattr(wrapper, "accountant", None):
        others["delta"] = accountant.config.target_delta
        others["budget"] = accountant.config.max_epsilon or 0.0
    mean_sd = wrapper.noise_multiplier / wrapper.num_sampled_clients
    return Noise(clip_norm=wrapper.clipping_norm, mean_sd=mean_sd, clients=wrapper.num_sampled_clients, others=others)


def privacy_obstacles(wrapper: Any, rule: Rule | None, *, changes_noise: bool) -> Iterator[Obstacle]:
    """Yield what keeps Murmur's central differential privacy from doing what a wrapper around this rule does."""
    name = type(wrapper).__name__
    if isinstance(wrapper, RETIRED_WRAPPERS):
        problem = f"{name}, which Flower has deprecated, adds noise for differential privacy to each update"
        remedy = f"Use DifferentialPrivacyServerSideFixedClipping, or {_WITHOUT_NOISE}"
        yield Obstacle(problem=problem, remedy=remedy, unless=("dp.mode",))
        return

    if not wrapper.noise_multiplier:
        if isinstance(wrapper, _SERVER_SIDE) or _is_adaptive(wrapper):  # otherwise the clients' mod does it all
            problem = f"{name} clips without noise, and Murmur clips only for differential privacy"
            remedy = f"Give it a noise_multiplier above 0, or {_WITHOUT_NOISE}"
            yield Obstacle(problem=problem, remedy=remedy, unless=("dp.mode",))
        return

    if changes_noise:
        problem = f"{name} changes its noise or its norm between rounds"
        remedy = "Set dp.noise_multiplier for differential privacy that is the same in all rounds"
        yield Obstacle(problem=problem, remedy=remedy, unless=("dp.noise_multiplier", "dp.mode"))
    if rule and (rule.flower or rule.name == "fedxgb"):
        problem = f"{name} adds its noise after the step of {type(wrapper.strategy).__name__}"
        remedy = "Murmur's differential privacy adds it to the mean of the updates: "
        if rule.flower in NEED_ONLY_THE_MEAN:
            remedy += f'set strategy.flower = "{rule.flower}" to take the step after that, or {_WITHOUT_NOISE}'
        else:
            remedy += f'set strategy.name = "fedavg" to use that mean, or {_WITHOUT_NOISE}'
        yield Obstacle(problem=problem, remedy=remedy, unless=(NAMES_STRATEGY, "dp.mode"))


def _is_adaptive(wrapper: Any) -> bool:
    return hasattr(wrapper, "target_clipped_quantile")

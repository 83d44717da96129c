"""Strategies by name. Each returns a `Strategy` of the recipe, so all of them can also be written in TOML.

A strategy combines how clients train (`mu`), how their updates are combined (`weighting`) and how the server steps
(`server`, any optimizer of torch.optim). All but the robust rules at the end need only the weighted sum, so they work
with masks. Of the robust ones, the median and the trimmed mean work with masks over groups (`secure.groups`).
torch.optim has no Yogi; use Flower's for FedYogi (Reddi et al. 2021): `flower("fedyogi")`.
"""

from collections.abc import Mapping
from typing import Any, Literal

from murmur.protocol.recipes.rounds import Strategy

from .flower.installed import name_for

Weighting = Literal["examples", "uniform"]


def fedavg(*, weighting: Weighting = "examples") -> Strategy:
    """Return FedAvg, in which the server applies the weighted mean of the clients' updates.

    Source: McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks from Decentralized Data",
    Algorithm 1, arXiv:1602.05629.

    Args:
        weighting: "examples" weighs by the number of training examples, "uniform" weighs all clients equally.
    """
    return _weighted_strategy(weighting)


def fedprox(mu: float, base: Strategy | None = None) -> Strategy:
    """Return FedAvg (or `base`) with a penalty mu/2 · |w - w_round|² that keeps clients close to the round's model.

    Source: Li et al. 2020, "Federated Optimization in Heterogeneous Networks", Algorithm 2, arXiv:1812.06127.
    """
    return _extend(base, name="fedprox", mu=mu)


def scaffold(population: int = 0, base: Strategy | None = None) -> Strategy:
    """Return SCAFFOLD, which corrects the drift of clients with different data. It needs SGD without clipping.

    Source: Karimireddy et al. 2020, "SCAFFOLD: Stochastic Controlled Averaging for Federated Learning", option II,
    arXiv:1910.06378.

    Args:
        population: The number of clients in the run; 0 if all take part in every round.
        base: The strategy to extend; FedAvg by default.
    """
    return _extend(base, name="scaffold", population=population)


def fednova(base: Strategy | None = None) -> Strategy:
    """Return FedAvg (or `base`) with updates divided by their number of steps, so that long trainings do not dominate.

    Source: Wang et al. 2020, "Tackling the Objective Inconsistency Problem in Heterogeneous Federated Optimization",
    arXiv:2007.07481.
    """
    return _extend(base, name="fednova")


def fedavgm(momentum: float = 0.9, lr: float = 1.0, *, weighting: Weighting = "examples") -> Strategy:
    """Return FedAvg with momentum at the server: SGD with momentum on the mean update.

    Source: Hsu et al. 2019, "Measuring the Effects of Non-Identical Data Distribution", section 4.2, arXiv:1909.06335.
    """
    return _weighted_strategy(weighting, server="SGD", server_lr=lr, server_options={"momentum": momentum})


def fedadam(
    lr: float,
    *,
    beta1: float = 0.9,
    beta2: float = 0.99,
    tau: float = 1e-3,
    bias_correction: bool = True,
    weighting: Weighting = "examples",
) -> Strategy:
    """Return FedAdam: Adam at the server, with the mean update as the negative of its gradient.

    Source: Reddi et al. 2021, "Adaptive Federated Optimization", Algorithm 2, arXiv:2003.00295.

    Args:
        lr: The server's learning rate.
        beta1: The decay of the first moment.
        beta2: The decay of the second moment.
        tau: Added to the root of the second moment (`eps` of torch.optim.Adam).
        bias_correction: True corrects the moments, as torch.optim.Adam does. False is the paper's update rule, and runs
            algorithms/fedadam.py.
        weighting: As in `fedavg`.
    """
    if not bias_correction:
        as_published = {"lr": lr, "beta1": beta1, "beta2": beta2, "tau": tau, "bias_correction": False}
        return _weighted_strategy(weighting, name="fedadam", options=as_published)
    options: dict[str, float | bool] = {"beta1": beta1, "beta2": beta2, "eps": tau}
    return _weighted_strategy(weighting, server="Adam", server_lr=lr, server_options=options)


def fedadagrad(lr: float, *, tau: float = 1e-3, weighting: Weighting = "examples") -> Strategy:
    """Return FedAdagrad: Adagrad at the server, so parameters that changed a lot in earlier rounds change less now.

    Source: Reddi et al. 2021, "Adaptive Federated Optimization", Algorithm 2, arXiv:2003.00295.

    Args:
        lr: The server's learning rate.
        tau: Added to the root of the summed squares, which start at tau² as published.
        weighting: As in `fedavg`.
    """
    options: dict[str, float | bool] = {"eps": tau, "initial_accumulator_value": tau**2}
    return _weighted_strategy(weighting, server="Adagrad", server_lr=lr, server_options=options)


def flower(strategy: Any, base: Strategy | None = None, **options: bool | float | str) -> Strategy:
    """Return FedAvg (or `base`) with a Flower strategy at the server.

    Args:
        strategy: The name of an installed one, for example "fedyogi". In simulations also a class, a function that
            returns a strategy, or a strategy, which is copied for each run.
        base: The strategy to extend.
        **options: Keyword arguments for the Flower strategy's class or function.
    """
    name, installed = (strategy, True) if isinstance(strategy, str) else name_for(strategy)
    strategy_object = None if installed else strategy
    return _extend(base, flower=name, flower_options=options).with_given(strategy_object)


def median(base: Strategy | None = None) -> Strategy:
    """Return FedAvg (or `base`) with the median of each value instead of the mean.

    It tolerates fewer than half poisoned updates.

    Source: Yin et al. 2018, "Byzantine-Robust Distributed Learning", arXiv:1803.01498.
    """
    return _extend(base, combine="median")


def trimmed_mean(trim: float = 0.2, base: Strategy | None = None) -> Strategy:
    """Return FedAvg (or `base`) with a mean that leaves out the share `trim` at both ends of each value's updates.

    Source: Yin et al. 2018, "Byzantine-Robust Distributed Learning", arXiv:1803.01498.
    """
    return _extend(base, combine="trimmed_mean", trim=trim)


def krum(byzantine: int, selected: int = 1, base: Strategy | None = None) -> Strategy:
    """Return Krum, which uses the update closest to its neighbours instead of the mean of all.

    Source: Blanchard et al. 2017, "Machine Learning with Adversaries: Byzantine Tolerant Gradient Descent".

    Args:
        byzantine: The number of updates that may be poisoned. A round needs 2 · byzantine + 3 updates.
        selected: The number of closest updates to average (multi-Krum).
        base: The strategy to extend; FedAvg by default.
    """
    return _extend(base, combine="krum", byzantine=byzantine, selected=selected)


def fast_version(name: str, options: Mapping[str, Any], base: Strategy) -> Strategy | None:
    """Return `base` with the built-in equivalent of an included algorithm and its options; None if there is none.

    The equivalent gives the same model as the algorithm's file wherever the file can run
    (tests/algorithms/test_included.py). FedAvgM, FedAdam and FedAdagrad only replace the server optimizer of `base`.
    FedAdam without bias correction has no equivalent, because torch.optim lacks that rule.
    """
    match name:
        case "fedavg" | "fedprox" | "scaffold" | "fednova":
            return _extend(base, name=name, **options)
        case "fedavgm":
            preset = fedavgm(**options)
        case "fedadam":
            preset = fedadam(**options)
        case "fedadagrad":
            preset = fedadagrad(**options)
        case _:
            return None

    # Such a preset still runs an algorithm's file: FedAdam without bias correction.
    if preset.custom:
        return None
    return _extend(base, server=preset.server, server_lr=preset.server_lr, server_options=preset.server_options)


def _extend(base: Strategy | None, **changes: Any) -> Strategy:
    base = base or fedavg()
    return Strategy.model_validate(base.model_dump() | changes).with_given(base.given)


def _weighted_strategy(weighting: Weighting, **settings: Any) -> Strategy:
    # With uniform weights, the weight under masks needs no more than 1; the default bound would waste 16 of 29 bits.
    bound = {"max_weight": 1} if weighting == "uniform" else {}
    return Strategy(weighting=weighting, **bound, **settings)

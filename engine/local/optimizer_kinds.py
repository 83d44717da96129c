"""Tells SGD from optimizers that normalize their steps, by a group's settings, which wrappers have too."""

from .rule import Group

_PROPORTIONAL = {"dampening", "lambd", "rho"}  # SGD, ASGD, and Adadelta, which is SGD for small gradients
# Adam and its kin, RMSprop, Adagrad, Rprop, Muon, L-BFGS, and the Adafactor of torch and of transformers
_NORMALIZING = {"betas", "centered", "lr_decay", "etas", "ns_steps", "history_size", "beta2_decay", "decay_rate"}
_BY_LAYER = {"trust_coeff", "trust_coefficient"}  # LARS has the keys of SGD, and is neither of the two


def is_normalizing(group: Group) -> bool:
    return not _NORMALIZING.isdisjoint(group)


def distance_of_sgd(group: Group) -> float | None:
    """Return how far a gradient of 1 moves a parameter in the end; None unless steps are proportional to it."""
    if _PROPORTIONAL.isdisjoint(group) or is_normalizing(group) or not _BY_LAYER.isdisjoint(group):
        return None
    return float(group["lr"]) / max(1 - group.get("momentum", 0), 1e-3)

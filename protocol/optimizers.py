"""The optimizers of torch.optim that a recipe can name, with their options, for programs that don't load torch."""

import difflib
from collections.abc import Iterable, Mapping

from .errors import OperatorError

_ADAM = ("beta1", "beta2", "eps", "weight_decay")
OPTIMIZERS: Mapping[str, tuple[str, ...]] = {
    "ASGD": ("alpha", "lambd", "t0", "weight_decay"),
    "Adadelta": ("eps", "rho", "weight_decay"),
    "Adafactor": ("beta2_decay", "d", "weight_decay"),
    "Adagrad": ("eps", "initial_accumulator_value", "lr_decay", "weight_decay"),
    "Adam": ("amsgrad", "decoupled_weight_decay", *_ADAM),
    "AdamW": ("amsgrad", *_ADAM),
    "Adamax": _ADAM,
    "Muon": (
        "eps",
        "momentum",
        "nesterov",
        "ns_coefficient1",
        "ns_coefficient2",
        "ns_coefficient3",
        "ns_steps",
        "weight_decay",
    ),
    "NAdam": ("decoupled_weight_decay", "momentum_decay", *_ADAM),
    "RAdam": ("decoupled_weight_decay", *_ADAM),
    "RMSprop": ("alpha", "centered", "eps", "momentum", "weight_decay"),
    "Rprop": ("eta1", "eta2", "step_size1", "step_size2"),
    "SGD": ("dampening", "momentum", "nesterov", "weight_decay"),
}
ELEMENTWISE = frozenset(OPTIMIZERS) - {"Adafactor", "Muon"}  # these can step any part of a tensor by itself
TASK_OPTIMIZER = "task"  # in train.optimizer, stands for a task's own optimizer that is none of these
REFUSED = {
    "LBFGS": "it computes the loss several times per step. Use it in a task's train(context): see docs/custom-loops.md",
    "SparseAdam": "Murmur makes gradients dense. Use Adam, or a task's train(context): see docs/custom-loops.md",
}


def check_optimizer(name: str, options: Iterable[str], key: str) -> None:
    """Raise OperatorError for an unknown optimizer or option, with suggestions.

    Args:
        name: The name of a class in torch.optim.
        options: The names of its options.
        key: The recipe's key that names the optimizer, for the message.
    """
    if name not in OPTIMIZERS:
        raise OperatorError(f"{key}: {why_unusable(name, OPTIMIZERS)}").without_data()
    if unknown := sorted({*options} - {*OPTIMIZERS[name]}):
        hint = suggest_names(unknown[0], sorted(OPTIMIZERS[name]))
        raise OperatorError(f"{key}_options: torch.optim.{name} has no option {unknown[0]!r}{hint}").without_data()


def why_unusable(name: str, known: Iterable[str]) -> str:
    """Return the message for an optimizer that is not among the known ones, with the remedy."""
    if name in REFUSED:
        return f"a recipe can't use torch.optim.{name}: {REFUSED[name]}"
    return f"torch.optim has no {name!r} that can be used here{suggest_names(name, known)}"


def suggest_names(word: str, known: Iterable[str]) -> str:
    """Return the end of a message about an unknown word: up to three similar known words, or else all of them."""
    known = list(known)
    if not known:
        return ""

    by_lowercase = {name.lower(): name for name in known}
    matches = difflib.get_close_matches(word.lower(), by_lowercase, n=3)
    if matches:
        suggestions = " or ".join(by_lowercase[match] for match in matches)
        return f"; did you mean {suggestions}?"
    return f"; there are {', '.join(known)}"

"""Keeps a search from ranking values that never reach the training."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from murmur.protocol.arguments import ARGUMENTS
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.inputs import InputKind


def script_arguments(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the script's own arguments among a search's settings, as options of `Script`."""
    return {key.removeprefix(ARGUMENTS): value for key, value in settings.items() if key.startswith(ARGUMENTS)}


def require_effect(kind: InputKind, varied: Iterable[str]) -> None:
    """Raise OperatorError if this kind of input ignores one of the settings, which have dotted keys."""
    for key in varied:
        if key.startswith(ARGUMENTS) and kind is not InputKind.SCRIPT:
            raise OperatorError(f"{key} is an argument of a script, and this is a {kind.noun}: vary a recipe's setting")

        table_and_name = ".".join(key.split(".")[:2])
        if table_and_name not in kind.ignored_settings:
            continue
        if kind is InputKind.SCRIPT:
            remedy = "to vary its argument --lr, use --set args.lr=[0.1,0.01] with `murmur sweep` or `murmur tune`"
        else:
            remedy = "vary train.lr, train.epochs or train.batch_size"
        raise OperatorError(f"{key} has no effect, because a {kind.noun} trains with its own settings: {remedy}")


def idle_settings(trials: Sequence[tuple[Mapping[str, Any], Any]]) -> Iterator[str]:
    """Yield a warning for each setting that has changed no result. A trial is a pair of settings and a result."""
    for key in trials[0][0] if trials else ():
        results_by_others: dict[str, dict[Any, Any]] = {}
        for settings, result in trials:
            others = sorted((name, value) for name, value in settings.items() if name != key)
            results_by_others.setdefault(repr(others), {})[settings[key]] = result

        groups = [[*results.values()] for results in results_by_others.values() if len(results) > 1]
        if groups and all(result == group[0] for group in groups for result in group):
            causes = "the code may ignore it, or the models may all predict one class"
            yield f"every value of {key} gave the same result, so none is best: {causes}"

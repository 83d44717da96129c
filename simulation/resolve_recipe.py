"""The recipe of a simulation, with the arguments of the call applied."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from operator import attrgetter
from typing import Any, Literal

from murmur.clients.task import recipe_defaults
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipe_sections import SMALLEST_SUM, Dp, Strategy

from .federation import Federation
from .metric_names import metric_names

log = logging.getLogger(__name__)

UNNAMED = {"name": "simulation", "task": "simulation"}  # for a federation without a recipe
Secure = Literal["real", "ideal", "off"] | bool | None


def settle(
    recipe: Recipe | None,
    federation: Federation,
    strategy: Strategy | None,
    train: Mapping[str, Any] | None,
    rounds: int | None,
    seed: int | None,
    cohort: int | None,
    secure: Secure,
    dp: Dp | None,
) -> Recipe:
    """The recipe with the arguments applied, adjusted to the federation's size.

    Without a recipe file, the metrics are the loss and all that the task measures.
    """
    values: dict[str, Any] = {**UNNAMED, "secure": {"on": False}}
    if recipe:
        values = recipe.model_dump()
    if not recipe or "metrics" not in recipe.model_fields_set:
        own = metric_names(federation.task(federation.ids[0]))
        if own and (not recipe or {"name": recipe.name, "task": recipe.task} == UNNAMED):
            values["metrics"] = tuple(dict.fromkeys(("loss", *own)))
        elif recipe and (more := [name for name in own if name not in recipe.metrics]):
            said = "the task measures more than is reported: name these in the recipe's metrics"
            log.warning(f"{said}: {', '.join(more)}")
    brought = recipe_defaults(federation.task(federation.ids[0]), recipe)
    values |= brought | {"train": values.get("train", {}) | brought.get("train", {})}
    if strategy:
        values["strategy"] = strategy.model_dump()
    if train:
        values["train"] = values.get("train", {}) | dict(train)
    if dp:
        values["dp"] = dp.model_dump()
    values |= {name: value for name, value in (("rounds", rounds), ("seed", seed)) if value is not None}
    if secure not in ("real", "ideal", "off", True, False, None):
        raise OperatorError(f'secure = "{secure}": "real", "ideal" or "off"')
    masked = bool(values["secure"]["on"] if secure is None else secure not in ("off", False))
    values["secure"]["on"] = masked
    asked: dict[str, Any] = values.setdefault("cohort", {})
    size = (min(asked.get("size", 0), len(federation)) if cohort is None else cohort) or len(federation)
    if unknown := sorted({*asked.get("hold_out", ())} - {*federation.ids}):
        raise OperatorError(f"cohort.hold_out names {unknown[0]}, which is not a client of the federation")
    groups = values["secure"].get("groups", 0)
    if groups and not masked:
        raise OperatorError(
            f"secure.groups = {groups} needs masks: simulate with secure=True (--secure), or set secure.groups = "
            "0 to combine individual updates"
        )
    fewest = SMALLEST_SUM * max(1, groups) if masked else 1
    if size > len(federation):
        raise OperatorError(f"{size} clients per round, but the federation has only {len(federation)}")
    if size < fewest:
        why = f"3 in each of {groups} groups" if groups else "because with two, each could derive the other's update"
        raise OperatorError(f"{size} clients in a round: secure aggregation needs {fewest}, {why}")
    if values.get("strategy", {}).get("name") == "scaffold":
        values["strategy"] |= {"population": len(federation)}
    asked |= {"size": size, "min": max(fewest, min(asked.get("min", fewest), size))}
    found = parse_recipe(values)
    given = (strategy or (recipe.strategy if recipe else found.strategy)).given
    return found.model_copy(update={"strategy": found.strategy.with_given(given)})


def check_unchanged(first: Recipe, now: Recipe, settings: Iterable[str]) -> None:
    """Raise OperatorError if a resumed run is given other values for these settings, such as "train.lr"."""
    for name in settings:
        if (before := attrgetter(name)(first)) != (after := attrgetter(name)(now)):
            raise OperatorError(
                f"the run began with {name} = {before!r}, not {after!r}: resume it with its own settings, or start a "
                "new run"
            )

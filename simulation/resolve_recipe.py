"""The recipe of a simulation, with the arguments of the call applied."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import nullcontext, suppress
from operator import attrgetter
from typing import Any, Literal

from pydantic import ValidationError

from murmur.engine.compute.devices import default_device
from murmur.engine.compute.undo import untraced
from murmur.engine.inspect.extra_calls import StateBeforeReading, count_training_examples
from murmur.engine.inspect.metric_names import metric_names, unreported_metrics
from murmur.engine.loaded_task import LoadedTask
from murmur.engine.task.kind import is_script, kind_of
from murmur.engine.task.script_members import optimizer_of
from murmur.engine.task.task import optional, task_imports
from murmur.engine.training.task_settings import complete_recipe, defaults_of
from murmur.protocol.errors import OperatorError
from murmur.protocol.mistakes import mistakes
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.base import Section
from murmur.protocol.recipes.built_in import with_defaults
from murmur.protocol.recipes.flower import Adoption, adopt, chosen_values
from murmur.protocol.recipes.privacy import SMALLEST_SUM, Dp
from murmur.protocol.recipes.rounds import Cohort, Strategy

from .federation import Federation

log = logging.getLogger(__name__)

UNNAMED = {"name": "simulation", "task": "simulation"}  # for a federation without a recipe
Secure = Literal["real", "ideal", "off"] | bool | None


class _StrategyTable(Section):
    """A recipe's [strategy] without the other tables, so that mistakes have the same keys as in a recipe."""

    strategy: Strategy


def parse_strategy(values: Mapping[str, Any]) -> Strategy:
    """Return the strategy with these settings, or raise OperatorError. `resolve_recipe` checks it against the rest."""
    try:
        return _StrategyTable.model_validate({"strategy": dict(values)}).strategy
    except ValidationError as error:
        raise OperatorError("recipe: " + "; ".join(map(str, mistakes(error, _StrategyTable)))) from None


def log_adoption(adoption: Adoption) -> None:
    for line in adoption.lines:
        log.info(line)
    for difference in adoption.differences:
        log.warning(difference)


def print_adoption(adoption: Adoption) -> None:
    sys.stderr.writelines(f"{line}\n" for line in adoption.lines)
    for difference in adoption.differences:
        log.warning(difference)


def resolve_recipe(
    recipe: Recipe | None,
    federation: Federation,
    strategy: Strategy | None,
    train: Mapping[str, Any] | None,
    rounds: int | None,
    seed: int | None,
    cohort: int | None,
    secure: Secure,
    dp: Dp | None,
    *,
    may_drop_out: bool = False,
    on_adoption: Callable[[Adoption], None] | None = log_adoption,
) -> Recipe:
    """Return the recipe with the task's defaults and the arguments of `simulate` applied, fitted to the federation.

    An argument that is None leaves the recipe's setting as it is. Without a recipe file, the metrics are the loss and
    everything that the task measures. `may_drop_out` says that selected clients may miss a round. `on_adoption`
    gets what the run takes from a Flower app or a built-in task; with None, it takes nothing.

    Raises:
        OperatorError: If a setting is invalid, or the federation is too small for it.
    """
    values: dict[str, Any] = recipe.model_dump() if recipe else {**UNNAMED, "secure": {"on": False}}
    if strategy:
        values["strategy"] = strategy.model_dump()
    if train:
        values["train"] = values.get("train", {}) | dict(train)
    if dp:
        values["dp"] = dp.model_dump()
    if rounds is not None:
        values["rounds"] = rounds
    if seed is not None:
        values["seed"] = seed
    if is_script(first_task := federation.task(federation.ids[0])):
        settings = recipe.model_dump(exclude_unset=True) if recipe else {}
        epochs = (train or {}).get("epochs") or settings.get("train", {}).get("epochs")
        fitted_rounds, epochs = first_task.fit_run(settings.get("rounds") if rounds is None else rounds, epochs)
        train = {**(train or {}), "epochs": epochs}
        values["train"] = values.get("train", {}) | train
        if fitted_rounds is not None:
            values["rounds"] = fitted_rounds

    if secure not in ("real", "ideal", "off", True, False, None):
        raise OperatorError(f'secure = "{secure}": "real", "ideal" or "off"')
    if secure is not None:
        values["secure"]["on"] = secure not in ("off", False)

    adoption = Adoption()
    if on_adoption and (app_run := optional(first_task, "app_run")):
        chosen = _chosen_values(recipe, strategy, train, rounds, cohort, dp, len(federation))
        clients = len(recipe.cohort.among(federation.ids)) if recipe else len(federation)
        app = app_run(chosen.get("rounds"), values.get("seed", 0))
        if app.has_masks and not recipe and secure is None and clients >= SMALLEST_SUM:
            values["secure"]["on"] = True
        adoption = adopt(app, chosen, clients=clients, masked=values["secure"]["on"])
        adoption.apply(values)
        cohort = values.get("cohort", {}).get("size") if cohort == 0 else cohort  # noise needs a number for "all"
        on_adoption(adoption)

    task_defaults = defaults_of(first_task) if on_adoption else {}
    if not recipe or "metrics" not in recipe.model_fields_set:
        if task_defaults and _is_named(recipe):
            del values["metrics"]
        else:
            _add_task_metrics(values, recipe, federation)

    _fit_cohort(values, federation, cohort)
    if values.get("strategy", {}).get("name") == "scaffold":
        _set_scaffold_population(values, federation, may_drop_out)
    # Only what the user has chosen replaces the task's own optimizer and batches.
    adopted = adoption.apply({}).get("train", {})
    chosen_names = {*(recipe.train.model_fields_set if recipe else ()), *adopted, *(train or {})}
    all_values = dict(recipe.train if recipe else ()) | values.get("train", {})  # `model_dump` omits some defaults
    values["train"] = {name: value for name, value in all_values.items() if name in chosen_names}
    resolved, note = with_defaults(parse_recipe(values), task_defaults)
    if on_adoption and note:
        on_adoption(Adoption(lines=[note]))
    resolved = _with_task_settings(resolved, federation)

    # The caller's own Flower strategy is an object that `model_dump` omits, so it is attached again.
    original_strategy = strategy or (recipe or resolved).strategy
    return resolved.model_copy(update={"strategy": resolved.strategy.with_given(original_strategy.given)})


def check_unchanged(original: Recipe, current: Recipe, settings: Iterable[str]) -> None:
    """Raise OperatorError if a resumed run is given other values for these settings, such as "train.lr"."""
    for name in settings:
        before = attrgetter(name)(original)
        after = attrgetter(name)(current)
        if before != after:
            raise OperatorError(
                f"the run began with {name} = {before!r}, not {after!r}: resume it with its own settings, or start a "
                "new run"
            )


def _chosen_values(
    recipe: Recipe | None,
    strategy: Strategy | None,
    train: Mapping[str, Any] | None,
    rounds: int | None,
    cohort: int | None,
    dp: Dp | None,
    clients: int,
) -> dict[str, Any]:
    """Return the nested values that the recipe or an argument of `simulate` sets."""
    chosen = chosen_values(recipe) if recipe else {}
    if strategy:
        chosen["strategy"] = strategy.model_dump(exclude_unset=True) | {"name": strategy.name}
    if train:
        chosen["train"] = chosen.get("train", {}) | dict(train)
    if dp:
        chosen["dp"] = dp.model_dump()
    if rounds is not None:
        chosen["rounds"] = rounds

    size = chosen.get("cohort", {}).get("size") if cohort is None else cohort
    if size is not None:
        chosen["cohort"] = chosen.get("cohort", {}) | {"size": min(size, clients)}
    if "min" in chosen.get("cohort", {}):
        chosen["cohort"]["min"] = min(chosen["cohort"]["min"], clients)
    return chosen


def _with_task_settings(recipe: Recipe, federation: Federation) -> Recipe:
    """Return the recipe with the optimizer and the DataLoader of the first client, and note them in the federation."""
    client = federation.ids[0]
    task = federation.task(client)
    loader = None
    with suppress(Exception):  # a round that needs this data reports the error
        loader = federation.review(client).loader if kind_of(task).has_module else None

    with untraced(StateBeforeReading(task)) if optimizer_of(task) else nullcontext():
        if optimizer_of(task):  # it may depend on the data, such as on the number of batches
            with task_imports(task):
                LoadedTask(task, default_device(), client=client).read_splits()
        recipe, description = complete_recipe(recipe, task, federation.findings, loader)
    federation.findings.facts["optimizer"] = description
    return recipe


def _add_task_metrics(values: dict[str, Any], recipe: Recipe | None, federation: Federation) -> None:
    """Add the task's metrics to the values of an unnamed recipe. For any other, only warn about those it omits."""
    task_metrics = metric_names(federation.task(federation.ids[0]))
    if task_metrics and not _is_named(recipe):
        values["metrics"] = tuple(dict.fromkeys(("loss", *task_metrics)))
    elif recipe and (unreported := [name for name in task_metrics if name not in recipe.metrics]):
        federation.findings.add(unreported_metrics(unreported))


def _is_named(recipe: Recipe | None) -> bool:
    return recipe is not None and {"name": recipe.name, "task": recipe.task} != UNNAMED


def _set_scaffold_population(values: dict[str, Any], federation: Federation, may_drop_out: bool) -> None:
    """Count the clients that can train, from which SCAFFOLD knows the share that takes part in a round."""
    strategy = parse_strategy(values["strategy"])
    cohort = values["cohort"]
    chosen = Cohort.model_construct(clients=cohort.get("clients", ()), hold_out=cohort.get("hold_out", ()))
    admitted = chosen.among(federation.ids)

    weights: list[int] = []  # 0 if a task has no `data` to count
    for client in admitted:
        task = federation.task(client)
        examples = count_training_examples(client, task) if optional(task, "data") else 0
        if examples is not None:
            weights.append(min(examples, strategy.max_weight))
    population = len(weights) or len(federation)

    all_take_part = cohort["size"] >= population and not may_drop_out
    needs_weight = strategy.weighting == "examples" and not all_take_part
    values["strategy"] |= {"population": population, "population_weight": sum(weights) if needs_weight else 0}
    if cohort["size"] > population:  # a recipe does not allow that
        cohort["size"] = 0 if cohort["size"] >= len(admitted) else population
        cohort["min"] = min(cohort["min"], population)


def _fit_cohort(values: dict[str, Any], federation: Federation, requested_size: int | None) -> None:
    """Set `cohort.size` and `cohort.min` in a recipe's values so that the federation can satisfy them.

    A size of 0 means all clients. The recipe's size is reduced to that of the federation, but `requested_size`, which
    overrides it, is refused if it is too large. The minimum is raised to what the other settings need.

    Raises:
        OperatorError: If the cohort is too large for the federation or too small for the settings, if
            `cohort.hold_out` names an unknown client, or if there are groups without masks.
    """
    cohort: dict[str, Any] = values.setdefault("cohort", {})
    size = min(cohort.get("size", 0), len(federation)) if requested_size is None else requested_size
    size = size or len(federation)
    if unknown := sorted(set(cohort.get("hold_out", ())) - set(federation.ids)):
        raise OperatorError(f"cohort.hold_out names {unknown[0]}, which is not a client of the federation")

    masked = values["secure"]["on"]
    groups = values["secure"].get("groups", 0)
    if groups and not masked:
        raise OperatorError(
            f"secure.groups = {groups} needs masks: simulate with secure=True (--secure), or set secure.groups = "
            "0 to combine individual updates"
        )

    if size > len(federation):
        raise OperatorError(f"{size} clients per round, but the federation has only {len(federation)}")
    min_size = 1
    for needed, why in _cohort_needs(values):
        if size < needed:
            raise OperatorError(f"{size} clients in a round: {why}")
        min_size = max(min_size, needed)

    cohort["size"] = size
    cohort["min"] = max(min_size, min(cohort.get("min", min_size), size))


def _cohort_needs(values: Mapping[str, Any]) -> Iterator[tuple[int, str]]:
    """Yield each number of clients that a round needs under a recipe's values, with the explanation for a refusal."""
    if values["secure"]["on"]:
        # Each sum needs `SMALLEST_SUM` (3) clients, and each group is a separate sum.
        groups = values["secure"].get("groups", 0)
        needed = SMALLEST_SUM * max(1, groups)
        why = f"3 in each of {groups} groups" if groups else "because with two, each could derive the other's update"
        yield needed, f"secure aggregation needs {needed}, {why}"

    needed = parse_strategy(values.get("strategy", {})).min_updates
    yield needed, f"krum needs {needed}. Use more clients, or lower strategy.byzantine or strategy.selected"

    dp = values.get("dp", {})
    if dp.get("mode") == "distributed":
        needed = dp["colluders"] + 1
        yield needed, f"distributed noise needs {needed}. Use more clients, or lower dp.colluders"

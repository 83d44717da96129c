"""Collects the choices for a simulation, and fits its cohort to the federation. `resolve` decides the rest."""

import logging
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import nullcontext, suppress
from operator import attrgetter
from pathlib import Path
from typing import Any, Literal

from pydantic import ValidationError

from murmur.engine.compute.devices import default_device
from murmur.engine.compute.undo import untraced
from murmur.engine.inspect.extra_calls import StateBeforeReading, count_training_examples
from murmur.engine.inspect.profile import optimizer_profile, profile_of
from murmur.engine.loaded_task import LoadedTask
from murmur.engine.task.kind import kind_of
from murmur.engine.task.script_members import optimizer_of
from murmur.engine.task.task import optional, task_imports
from murmur.engine.training.task_settings import review_settings
from murmur.protocol.errors import OperatorError
from murmur.protocol.methods import method_named
from murmur.protocol.mistakes import mistakes
from murmur.protocol.recipe import Recipe, apply_changes, load_recipe
from murmur.protocol.recipes.base import Section
from murmur.protocol.recipes.choices import Choices, flattened, named_settings, parse_choices
from murmur.protocol.recipes.inputs import Feature
from murmur.protocol.recipes.privacy import SMALLEST_SUM, Dp
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.recipes.provenance import Provenance
from murmur.protocol.recipes.resolve import Resolved, resolve
from murmur.protocol.recipes.rounds import Cohort, Strategy

from .counting import with_final_timetable
from .federation import Federation, recipe_file_in

log = logging.getLogger(__name__)

UNNAMED = {"name": "simulation", "task": "simulation"}  # for a federation without a recipe
FEW_STEPS = (
    "A client's epoch has about 1/{} of the script's steps, so the model needs more epochs than with the script alone."
)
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


def load_simulated_recipe(target: Any, changes: Mapping[str, Any], file: Path | None = None) -> Recipe:
    """Return the recipe of a file or of the target's folder, or else a default one, with changes as for `load_recipe`.

    Raises:
        OperatorError: The file can't be read, or the recipe is invalid.
    """
    if path := recipe_file_of(target, file):
        return load_recipe(path, **changes)
    return unnamed_recipe(apply_changes({}, dict(changes)))


def recipe_file_of(target: Any, file: Path | None = None) -> Path | None:
    """Return `file`, or else the recipe.toml of a target that is a folder, if it has one."""
    if file or not isinstance(target, str | Path):
        return file
    return recipe_file_in(target)


def unnamed_recipe(values: Mapping[str, Any], where: str = "recipe") -> Recipe:
    """Return the recipe of a simulation without a file. It has no masks, unless one of the values is about them."""
    return parse_choices(values, UNNAMED | {"secure.on": "secure" in values}, where=where)


def report_provenance(provenance: Provenance, *, prints: bool) -> None:
    """Log the warnings about a run's settings. Print what it takes from its code, or else log that too."""
    for note in provenance.notes:
        if prints:
            sys.stderr.write(f"{note}\n")
        else:
            log.info(note)
    for warning in provenance.warnings:
        log.warning(warning)


def resolve_recipe(
    recipe: Recipe | None,
    federation: Federation,
    *,
    strategy: Strategy | None = None,
    train: Mapping[str, Any] | None = None,
    rounds: int | None = None,
    seed: int | None = None,
    cohort: int | None = None,
    secure: Secure = None,
    dp: Dp | None = None,
    has_world: bool = False,
    is_resumed: bool = False,
    prefers_auto: bool = True,
) -> Resolved:
    """Return the settings of a simulation, with a cohort that fits the federation.

    The arguments of `simulate` replace parts of the recipe, unless they are None. In a world, selected clients may miss
    a round. A resumed run has already taken its settings from its task.

    Raises:
        OperatorError: If a setting is invalid or not supported, or the federation is too small for it.
    """
    if secure not in ("real", "ideal", "off", True, False, None):
        raise OperatorError(f'secure = "{secure}": "real", "ideal" or "off"')
    base = recipe or unnamed_recipe({})
    choices = Choices.of(base)
    if strategy:
        settings = named_settings("strategy", strategy) | {"strategy.name": strategy.name}
        choices = choices.without("strategy").with_chosen(settings)
    if dp:
        choices = choices.without("dp").with_chosen(flattened({"dp": dp.model_dump()}))

    is_masked = None if secure is None else secure not in ("off", False)
    arguments = {"rounds": rounds, "seed": seed, "cohort.size": cohort, "secure.on": is_masked}
    choices = choices.with_chosen({key: value for key, value in arguments.items() if value is not None})
    choices = choices.with_chosen(flattened({"train": train or {}}))
    sizes = {key: choices.chosen[key] for key in ("cohort.size", "cohort.min") if key in choices.chosen}
    choices = choices.with_chosen({key: min(size, len(federation)) for key, size in sizes.items()})

    def fit(values: dict[str, Any]) -> None:
        values["secure"] = base.secure.model_dump() | values.get("secure", {})
        if recipe:
            values.setdefault("cohort", {}).setdefault("min", recipe.cohort.min)
        _fit_cohort(values, federation, cohort or None)
        if method_named(values["strategy"].get("name", "")).has_controls_in_version:
            _set_scaffold_population(values, federation, may_drop_out=has_world)

    profile = TaskProfile(is_loaded=True, has_read_data=True) if is_resumed else _profile_of(federation, choices)
    if has_world:
        profile.kind.require(Feature.WORLD)
    sites = len(base.cohort.among(federation.ids))
    resolved, provenance = resolve(
        choices, profile, sites=sites, fit=fit, prefers_auto=prefers_auto and federation.prefers_auto
    )

    # The caller's own Flower strategy is an object and no setting, so it is attached again.
    with_given = resolved.strategy.with_given((strategy or base.strategy).given)
    if is_resumed:
        with_given = with_given.model_copy(update={"variant": base.strategy.variant})
        provenance = provenance.model_copy(update={"warnings": ()})  # it gave them at its start, when it knew its task
    else:
        resolved = with_final_timetable(resolved, federation)
        if federation.shared_start and resolved.cohort.size < sites:
            provenance = provenance.model_copy(update={"notes": (*provenance.notes, FEW_STEPS.format(sites))})
    return Resolved(resolved.model_copy(update={"strategy": with_given}), provenance)


def describe_optimizer(recipe: Recipe, federation: Federation) -> str:
    """Return how the first client trains, and warn of those of its own settings that the run does not follow."""
    client = federation.ids[0]
    task = federation.task(client)
    loader = None
    with suppress(Exception):  # a round that needs this data reports the error
        loader = federation.review(client).loader if kind_of(task).has_module else None

    with untraced(StateBeforeReading(task)) if optimizer_of(task) else nullcontext():
        if optimizer_of(task):  # it may depend on the data, such as on the number of batches
            with task_imports(task):
                LoadedTask(task, default_device(), client=client).read_splits()
        return review_settings(recipe, task, federation.findings, loader)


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


def _profile_of(federation: Federation, choices: Choices) -> TaskProfile:
    """Return the first client's profile. If the last client has another rate, each client keeps its own."""
    first = federation.ids[0]
    profile = profile_of(federation.task(first), choices, lambda: federation.review(first).loader)
    if profile.optimizer is None:
        return profile

    last = federation.ids[-1]
    with suppress(Exception):  # like the first client's, its optimizer may need data; a round reports an error
        federation.review(last)
    other = optimizer_profile(federation.task(last))
    if other and other.lr in (0, profile.optimizer.lr):
        return profile
    return profile.model_copy(update={"optimizer": profile.optimizer.model_copy(update={"lr": 0.0})})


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
        needed = dp.get("colluders", 0) + 1
        yield needed, f"distributed noise needs {needed}. Use more clients, or lower dp.colluders"

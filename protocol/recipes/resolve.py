"""The one function that decides a run's settings, for simulations and real runs alike."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from ..errors import OperatorError
from ..flower_apps import TRAIN_SETTINGS, AppRun
from ..run_kinds import RunKind
from .adoption import Adoption
from .built_in import HEAD_CLIP_VALUE, adopt_defaults, usable_defaults
from .choices import DEFAULTS, SET_BY_MURMUR, Choices, nested
from .flower import adopt, adopt_from_sites
from .inputs import InputKind
from .own_settings import fit_loop, names_another, with_loader, with_optimizer
from .privacy import SMALLEST_SUM
from .profile import OwnBest, OwnLoop, TaskProfile
from .provenance import Provenance, Source
from .recipe import Recipe, parse_recipe
from .resolve_auto import decide_auto, ignores_total_epochs, limits_of_auto, with_a_round_for_each_epoch
from .rounds import AUTO
from .training import OVERRIDABLE, Train
from .variants import choose_variant

USUAL_MU = 0.1


class Resolved(NamedTuple):
    """A run's settings, and where they came from."""

    recipe: Recipe
    provenance: Provenance

    def with_notes(self, *notes: str) -> Resolved:
        return Resolved(self.recipe, self.provenance.model_copy(update={"notes": (*self.provenance.notes, *notes)}))

    def with_warnings(self, *warnings: str) -> Resolved:
        all_warnings = (*self.provenance.warnings, *warnings)
        return Resolved(self.recipe, self.provenance.model_copy(update={"warnings": all_warnings}))


def resolve(
    choices: Choices,
    profile: TaskProfile,
    *,
    sites: int = 0,
    site_apps: Mapping[str, AppRun] | None = None,
    fit: Callable[[dict[str, Any]], None] | None = None,
    prefers_auto: bool = True,
) -> Resolved:
    """Return a run's recipe. Each setting is the user's, or else that of the run's code, or else the default.

    For example, if a task has AdamW at 0.0003 and the user chooses `train.lr = 0.01`, the run has AdamW at 0.01.

    Args:
        choices: What the user has chosen.
        profile: What the task, script or app brings.
        sites: The number of sites that may take part, of which a Flower app may draw a share.
        site_apps: The Flower apps that these sites have installed, by site.
        fit: Changes the nested values before they are checked. A simulation fits the cohort to its clients with it.
        prefers_auto: Whether a training that names no strategy gets `auto`, where that applies. Otherwise it is FedAvg.

    Raises:
        OperatorError: The settings are invalid together, or the code does not support them.
    """
    notes: list[str] = []
    for key in SET_BY_MURMUR:  # a clone has those of its original
        choices = choices.without(key)
    ignored = [key for key in profile.kind.ignored_settings if key in choices.chosen]
    if ignores_total_epochs(choices, profile):
        ignored.append("train.total_epochs")
        choices = choices.without("train.total_epochs")
    names_strategy = "strategy.name" in choices.decided
    if prefers_auto and not names_strategy and profile.kind is not InputKind.FLOWER:
        choices = replace(choices, presets={"strategy.name": AUTO, **choices.presets})
    named = choices
    choices = with_a_round_for_each_epoch(choices)
    if profile.kind is InputKind.FLOWER and choices.value("strategy.name") == AUTO:
        choices = choices.without("strategy.name")
        notes.append("auto is the app's own strategy in this run, because a Flower app takes its own steps.")
    adoption = _adopt(choices, profile, sites, site_apps or {})
    fallback = _fallback(choices, profile)
    # An adopted value never replaces a choice. It only completes one, such as a strategy's options.
    values = nested({**choices.presets, **choices.decided, **fallback, **adoption.defaults})
    values.setdefault("strategy", {})
    if fit:
        fit(values)

    recipe = _with_usual_mu(parse_recipe(values), profile.kind, adoption)
    has_chosen_auto = recipe.strategy.is_auto
    if has_chosen_auto:
        recipe, why = decide_auto(recipe, named, profile, sites)
        is_worth_saying = recipe.rounds > (0 if names_strategy else 1)
        notes = [f"The run uses FedAvg instead of auto, because {why}."] if why and is_worth_saying else []
    require_supported(recipe, profile.kind)
    if recipe.args and profile.is_loaded and profile.kind is not InputKind.SCRIPT:
        raise OperatorError(
            f"args are for a script, and this is a {profile.kind.noun}: set train.* instead", key="args"
        )
    recipe = _without_ignored(recipe, profile.kind)

    values = recipe.model_dump() | {"train": _with_own_settings(recipe, choices, profile).model_dump()}
    if profile.is_loaded:
        values.pop("fallback", None)  # it has been used or is not needed
    completed = parse_recipe(values).with_patience_of_script()

    filled_in = _filled_in_keys(recipe, completed)
    sources = dict.fromkeys((*adoption.defaults, *filled_in), Source.TASK)
    if completed.divided_epochs and profile.loop:
        sources["train.total_epochs"] = sources.pop("rounds", Source.TASK)
    user_keys = named.chosen if completed.divided_epochs else choices.chosen
    sources |= dict.fromkeys((*fallback, *user_keys), Source.USER)
    for key in ("train.overrides", "fallback"):  # they only carry other settings
        sources.pop(key, None)
    trains = recipe.run_kind is RunKind.TRAINING and recipe.rounds > 0
    if trains:
        sources |= _left_to_code(completed, profile, sources)
    warnings = [*_unused_choices(named, ignored, completed, profile.kind)] if trains else []
    if "train.lr" in choices.stored and "train.lr" in filled_in:
        warnings.append("[train] lists every default, so the task's own rate replaces it: keep only what you choose")

    has_only_sgd = _has_only_sgd(completed, profile, sources)
    variant = choose_variant(completed, profile.kind, has_only_sgd=has_only_sgd)
    completed = completed.model_copy(update={"strategy": completed.strategy.model_copy(update={"variant": variant})})
    if has_chosen_auto and trains:
        warnings += limits_of_auto(completed, profile, sites, is_named=names_strategy)

    provenance = Provenance(
        sources=sources,
        profile=profile.model_copy(update={"app": None, "messages": {}}),  # the recipe has all that it took from them
        notes=(*adoption.lines, *notes),
        warnings=(*adoption.differences, *warnings),
    )
    return Resolved(completed, provenance)


def require_supported(recipe: Recipe, kind: InputKind) -> None:
    """Raise OperatorError if this kind of input can't train with the recipe. Sites check a custom algorithm."""
    strategy = recipe.strategy
    if recipe.rounds and not strategy.custom:
        kind.require_training(recipe.train, strategy.mu, strategy.method, recipe.parallel, recipe.dp)


def _with_usual_mu(recipe: Recipe, kind: InputKind, adoption: Adoption) -> Recipe:
    """Give FedProx a weight for its term if it has none, unless the code takes its own steps."""
    if not recipe.strategy.is_fedprox or "mu" in recipe.strategy.model_fields_set:
        return recipe
    if kind in (InputKind.FLOWER, InputKind.CUSTOM_LOOP):
        adoption.differences.append("fedprox without strategy.mu trains like fedavg")
        return recipe
    adoption.lines.append(f"FedProx uses strategy.mu = {USUAL_MU}.")
    return recipe.model_copy(update={"strategy": recipe.strategy.model_copy(update={"mu": USUAL_MU})})


def _without_ignored(recipe: Recipe, kind: InputKind) -> Recipe:
    """Reset the settings that have no effect, which sites and comparisons would otherwise take for facts."""
    names = {key.removeprefix("train.") for key in kind.ignored_settings}
    if not names:
        return recipe
    values = recipe.train.model_dump(exclude=names)
    values["overrides"] = [name for name in recipe.train.overrides if name not in names]
    return recipe.model_copy(update={"train": Train.model_validate(values)})


def _has_only_sgd(recipe: Recipe, profile: TaskProfile, sources: Mapping[str, Source]) -> bool:
    """Return whether it is known that the run's only optimizer is SGD."""
    if profile.kind is InputKind.SCRIPT:
        return profile.loop is not None and profile.loop.has_only_sgd
    is_left_to_code = sources.get("train.optimizer") in (Source.CODE, Source.CODE_IF_ANY)
    return recipe.train.optimizer == "SGD" and not is_left_to_code


def _adopt(choices: Choices, profile: TaskProfile, sites: int, site_apps: Mapping[str, AppRun]) -> Adoption:
    """Return the code's values for the settings that are still open, except those of its optimizer and its loader."""
    adoption = Adoption()
    if RunKind.of(choices.value("strategy.name")) is not RunKind.TRAINING:
        return adoption

    adoption.add(_adopt_app(choices, profile, sites, site_apps))
    if profile.loop:
        adoption.defaults |= _rounds_of_script(choices, profile.loop)
    if profile.loop and profile.loop.best:
        adoption.add(_adopt_best(choices, profile.loop.best, profile))
    if profile.metrics and "metrics" not in choices.decided:
        adoption.defaults["metrics"] = _metrics(choices, profile)
    if profile.defaults and choices.value("rounds"):
        adoption.add(adopt_defaults(profile.defaults, choices))

    standardizes = adoption.defaults.get("train.standardize") or choices.value("train.standardize")
    has_usual_ring = choices.value("secure.ring_bits") == DEFAULTS["secure.ring_bits"]
    has_open_range = "secure.clip_value" not in choices.chosen and not choices.has_stored_train
    if profile.defaults and standardizes and has_usual_ring and has_open_range:
        adoption.defaults["secure.clip_value"] = HEAD_CLIP_VALUE
    return adoption


def _adopt_app(choices: Choices, profile: TaskProfile, sites: int, site_apps: Mapping[str, AppRun]) -> Adoption:
    """Return the settings of the Flower app at hand, and of the sites' apps if that has no ServerApp."""
    adoption = Adoption()
    masked = choices.value("secure.on")
    if app := profile.app:
        if app.has_masks and "secure.on" not in choices.decided and sites >= SMALLEST_SUM:
            masked = True
            adoption.defaults["secure.on"] = True
        app = app.model_copy(update={"messages": profile.messages})
        adoption.add(adopt(app, choices.decided, clients=sites, masked=masked))

    decided = choices.decided | adoption.defaults
    has_run_of_server_app = decided.get("train.flower") and "dp.mode" in decided
    if not has_run_of_server_app:
        adoption.add(adopt_from_sites(site_apps, decided, clients=sites, masked=masked))
    return adoption


def _rounds_of_script(choices: Choices, loop: OwnLoop) -> dict[str, int]:
    rounds, epochs = fit_loop(loop, choices.decided.get("rounds"), choices.decided.get("train.epochs"))
    return {"train.epochs": epochs} if rounds is None else {"rounds": rounds, "train.epochs": epochs}


def _adopt_best(choices: Choices, best: OwnBest, profile: TaskProfile) -> Adoption:
    """Return a trainer's best model and early stopping as the run's [stop], which uses the metric of all sites."""
    adoption = Adoption()
    if best.metric not in choices.decided.get("metrics", ("loss", *profile.metrics)):
        adoption.differences.append(
            f"the run has no metric {best.metric}, so it does without load_best_model_at_end and early stopping"
        )
        return adoption

    settings: dict[str, Any] = {"stop.metric": f"{best.metric}:{best.direction}", "stop.keep_best": best.is_kept}
    if best.patience and "stop.patience" not in choices.decided:
        settings |= {"stop.patience": best.patience.evaluations, "stop.of_script": best.patience.model_dump()}
    adoption.defaults |= {key: value for key, value in settings.items() if key not in choices.decided}
    return adoption


def _metrics(choices: Choices, profile: TaskProfile) -> tuple[str, ...]:
    """Return the code's metrics, and those of the default ones that other settings name."""
    named = (choices.value("stop.metric"), *choices.value("directions"))
    needed = [name for name in DEFAULTS["metrics"] if name in named]
    return tuple(dict.fromkeys(("loss", *profile.metrics, *needed)))


def _fallback(choices: Choices, profile: TaskProfile) -> dict[str, Any]:
    """Return the settings of the recipe's `fallback` that apply, if the task is known to have no optimizer."""
    is_task = profile.kind in (InputKind.TASK, InputKind.CUSTOM_LOOP)
    if not is_task or not profile.is_loaded or profile.optimizer:
        return {}
    usable = usable_defaults(choices.value("fallback"), replace(choices, stored={}))
    return {f"train.{name}": value for name, value in usable.items()}


def _with_own_settings(recipe: Recipe, choices: Choices, profile: TaskProfile) -> Train:
    """Return [train] with the task's own optimizer and batches, and with the `overrides` that sites need."""
    train = recipe.train
    keys = choices.chosen.keys() - {*profile.kind.ignored_settings}
    chosen = {name for name in OVERRIDABLE if f"train.{name}" in keys}
    if not profile.optimizer and not profile.loader:
        # A site gets all settings, so it can't tell a chosen default from one that nobody has named.
        chosen_defaults = {name for name in chosen if not train.sets(name)}
        return train.overriding(chosen_defaults & {*_unknown_settings(profile)})

    train = train.overriding(chosen)
    if profile.loader and recipe.dp.mode != "local":  # the privacy ledger is charged by the recipe's batches
        train = with_loader(train, profile.loader)
    if profile.optimizer:
        method = recipe.method
        train = with_optimizer(train, profile.optimizer, even_steps=method.name if method.needs_even_steps else "")
    return train


def _unknown_settings(profile: TaskProfile) -> Iterator[str]:
    """Yield the settings of [train] that the code may have, although its profile does not show them."""
    if profile.kind is InputKind.FLOWER:
        yield from TRAIN_SETTINGS  # a site has its own copy of the app
    elif profile.kind is not InputKind.SCRIPT:
        if not profile.is_loaded:
            yield from ("optimizer", "lr", "schedule", "keep_optimizer")
        if not profile.has_read_data:
            yield from ("batch_size", "drop_last")


def _filled_in_keys(before: Recipe, after: Recipe) -> list[str]:
    return [f"train.{name}" for name in Train.model_fields if after.train.sets(name) and not before.train.sets(name)]


def _left_to_code(recipe: Recipe, profile: TaskProfile, sources: Mapping[str, Source]) -> dict[str, Source]:
    """Return the sources of the settings whose values in the recipe may have no effect."""
    train = recipe.train
    by_name = dict.fromkeys(_unknown_settings(profile), Source.CODE_IF_ANY)
    if profile.kind is InputKind.CUSTOM_LOOP:  # it may or may not use the optimizer and the batches of its context
        by_name |= dict.fromkeys(("optimizer", "lr", "batch_size"), Source.CODE_IF_ANY)
    if profile.loader:
        by_name["batch_size"] = Source.CODE
    if recipe.dp.mode == "local":
        by_name.pop("batch_size", None)

    own = profile.optimizer
    if own and not names_another(train, own.name):
        by_name |= dict.fromkeys(("optimizer", "lr", "optimizer_options", "keep_optimizer"), Source.CODE)
        if own.has_schedule and not train.scheduled:
            by_name["schedule"] = Source.CODE

    unset = {f"train.{name}": source for name, source in by_name.items() if not train.sets(name)}
    undecided = {key: source for key, source in unset.items() if key not in sources}
    return undecided | dict.fromkeys(profile.kind.ignored_settings, Source.CODE)


def _unused_choices(choices: Choices, ignored: Sequence[str], recipe: Recipe, kind: InputKind) -> Iterator[str]:
    total_epochs = choices.value("train.total_epochs")
    if total_epochs > recipe.rounds:
        yield f"the run trains only {recipe.rounds} of its {total_epochs} epochs, one in each round: leave rounds unset"
    if ignored:
        keys = ", ".join(ignored)
        remedy = (
            "set its arguments instead, such as args.lr"
            if kind is InputKind.SCRIPT
            else f"change the {kind.noun} instead"
        )
        yield f"a {kind.noun} trains with its own settings, and ignores {keys}: {remedy}"

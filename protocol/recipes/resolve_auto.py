"""The part of `resolve` that applies the rules of `auto` to the user's choices and the run's code."""

from collections.abc import Iterator

from .auto import WANTED_ROUNDS, why_not_auto, with_divided_epochs
from .choices import Choices
from .inputs import InputKind
from .own_settings import fit_loop, steps_of_large_rounds
from .pace import LEAST_ROWS
from .profile import OwnLoop, TaskProfile
from .recipe import Recipe
from .timetable import Timetable


def ignores_total_epochs(choices: Choices, profile: TaskProfile) -> bool:
    """Return whether they are named for a script that counts steps, or whose loop no site has reported yet."""
    if profile.kind is not InputKind.SCRIPT or not choices.value("train.total_epochs"):
        return False
    if profile.loop:
        return profile.loop.unit == "step"
    return "rounds" not in choices.decided  # a clone has both, and only its epochs say what its rounds mean


def with_a_round_for_each_epoch(choices: Choices) -> Choices:
    """Replace `train.total_epochs` by as many rounds, unless the run has fewer. Only `auto` divides them later."""
    epochs = choices.value("train.total_epochs")
    if not epochs:
        return choices
    rounds = min(epochs, choices.decided.get("rounds", epochs))
    # The code's own epochs per round would multiply the total.
    return choices.without("train.total_epochs").with_chosen({"rounds": rounds, "train.epochs": 1})


def decide_auto(recipe: Recipe, choices: Choices, profile: TaskProfile, sites: int) -> tuple[Recipe, str]:
    """Return the recipe with the rounds and the timetable of `auto`, or else with FedAvg and the reason as a clause."""
    paced = _with_timetable(recipe, choices, profile, sites)
    why = why_not_auto(paced, profile.kind, sites)
    if not why:
        return paced, ""

    has_too_few_rows = paced.rounds < 2 <= recipe.rounds and not why_not_auto(recipe, profile.kind, sites)
    fedavg = recipe.strategy.model_copy(update={"name": "fedavg"})
    return (paced if has_too_few_rows else recipe).model_copy(update={"strategy": fedavg, "timetable": None}), why


def _with_timetable(recipe: Recipe, choices: Choices, profile: TaskProfile, sites: int) -> Recipe:
    """Return the recipe with a timetable, and with the rounds of `auto` unless the user has decided these."""
    recipe = recipe.model_copy(update={"timetable": Timetable(is_final=False)})
    names_rounds = "rounds" in choices.decided or "train.epochs" in choices.chosen
    if profile.loop and profile.loop.examples_per_step and not names_rounds:
        return _with_large_rounds(recipe, profile.loop)

    is_open = choices.value("train.total_epochs") or not names_rounds
    may_divide = is_open and recipe.train.epochs == 1 and _can_end_within_epoch(profile)
    if not may_divide or not _gains_from_more_rounds(recipe, sites):
        return recipe

    divided = with_divided_epochs(recipe, choices.decided.get("rounds"))
    if divided.divided_epochs and "train.total_epochs" in choices.chosen:  # the recipe still shows the user's wish
        return divided.model_copy(update={"train": recipe.train.model_copy(update={"total_epochs": recipe.rounds})})
    return divided


def _gains_from_more_rounds(recipe: Recipe, sites: int) -> bool:
    has_own_patience = recipe.stop.patience and recipe.stop.of_script is None
    counts_rounds = has_own_patience or recipe.train.lr_decay != 1 or recipe.train.steps
    has_one_site = sites == recipe.cohort.min == 1  # it has no drift, and would only repeat its data
    return recipe.rounds > 0 and not counts_rounds and not has_one_site


def _has_rounds_of_user(recipe: Recipe, profile: TaskProfile, sites: int) -> bool:
    """Return whether only the user's rounds or epochs keep `auto` from dividing a few epochs."""
    has_few_whole_epochs = recipe.rounds_per_epoch == 1 and recipe.rounds * recipe.train.epochs <= WANTED_ROUNDS / 2
    could_divide = not profile.is_loaded or _can_end_within_epoch(profile)
    return recipe.strategy.is_auto and has_few_whole_epochs and could_divide and _gains_from_more_rounds(recipe, sites)


def _with_large_rounds(recipe: Recipe, loop: OwnLoop) -> Recipe:
    rounds, steps = fit_loop(loop, None, steps_of_large_rounds(loop))
    return recipe.model_copy(update={"rounds": rounds, "train": recipe.train.model_copy(update={"epochs": steps})})


def _can_end_within_epoch(profile: TaskProfile) -> bool:
    if profile.kind is not InputKind.SCRIPT:
        return True
    loop = profile.loop
    return loop is not None and loop.length is not None and loop.unit == "epoch" and not loop.whole_epochs


def limits_of_auto(recipe: Recipe, profile: TaskProfile, sites: int, *, is_named: bool) -> Iterator[str]:
    """Yield a warning for each thing that keeps `auto` from its rounds or its passes.

    Few rounds only get one if `auto` `is_named`. Otherwise they are all that the user has asked for.
    """
    loop = profile.loop
    is_short = 0 < recipe.rounds <= WANTED_ROUNDS / 2
    if is_named and is_short and _has_rounds_of_user(recipe, profile, sites):
        yield few_rounds_warning(recipe.rounds)
    if loop and loop.examples_per_step and recipe.rounds == 1:
        yield (
            f"the trainer's {loop.length} steps have too few rows for two rounds of {LEAST_ROWS:,}: give it "
            "epochs instead of max_steps, with which a small site's rows are enough for a round"
        )
    wants_repeats = recipe.strategy.is_auto or recipe.rounds < 2  # any other cause of FedAvg would remain
    if loop and loop.has_opacus:
        yield "auto doesn't repeat the data of a script with Opacus, because that would exceed the script's epsilon"
    # A longer loop counts steps, and needs no repeats.
    elif loop and not loop.is_repeated and recipe.train.epochs == 1 and wants_repeats:
        yield (
            f"auto can't repeat the data of the loop in {loop.place}. If that trains in batches, the model may learn "
            "less than on pooled data: take them from one DataLoader, and give that to murmur.epochs"
        )


def few_rounds_warning(rounds: int) -> str:
    return (
        f"auto has only {rounds} rounds, so the model may learn less than on pooled data: leave the rounds and the "
        "epochs per round unset. For a task or a clone, set train.total_epochs instead"
    )

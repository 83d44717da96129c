"""Counts the examples of simulated clients for `auto`, as real sites do before round 1."""

from murmur.engine.task.kind import is_script
from murmur.protocol.preparation import ExampleCount
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.auto import fitted_to_data
from murmur.protocol.recipes.pace import Pace

from .federation import Federation


def with_final_timetable(recipe: Recipe, federation: Federation) -> Recipe:
    """Return a new run's recipe with the rounds that the size of its data allows."""
    if not recipe.awaits_count:
        return recipe
    weights = _weights(recipe, federation)
    return fitted_to_data(recipe, sum(weights), len(weights))


def count_for(recipe: Recipe, federation: Federation) -> ExampleCount | None:
    """Return what a run's clients learn of their total, and give it to their scripts; None without a timetable."""
    if recipe.timetable is None:
        return None
    count = ExampleCount(examples=sum(_weights(recipe, federation)), salt="")

    # All start now, or a later one would resume from a checkpoint of an earlier one.
    for client in recipe.cohort.among(federation.ids):
        if is_script(script := federation.task(client)) and not federation.restarts_scripts:
            script.use_pace(Pace(pooled_examples=count.examples, rounds_per_epoch=recipe.rounds_per_epoch))
            script.loop()
            federation.let_rest(client)
    return count


def _weights(recipe: Recipe, federation: Federation) -> list[int]:
    sizes = map(federation.training_examples, recipe.cohort.among(federation.ids))
    return [min(examples, recipe.strategy.weight_cap) for examples in sizes if examples]

"""Decides which values of `murmur.shared` a run takes from its sample, and says so before anything is uploaded."""

import sys

from murmur.commands.output import FAILED, confirms, err, fail, plain, print_warning
from murmur.protocol.recipe import Recipe
from murmur.protocol.shared_values import (
    NOT_IN_BUDGET,
    describe_values,
    require_public_sample,
    value_names,
    without_sums,
)

SAMPLE = "the data on this machine"


def values_of_sample(recipe: Recipe, own_values: str, sample: str = SAMPLE) -> str:
    """Return those of the sample's values that a run gets. The sites compute the others.

    Raises:
        OperatorError: The run has differential privacy, and the sample may be private.
    """
    if recipe.dp.mode != "off" and recipe.dp.public_sample:
        return announce_values(own_values, NOT_IN_BUDGET, sample)
    given = without_sums(own_values)
    require_public_sample(given, recipe.dp)
    return announce_values(given, sample=sample)


def confirmed_values(recipe: Recipe, own_values: str) -> str:
    """Return `values_of_sample`. In a terminal, exit unless the user agrees to publish those that sums can't give."""
    published = values_of_sample(recipe, own_values)
    names = value_names(without_sums(published), is_pooled=False)
    if names and sys.stdin.isatty() and not confirms(f"May all sites and users see {', '.join(names)}?"):
        fail("nothing was uploaded: start the run with a sample that they may see", FAILED)
    return published


def announce_values(values: str, why_no_sums: str = "", sample: str = SAMPLE) -> str:
    notes, warnings = describe_values(values, sample, why_no_sums)
    for note in notes:
        err.print(plain(note), soft_wrap=True)
    for warning in warnings:
        print_warning(warning)
    return values

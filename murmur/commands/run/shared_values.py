"""Gets a run's values of `murmur.shared`, and says where they come from before anything is uploaded."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from murmur.client import Client
from murmur.commands.output import FAILED, confirms, err, fail, plain, print_warning
from murmur.protocol.errors import OperatorError
from murmur.protocol.reasons import Why, read
from murmur.protocol.recipe import Recipe
from murmur.protocol.shared_values import (
    NOT_IN_BUDGET,
    describe_values,
    require_public_sample,
    value_names,
    without_sums,
)

if TYPE_CHECKING:  # imports torch
    from murmur.shared_values import EarlierValues

SAMPLE = "the data on this machine"


def ask_sites(
    client: Client,
    recipe: Recipe,
    own_values: str,
    sample: str = SAMPLE,
    *,
    renew: bool = False,
    before_upload: Callable[[], object] = lambda: None,
) -> str:
    """Return the values of all sites' data where sums can give them, and otherwise the sample's own.

    Args:
        own_values: All values, as the sample gives them.
        sample: The sample in words.
        renew: Whether to compute new sums although the task's earlier values still fit.
        before_upload: Is called once the sample's values are named, and before the sites are asked.

    Raises:
        OperatorError: The sites must not compute the values, and there are no earlier ones.
    """
    from murmur.shared_values import SumsRefused, earlier_values

    is_private = recipe.dp.mode != "off"
    sample_only_values = without_sums(own_values)
    if is_private and recipe.dp.public_sample:
        return announce_values(own_values, NOT_IN_BUDGET, sample)

    require_public_sample(sample_only_values, recipe.dp)
    announce_values(sample_only_values, sample=sample)
    before_upload()
    if sample_only_values == own_values:
        return own_values

    earlier = earlier_values(client, recipe, own_values)
    if earlier and earlier.is_current and not renew:
        err.print(plain(f"{_reuse_of(earlier)}. To compute them again, add --renew-shared."), soft_wrap=True)
        return earlier.values
    if is_private and not earlier:
        require_public_sample(own_values, recipe.dp)

    try:
        return _new_values(client, recipe, sample_only_values)
    except SumsRefused as refusal:
        if not earlier:
            raise OperatorError(_without_earlier_values(refusal.detail)) from None
        _keep_earlier_values(earlier, refusal.detail)
        return earlier.values


def confirm_sample(own_values: str) -> None:
    """In a terminal, exit unless the user agrees to publish the values that sums can't give."""
    names = value_names(without_sums(own_values), is_pooled=False)
    if names and sys.stdin.isatty() and not confirms(f"May all sites and users see {', '.join(names)}?"):
        fail("nothing was uploaded: start the run with a sample that they may see", FAILED)


def announce_values(values: str, why_no_sums: str = "", sample: str = SAMPLE) -> str:
    notes, warnings = describe_values(values, sample, why_no_sums)
    for note in notes:
        err.print(plain(note), soft_wrap=True)
    for warning in warnings:
        print_warning(warning)
    return values


def _new_values(client: Client, recipe: Recipe, sample_only_values: str) -> str:
    """Let the sites compute the values. Raises SumsRefused."""
    from murmur.shared_values import SumsRefused, sites_for_sums, start_sums, wait_for_values, why_no_sums

    sites = sites_for_sums(client, recipe)
    if obstacle := why_no_sums(client, recipe, sites):
        raise SumsRefused(obstacle)

    run_id = start_sums(client, recipe, sites, sample_only_values)
    err.print(f"Waiting for the shared values of {plain(', '.join(sites))} (run {run_id}).", soft_wrap=True)
    values = wait_for_values(client, run_id)
    notes, _ = describe_values(values, SAMPLE)
    for note in notes:
        err.print(plain(note), soft_wrap=True)
    return values


def _reuse_of(earlier: EarlierValues) -> str:
    names = ", ".join(value_names(earlier.values, is_pooled=True))
    sites = ", ".join(earlier.run.recipe.cohort.clients)
    return f"The run keeps the shared values of {earlier.run.id}, from {sites} on {earlier.run.created_at:%F}: {names}"


def _keep_earlier_values(earlier: EarlierValues, obstacle: str) -> None:
    why = read(obstacle)
    if why.code is Why.ROWS_CHANGED:  # without its remedies
        obstacle = f"they would reveal the few rows that have changed at {why.values['clients']}"
    warning = f"{_reuse_of(earlier)}. There are no new ones, because {obstacle}"
    if not earlier.is_current:
        warning += ". The code or its options have changed since: if that changes these values, write them into it"
    print_warning(warning)


def _without_earlier_values(obstacle: str) -> str:
    why = read(obstacle)
    remedy = "Write the values into the code, or use the same sites as before"
    if why.code is Why.ROWS_CHANGED:
        clients = why.values["clients"]
        obstacle = f"fewer than {why.values['n']} rows have changed at {clients} since run {why.values['run']}"
        remedy = f"Write the values into the code, or ask {clients} to undo the change or to change more rows"
    return f"the sites can't compute the shared values, because {obstacle}. No earlier run has them all. {remedy}"

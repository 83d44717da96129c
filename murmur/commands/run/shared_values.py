"""Gets a run's values of `murmur.shared`, and says where they come from."""

from __future__ import annotations

from murmur.client import Client
from murmur.commands.output import err, plain, print_warning
from murmur.protocol.recipe import Recipe
from murmur.protocol.shared_values import describe_values, without_sums

SAMPLE = "the data on this machine"


def ask_sites(client: Client, recipe: Recipe, own_values: str, sample: str = SAMPLE) -> str:
    """Return the values of all sites' data, as far as sums can give them, and otherwise the sample's own."""
    from murmur.shared_values import sites_for_sums, start_sums, wait_for_values, why_no_sums

    sample_only_values = without_sums(own_values)
    if sample_only_values == own_values:
        return announce_values(own_values, sample=sample)

    sites = sites_for_sums(client, recipe)
    if obstacle := why_no_sums(client, recipe, sites):
        return announce_values(own_values, obstacle, sample)

    run_id = start_sums(client, recipe, sites, sample_only_values)
    err.print(f"Waiting for the shared values of {plain(', '.join(sites))} (run {run_id}).", soft_wrap=True)
    return announce_values(wait_for_values(client, run_id), sample=sample)


def announce_values(values: str, why_no_sums: str = "", sample: str = SAMPLE) -> str:
    notes, warnings = describe_values(values, sample, why_no_sums)
    for note in notes:
        err.print(plain(note), soft_wrap=True)
    for warning in warnings:
        print_warning(warning)
    return values

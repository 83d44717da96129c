"""The total privacy cost of a search's trials."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from murmur.privacy.dp.accounting import Epsilon, PrivacyEvent, epsilon
from murmur.privacy.dp.local_training import ASSUMPTIONS
from murmur.privacy.dp.plan import epsilon_of
from murmur.protocol.recipe import Recipe

# The name of the ledger that protects whole clients. The others belong to one client each, and protect its examples.
ALL_CLIENTS = "clients"
ADAPTIVE = "later trials were chosen by what earlier ones gave; each trial's own noise was fixed before it began"

Spent = Mapping[str, tuple[PrivacyEvent, ...]]  # privacy events by the name of their ledger


def merge_equal_events(events: tuple[PrivacyEvent, ...]) -> tuple[PrivacyEvent, ...]:
    """Return the same events, with equal ones merged into one with their total count."""
    counts: Counter[PrivacyEvent] = Counter()
    for event in events:
        counts[replace(event, count=1)] += event.count
    return tuple(replace(event, count=n) for event, n in counts.items())


def combine_ledgers(*trials: Spent) -> dict[str, tuple[PrivacyEvent, ...]]:
    """Return the events of several trials together, by ledger."""
    combined: dict[str, tuple[PrivacyEvent, ...]] = {}
    for ledger in sorted({ledger for trial in trials for ledger in trial}):
        events = tuple(event for trial in trials for event in trial.get(ledger, ()))
        combined[ledger] = merge_equal_events(events)
    return combined


def epsilons(recipe: Recipe, spent: Spent) -> dict[str, Epsilon]:
    """Return the epsilon of each ledger at the recipe's delta, by RDP, which allows adaptive composition.

    Source: Feldman and Zrnic 2021, "Individual Privacy Accounting via a Rényi Filter", theorem 4.3, arXiv:2008.11193.
    """
    by_ledger: dict[str, Epsilon] = {}
    for ledger, events in spent.items():
        if ledger == ALL_CLIENTS:
            bound = epsilon_of(recipe, events)
        else:
            bound = epsilon(events, recipe.dp.delta, unit="example", assumptions=ASSUMPTIONS)
        by_ledger[ledger] = replace(bound, assumptions=(*bound.assumptions, ADAPTIVE))
    return by_ledger


def spent_to_json(spent: Spent) -> dict[str, Any]:
    """Return ledgers as JSON values."""
    return {ledger: [event.to_json() for event in merge_equal_events(events)] for ledger, events in spent.items()}


def read_spent(attributes: Mapping[str, Any]) -> Spent:
    """Read ledgers from a trial's attributes."""
    stored: Mapping[str, Any] = attributes.get("spent", {})
    return {ledger: tuple(PrivacyEvent.from_json(event) for event in events) for ledger, events in stored.items()}

"""The total privacy cost of a search's trials."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from murmur.clients.site.privacy_ledger import ASSUMPTIONS
from murmur.privacy.dp.accounting import Epsilon, PrivacyEvent, epsilon
from murmur.privacy.dp.plan import epsilon_of
from murmur.protocol.recipe import Recipe

# the ledger that protects whole clients; the others belong to one client each and protect its examples
ALL_CLIENTS = "clients"
ADAPTIVE = "later trials were chosen by what earlier ones gave; each trial's own noise was fixed before it began"

Spent = Mapping[str, tuple[PrivacyEvent, ...]]


def joined(events: tuple[PrivacyEvent, ...]) -> tuple[PrivacyEvent, ...]:
    """The same events, with equal ones merged."""
    counts: Counter[PrivacyEvent] = Counter()
    for event in events:
        counts[replace(event, count=1)] += event.count
    return tuple(replace(event, count=n) for event, n in counts.items())


def together(*ledgers: Spent) -> dict[str, tuple[PrivacyEvent, ...]]:
    """The events of several trials, combined by ledger."""
    names = sorted({whose for ledger in ledgers for whose in ledger})
    return {whose: joined(tuple(e for ledger in ledgers for e in ledger.get(whose, ()))) for whose in names}


def epsilons(recipe: Recipe, spent: Spent) -> dict[str, Epsilon]:
    """The epsilon of each ledger at the recipe's delta, by RDP, which allows adaptive composition.

    Source: Feldman and Zrnic 2021, "Individual Privacy Accounting via a Rényi Filter", theorem 4.3, arXiv:2008.11193.
    """
    found: dict[str, Epsilon] = {}
    for whose, events in spent.items():
        if whose == ALL_CLIENTS:
            said = epsilon_of(recipe, events)
        else:
            said = epsilon(events, recipe.dp.delta, unit="example", assumptions=ASSUMPTIONS)
        found[whose] = replace(said, assumptions=(*said.assumptions, ADAPTIVE))
    return found


def written(spent: Spent) -> dict[str, Any]:
    """Ledgers as JSON values."""
    return {whose: [e.to_json() for e in joined(events)] for whose, events in spent.items()}


def read_spent(attributes: Mapping[str, Any]) -> Spent:
    """Read ledgers from a trial's attributes."""
    kept: Mapping[str, Any] = attributes.get("spent", {})
    return {whose: tuple(PrivacyEvent.from_json(e) for e in events) for whose, events in kept.items()}

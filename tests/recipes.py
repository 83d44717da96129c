"""Recipes for tests that compare a run with FedAvg by hand, or that are about something other than the default."""

from collections.abc import Mapping
from typing import Any

from murmur.protocol.recipe import Recipe, parse_recipe


def fedavg_recipe(values: Mapping[str, Any]) -> Recipe:
    """Return the recipe with these values, which is FedAvg unless they name a strategy."""
    return parse_recipe({**values, "strategy": {"name": "fedavg", **values.get("strategy", {})}})

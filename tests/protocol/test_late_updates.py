"""The recipes that can have late updates."""

from typing import Any

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe, parse_recipe


def recipe(cohort: dict[str, Any] | None = None, **values: Any) -> Recipe:
    return parse_recipe({"name": "t", "task": "t", "cohort": {"max_late": 5} | (cohort or {})} | values)


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"strategy": {"name": "scaffold"}}, "relates updates to their round: use fedavg or fedprox"),
        ({"strategy": {"name": "fednova"}}, "relates updates to their round"),
        ({"strategy": {"name": "ditto"}}, "relates updates to their round"),
        ({"strategy": {"flower": "fedyogi"}}, "expects updates to one version"),
        ({"strategy": {"combine": "median"}, "secure": {"on": False}}, "compares updates to one version"),
        ({"dp": {"mode": "central"}}, "calculates its noise for one cohort"),
        ({"dp": {"mode": "local"}}, "round by round: remove it, or cohort.max_late"),
        ({"cohort": {"size": 4, "over_select": 1.25}}, "over_select drops slow sites"),
        ({"buffered": {"size": 2}}, "for asynchronous rounds, set cohort.max_late"),
    ],
    ids=str,
)
def test_other_combinations_are_refused_with_the_reason(values: dict[str, Any], reason: str):
    with pytest.raises(OperatorError, match=reason):
        recipe(**values)

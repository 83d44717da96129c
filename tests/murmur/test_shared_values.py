"""A real run asks for no sums that its budget doesn't count, or that could be subtracted from earlier ones."""

from types import SimpleNamespace

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.run_kinds import SHARED
from murmur.shared_values import start_sums, why_no_sums

NAMED = {"name": "t", "task": "t"}
EARLIER = parse_recipe(NAMED | {"strategy": {"name": SHARED}, "cohort": {"clients": [*"abc"]}})
COORDINATOR = SimpleNamespace(runs=lambda task: [SimpleNamespace(recipe=EARLIER, version=4)])


def test_other_sites_may_add_sums_only_if_enough_differ():
    recipe = parse_recipe(NAMED)
    assert why_no_sums(COORDINATOR, recipe, "abc") == why_no_sums(COORDINATOR, recipe, "abcdef") == ""
    assert why_no_sums(COORDINATOR, recipe, "abcd").endswith("would show the sums of d")


def test_a_run_with_noise_asks_for_no_sums():
    recipe = parse_recipe(NAMED | {"dp": {"mode": "local"}})
    assert "privacy budget" in why_no_sums(COORDINATOR, recipe, "abc")


def test_the_sites_must_be_known_at_the_start():
    with pytest.raises(OperatorError, match="start their agents first"):
        start_sums(COORDINATOR, parse_recipe(NAMED), ["a"], given="")

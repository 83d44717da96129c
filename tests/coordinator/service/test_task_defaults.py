from types import SimpleNamespace
from typing import Any

import pytest

from murmur.coordinator.service.task_defaults import with_task_defaults
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe


def site(name: str, state: str = "active", task: str = "t", **defaults: Any) -> Any:
    return SimpleNamespace(id=name, state=state, info={"defaults": {task: defaults}} if defaults else {})


def trained(sites: list[Any], **train: Any) -> tuple[float, int, int]:
    found = with_task_defaults(parse_recipe({"name": "t", "task": "t", "train": train}), sites).train
    return found.lr, found.epochs, found.batch_size


def test_the_apps_values_fill_only_what_the_recipe_leaves_out():
    sites = [site("old"), site("a", lr=0.1, epochs=3), site("b", "revoked", lr=9), site("c", task="other", lr=9)]
    assert trained(sites) == (0.1, 3, 32)
    assert trained(sites, lr=0.01, steps=5) == (0.01, 1, 32)


def test_a_setting_in_which_sites_differ_must_be_in_the_recipe():
    sites = [site("a", lr=0.1), site("b", lr=0.2)]
    with pytest.raises(OperatorError, match=r"differ in train.lr \(0.1 at a, 0.2 at b\)"):
        trained(sites)
    assert trained(sites, lr=0.3) == (0.3, 1, 32)

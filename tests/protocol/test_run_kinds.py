"""A run's kind follows from its algorithm's name, and its rules from its kind."""

from dataclasses import astuple

import pytest

from murmur.protocol.recipe import parse_recipe
from murmur.protocol.run_kinds import DeletedVersions, RunKind

# rounds are a limit, deleted versions, approved once, begins in the worker, produces a model
RULES = {
    RunKind.TRAINING: (False, DeletedVersions.NONE, False, False, True),
    RunKind.ANALYSIS: (True, DeletedVersions.INTERMEDIATE, True, True, False),
    RunKind.EVALUATION: (True, DeletedVersions.ALL, True, True, False),
    RunKind.SHARED: (True, DeletedVersions.INTERMEDIATE, True, True, False),
    RunKind.SCANS: (False, DeletedVersions.NONE, False, False, False),
}


@pytest.mark.parametrize("kind", RunKind)
def test_each_kind_has_its_rules(kind: RunKind):
    assert astuple(kind.rules) == RULES[kind]


@pytest.mark.parametrize(
    ("algorithm", "kind"),
    [
        ("fedavg", RunKind.TRAINING),
        ("ditto", RunKind.TRAINING),
        ("study", RunKind.TRAINING),
        ("study.regression", RunKind.ANALYSIS),
        ("model.evaluation", RunKind.EVALUATION),
        ("model.shared", RunKind.SHARED),
        ("model.scans", RunKind.SCANS),
    ],
)
def test_the_algorithm_decides_the_kind_of_a_recipe(algorithm: str, kind: RunKind):
    recipe = parse_recipe({"name": "trial", "task": "trial", "strategy": {"name": algorithm}})
    assert recipe.run_kind is kind

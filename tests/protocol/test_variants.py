"""Which form of SCAFFOLD or `auto` a run gets, with current agents and with older ones."""

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.profile import OwnLoop, OwnOptimizer, TaskProfile
from murmur.protocol.recipes.sites import resolve_for_sites
from murmur.protocol.views import ClientView

TASK = TaskProfile(is_loaded=True)
TASK_WITH_ADAM = TaskProfile(is_loaded=True, optimizer=OwnOptimizer(name="Adam", is_in_recipes=True, lr=0.1))
TASK_WITH_SGD = TaskProfile(is_loaded=True, optimizer=OwnOptimizer(name="SGD", is_in_recipes=True, lr=0.1))
SCRIPT = TaskProfile(kind=InputKind.SCRIPT, is_loaded=True, loop=OwnLoop(length=3))
SCRIPT_WITH_SGD = SCRIPT.model_copy(update={"loop": OwnLoop(length=3, has_only_sgd=True)})
SCAFFOLD = {"strategy": {"name": "scaffold"}}
AUTO = {"strategy": {"name": "auto"}}
PLAIN = {"secure": {"on": False}}
MOMENTUM_AT_SERVER = {"strategy": {"name": "scaffold", "server_options": {"momentum": 0.9}}}
SOME_SITES = {"strategy": {"name": "scaffold", "population": 4}, "cohort": {"size": 3}}


def recipe_of(settings: dict) -> Recipe:
    return parse_recipe({"name": "test", "task": "t", "rounds": 3} | settings)


def resolved(settings: dict, profile: TaskProfile) -> Recipe:
    sites = [ClientView.model_construct(id=name, state="active", info={}) for name in "abcd"]
    return resolve_for_sites(recipe_of(settings), sites, profile).recipe


@pytest.mark.parametrize(
    ("settings", "profile", "algorithm"),
    [
        (SCAFFOLD, TASK, "scaffold_one_sum"),
        (SCAFFOLD | {"train": {"steps": 5}}, TASK, "scaffold_one_sum"),
        (SCAFFOLD | PLAIN, TASK, "scaffold"),
        (SCAFFOLD, SCRIPT, "correction"),
        (SCAFFOLD | PLAIN, SCRIPT_WITH_SGD, "correction_one_sum"),
        (MOMENTUM_AT_SERVER | PLAIN, SCRIPT, "scaffold"),
        (AUTO, TASK, "auto_one_sum"),
        (AUTO, TASK_WITH_SGD, "auto_one_sum"),
        (AUTO, SCRIPT_WITH_SGD, "auto_one_sum"),
        (AUTO, SCRIPT, "auto"),
        (AUTO, TASK_WITH_ADAM, "auto"),
        (AUTO, TaskProfile(), "auto"),  # nobody has loaded the task, which may have its own optimizer
        ({"strategy": {"name": "auto", "variant": "auto_one_sum"}}, SCRIPT, "auto"),  # as in a clone
        ({"strategy": {"name": "fedavg", "variant": "correction"}}, SCRIPT, "plain"),
    ],
)
def test_the_variant_follows_from_the_code(settings, profile, algorithm):
    assert resolved(settings, profile).assignment_fields["algorithm"] == algorithm


@pytest.mark.parametrize(
    ("settings", "profile", "words"),
    [
        (MOMENTUM_AT_SERVER, SCRIPT, "remove strategy.server"),
        (SOME_SITES, SCRIPT, "remove cohort.size"),
    ],
)
def test_a_run_whose_two_sums_could_reveal_a_site_is_refused_before_it_starts(settings, profile, words):
    with pytest.raises(OperatorError, match=words):
        resolved(settings, profile)
    assert resolved(AUTO, profile).strategy.is_auto

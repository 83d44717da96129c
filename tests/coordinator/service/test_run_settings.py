"""A real run's settings, from a profile, an earlier run or a site's report."""

import tomllib
from typing import Any

import pytest

from murmur.commands.recipe import template
from murmur.coordinator.service import run_settings
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.built_in import built_in_defaults
from murmur.protocol.recipes.choices import request_values
from murmur.protocol.recipes.clones import cloned_recipe
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.profile import OwnLoop, OwnOptimizer, TaskProfile, TaskReport
from murmur.protocol.recipes.resolve import resolve
from murmur.protocol.views import RunView
from murmur.web.run.settings import RunSettings

from ..harness import SQLITE_IN_CI, World, service

pytestmark = [pytest.mark.slow, SQLITE_IN_CI]
ADAMW = OwnOptimizer(name="AdamW", is_in_recipes=True, lr=3e-4)
FEDAVG = {"name": "fedavg"}
FALLBACK = {"optimizer": "Adam", "lr": 0.001}


def start(world: World, profile: TaskProfile | None = None, **values: Any) -> RunView:
    recipe = parse_recipe({"name": "t", "task": "t", **values})
    return world.store.runs.view(service(world).start_run(recipe, None, by="ada", profile=profile))


def reported(world: World, report: TaskReport, **values: Any) -> RunView:
    run = start(world, **values)
    run_settings.complete(world.store, run.id, report, by="north")
    return world.store.runs.view(run.id)


def clone(world: World, run: RunView, **changes: Any) -> RunView:
    recipe = parse_recipe(request_values(cloned_recipe(run, changes)))
    return world.store.runs.view(service(world).start_run(recipe, None, by="ada", clone_of=run.id))


def steps(run: RunView) -> tuple[str, float]:
    return run.recipe.train.optimizer, run.recipe.train.lr


def test_a_run_and_its_clone_say_where_each_setting_came_from(world: World):
    run = reported(world, TaskReport(optimizer=ADAMW, has_read_data=True), train={"lr": 0.01}, strategy=FEDAVG)
    expected = "rounds 10, epochs per round 1, batch_size 32 (default); "
    expected += "optimizer AdamW (the task's own); lr 0.01 (chosen)"
    assert RunSettings.of(run).summary() == RunSettings.of(clone(world, run)).summary() == expected


def test_a_clone_keeps_the_strategy_that_its_original_has_got_by_default(world: World):
    private = start(world, dp={"mode": "local", "noise_multiplier": 1.0})
    assert private.recipe.strategy.is_fedavg
    assert clone(world, private, dp__mode="off").recipe.strategy.is_fedavg
    assert clone(world, start(world)).recipe.strategy.is_auto


def test_a_task_with_its_own_loop_is_asked_before_auto_divides_its_epochs(world: World):
    world.agent("north").poll()
    resolved = run_settings.of_new_run(world.store, parse_recipe({"name": "t", "task": "t"}), "0" * 64)
    assert run_settings.asks_sites(resolved, world.store.clients.all(), None)

    run = reported(world, TaskReport(kind=InputKind.CUSTOM_LOOP))
    assert (run.recipe.strategy.name, run.rounds) == ("fedavg", 10)


def test_a_new_recipe_chooses_nothing_and_names_its_fallback(world: World):
    run = start(world, **tomllib.loads(template("t", "t")))
    assert {key for key, source in run.provenance.sources.items() if source == "user"} == {
        "name",
        "task",
        "strategy.name",
    }
    assert RunSettings.of(run).text("train.optimizer") == "the task's own, or Adam"


def test_the_fallback_is_only_for_a_task_without_an_optimizer(world: World):
    assert steps(reported(world, TaskReport(), fallback=FALLBACK)) == ("Adam", 0.001)
    assert steps(reported(world, TaskReport(optimizer=ADAMW), fallback=FALLBACK)) == ("AdamW", 3e-4)


def test_a_clone_with_another_optimizer_equals_a_new_run_with_it(world: World):
    run = reported(world, TaskReport(optimizer=ADAMW))
    new_run = reported(world, TaskReport(optimizer=ADAMW), train={"optimizer": "SGD"})
    assert steps(clone(world, run, train__optimizer="SGD")) == steps(new_run) == ("SGD", 0.01)


def test_the_defaults_of_a_stored_recipe_do_not_replace_the_tasks_optimizer(world: World):
    assert clone(world, start(world)).recipe.train.overrides == ()


def test_a_chosen_rate_leaves_a_built_in_task_its_range_of_masks(world: World):
    profile = TaskProfile.of_built_in(built_in_defaults("texts", {}))
    run = start(world, train={"lr": 0.01})  # before any site has said that the task is built in
    choices = run_settings._choices_of(run.recipe, run.provenance)
    assert resolve(choices, profile).recipe.secure.clip_value == 1024


def test_a_clone_keeps_a_chosen_range_of_masks(world: World):
    run = start(world, TaskProfile.of_built_in(built_in_defaults("texts", {})), secure={"clip_value": 8})
    assert run.recipe.secure.clip_value == clone(world, run).recipe.secure.clip_value == 8


@pytest.mark.parametrize("kind", [InputKind.TASK, InputKind.SCRIPT])
def test_one_site_cannot_turn_a_task_into_a_long_script(world: World, kind: InputKind):
    run = reported(world, TaskReport(kind=kind, loop=OwnLoop(length=10**6)))
    assert (run.recipe.divided_epochs, run.recipe.train.epochs) == (10, 1)


def test_a_run_from_a_file_says_what_it_cannot_know(world: World):
    recipe = parse_recipe({"name": "t", "task": "t", "fallback": FALLBACK, "model": {"base": "b"}})
    unknown_task, unused_fallback = RunSettings(*service(world).preview(recipe, "0" * 64)).warnings()
    assert "fallback is not used" in unused_fallback and "start the agents first" in unknown_task

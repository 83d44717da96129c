"""A recipe gets a built-in task's defaults for what it leaves out, and keeps what it has chosen."""

import tomllib
from types import SimpleNamespace
from typing import Any

import pytest

from murmur.commands.recipe import template
from murmur.engine.task.task_code import task_code
from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import is_no_better_than_majority
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.choices import request_values
from murmur.protocol.recipes.sites import resolve_for_sites
from murmur.protocol.recipes.training import Train
from murmur.web.pages.recipe_form import values_of

IMAGES = {"name": "t", "task": "images", "model": {"base": "b"}}


def started(**values: Any) -> tuple[Recipe, str]:
    """Return a run's recipe and the note about it, after their way through a client's request."""
    recipe = parse_recipe(IMAGES | values)
    site = SimpleNamespace(id="north", state="active", info={"tasks": [recipe.task]})
    completed, provenance = resolve_for_sites(parse_recipe(request_values(recipe)), [site])
    return parse_recipe(completed.model_dump(mode="json")), " ".join((*provenance.notes, *provenance.warnings))


@pytest.mark.parametrize(
    ("task", "model", "precision", "metric"),
    [
        ("images", {"base": "b"}, "fp32", "majority_accuracy"),
        ("images", {"base": "b", "tune": "lora", "outcome": "number"}, "auto", "mae"),
        ("images", {"base": "b", "tune": "all", "outcome": "findings"}, "auto", "majority_accuracy"),
        ("texts", {"base": "b", "tune": "head"}, "fp32", "majority_accuracy"),
        ("texts", {"base": "b", "tune": "lora"}, "auto", "majority_accuracy"),
        ("texts", {"base": "b", "tune": "all"}, "auto", "majority_accuracy"),
        ("chat", {"base": "b"}, "auto", "accuracy"),
        ("volumes", {"channels": ["CT"]}, "auto", "dice"),
    ],
)
def test_each_task_and_way_of_tuning_has_defaults(task: str, model: dict, precision: str, metric: str):
    recipe, note = started(task=task, model=model)
    train = recipe.train
    assert (train.optimizer, train.schedule, train.precision) == ("AdamW", "cosine", precision)
    assert train.standardize == (precision == "fp32")
    assert recipe.metrics[-1] == metric and f"lr = {train.lr}" in note


def test_chosen_settings_win_even_at_the_general_defaults():
    train = {"schedule": "constant", "batch_size": 32, "precision": "fp32"}
    recipe, _ = started(model={"base": "b", "tune": "all"}, train=train, metrics=["loss", "accuracy"])
    assert recipe.train == Train(optimizer="AdamW", lr=3e-5) and recipe.metrics == ("loss", "accuracy")


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ({"strategy": {"name": "scaffold"}}, "scaffold"),
        ({"dp": {"mode": "local", "noise_multiplier": 1.0}}, "differential privacy"),
    ],
)
def test_a_recipe_that_the_defaults_do_not_suit_keeps_its_settings_and_gets_a_note(values: dict, cause: str):
    recipe, note = started(**values)
    assert recipe.train == Train(**values.get("train", {})) and cause in note


@pytest.mark.parametrize("train", [{"lr": 0.01}, {"optimizer": "AdamW", "lr": 0.05}, {"standardize": False}])
def test_choosing_one_setting_changes_no_other(train: dict):
    assert started(train=train)[0].train == started()[0].train.model_copy(update=train)


@pytest.mark.parametrize("train", [{"optimizer": "SGD"}, {"optimizer_options": {"momentum": 0.9}}])
def test_another_optimizer_keeps_the_batches_but_not_the_rate(train: dict):
    recipe, _ = started(model={"base": "b", "tune": "all"}, train=train)
    assert recipe.train == Train(**train, batch_size=16, precision="auto")


def test_a_head_that_keeps_its_zeros_is_not_standardized():
    train = started(train={"keep_zeros": True})[0].train
    assert (train.optimizer, train.standardize) == ("AdamW", False)


def test_the_head_beside_adapters_of_texts_gets_a_higher_rate_unless_the_model_is_split():
    adapters = {"task": "texts", "model": {"base": "b", "tune": "lora"}}
    recipe, note = started(**adapters)
    assert recipe.train.lr_factors == {"*.modules_to_save.*": 10} and '"*.modules_to_save.*" = 10' in note
    split, _ = started(**adapters, parallel={"shard": 2})
    assert (split.train.lr, split.train.lr_factors) == (recipe.train.lr, {})


def test_a_new_recipe_for_a_built_in_task_leaves_its_defaults_in_force():
    assert started(**tomllib.loads(template("t", "images")))[0].train.standardize


def test_masks_leave_room_for_the_weights_of_a_standardized_head():
    assert started()[0].secure.clip_value == 1024
    assert started(secure={"clip_value": 2})[0].secure.clip_value == 2
    assert started(model={"base": "b", "tune": "all"})[0].secure.clip_value == 8


def test_the_dashboards_form_keeps_a_chosen_optimizer_and_metrics():
    recipe, _ = started(**values_of({"train.optimizer": "SGD", "metrics": "loss, accuracy"}))
    assert (recipe.train, recipe.metrics) == (Train(), ("loss", "accuracy"))


def test_a_stored_recipe_stays_as_it_is():
    stored = parse_recipe(IMAGES)
    assert started(**stored.model_dump(mode="json")) == (stored, "")


def test_a_sites_own_task_with_the_name_of_a_built_in_one_gets_no_defaults():
    assert started(model={"size": 64})[0].train == Train()


def started_as_xray(*references: str) -> tuple[Recipe, str]:
    infos = [{"tasks": ["xray"], "code": {"xray": task_code(one)}} for one in references]
    sites = [SimpleNamespace(id=f"site-{number}", state="active", info=info) for number, info in enumerate(infos)]
    completed, provenance = resolve_for_sites(
        parse_recipe(request_values(parse_recipe(IMAGES | {"task": "xray"}))), sites
    )
    return completed, " ".join((*provenance.notes, *provenance.warnings))


def test_a_built_in_task_has_its_defaults_under_the_name_that_sites_gave_it():
    recipe, note = started_as_xray("images", "images")
    assert (recipe.train, note) == (started()[0].train, started()[1])
    assert started_as_xray("images", "texts")[0].train == Train()
    assert started_as_xray(f"{__file__}:Own")[0].train == Train()


def test_the_metric_that_stops_a_run_stays_measured():
    recipe, _ = started(model={"base": "b", "outcome": "number"}, stop={"metric": "accuracy", "patience": 2})
    assert recipe.metrics == ("loss", "mae", "accuracy")


@pytest.mark.parametrize(
    "values",
    [
        {"dp": {"mode": "local", "noise_multiplier": 1.0}},
        {"strategy": {"name": "fednova"}},
        {"train": {"standardize": True, "keep_zeros": True}},
    ],
)
def test_standardized_steps_are_refused_where_they_would_be_wrong(values: dict):
    with pytest.raises(OperatorError, match=r"train\.standardize"):
        parse_recipe(IMAGES | {"train": {"standardize": True}} | values)


def test_a_tie_with_the_majority_class_is_no_better():
    assert is_no_better_than_majority({"accuracy": 0.7, "majority_accuracy": 0.7})
    assert not is_no_better_than_majority({"accuracy": 0.71, "majority_accuracy": 0.7})
    assert not is_no_better_than_majority({"accuracy": 0.0})


@pytest.mark.parametrize(("train", "steps"), [({}, 80), ({"epochs": 1}, 10), ({"steps": 5}, 5)])
def test_volumes_takes_several_patches_of_each_scan_in_a_round(train: dict, steps: int):
    recipe, _ = started(task="volumes", model={"channels": ["CT"]}, train=train)
    assert recipe.train.steps_over(10) == steps

"""How many rounds `auto` has, and where the run is FedAvg instead."""

import pytest

from murmur.protocol.evaluation.baseline_values import BaselineValues
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.auto import advice_after_baselines, fitted_to_data, with_fewer_rounds
from murmur.protocol.recipes.choices import Choices
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.profile import OwnLoop, TaskProfile
from murmur.protocol.recipes.resolve import resolve
from murmur.protocol.recipes.rounds import Strategy

FEDAVG = {"name": "run", "task": "task"}  # until it is resolved
AUTO = FEDAVG | {"strategy": {"name": "auto"}}


def resolved(settings: dict, sites: int = 4, **loop):
    """Resolve a script with this loop, or else a task."""
    profile = TaskProfile(kind=InputKind.SCRIPT, loop=OwnLoop(**loop), is_loaded=True) if loop else TaskProfile()
    return resolve(Choices.of(parse_recipe(AUTO | settings)), profile, sites=sites)


@pytest.mark.parametrize(
    ("settings", "kind", "name"),
    [
        ({}, InputKind.TASK, "auto"),
        ({}, InputKind.SCRIPT, "auto"),
        ({"strategy": {"max_weight": 1000}}, InputKind.TASK, "auto"),
        ({"strategy": {"name": "fedavg"}}, InputKind.TASK, "fedavg"),
        ({"strategy": {"server": "Adam"}}, InputKind.TASK, "fedavg"),
        ({}, InputKind.CUSTOM_LOOP, "fedavg"),
        ({}, InputKind.FLOWER, "fedavg"),
    ],
)
def test_auto_is_the_default_where_it_applies(settings: dict, kind: InputKind, name: str):
    recipe = resolve(Choices.of(parse_recipe(FEDAVG | settings)), TaskProfile(kind=kind)).recipe
    assert recipe.strategy.name == name


def test_a_stored_recipe_keeps_fedavg():
    stored = parse_recipe(parse_recipe(FEDAVG).model_dump(mode="json"))
    assert resolve(Choices.of(stored), TaskProfile()).recipe.strategy.is_fedavg


@pytest.mark.parametrize(("round", "rounds", "epoch"), [(1, 4, 0), (3, 5, 1), (5, 7, 1), (15, 14, 4)])
def test_whole_epochs_begin_with_the_next_epoch(round: int, rounds: int, epoch: int):
    recipe = with_fewer_rounds(
        fitted_to_data(resolved({}, length=4).recipe, 10**6, sites=4), round, Why.EPOCH_NOT_DIVISIBLE()
    )
    assert (recipe.rounds, recipe.run_timetable.epochs_in(recipe.rounds)) == (rounds, 4)
    assert recipe.run_timetable.place(round) == (epoch, 0, True)


@pytest.mark.parametrize(("epochs", "rounds"), [(1, 16), (2, 16), (3, 15), (7, 14), (10, 20), (11, 11), (300, 100)])
def test_a_short_training_gets_several_rounds_in_each_epoch(epochs: int, rounds: int):
    assert resolved({}, length=epochs).recipe.rounds == rounds
    if epochs <= 100:
        assert resolved({"train": {"total_epochs": epochs}}).recipe.rounds == rounds


@pytest.mark.parametrize(
    "settings",
    [
        {"rounds": 3},
        {"train": {"epochs": 1}},
        {"stop": {"patience": 2}},
        {"cohort": {"max_late": 2}},
        {"strategy": {"name": "fedavg"}},
    ],
)
def test_a_run_that_counts_on_its_rounds_keeps_them(settings: dict):
    recipe = resolved(settings, length=3).recipe
    assert (recipe.rounds, recipe.rounds_per_epoch) == (3, 1)


@pytest.mark.parametrize("loop", [{}, {"length": 2}])
def test_a_few_chosen_rounds_get_a_warning_whose_remedy_gives_sixteen(loop: dict):
    (warning,) = resolved({"rounds": 2}, **loop).provenance.warnings
    assert warning.startswith("auto has only 2 rounds")

    recipe, provenance = resolved({} if loop else {"train": {"total_epochs": 2}}, **loop)
    assert (recipe.rounds, provenance.warnings) == (16, ())


@pytest.mark.parametrize("strategy", ["auto", "fedavg"])
@pytest.mark.parametrize(
    "profile",
    [TaskProfile(defaults={"epochs": 8}), TaskProfile(kind=InputKind.SCRIPT, loop=OwnLoop(length=300), is_loaded=True)],
)
def test_total_epochs_replace_the_codes_epochs_per_round(profile: TaskProfile, strategy: str):
    settings = FEDAVG | {"strategy": {"name": strategy}, "train": {"total_epochs": 3}}
    recipe = resolve(Choices.of(parse_recipe(settings)), profile, sites=4).recipe
    assert recipe.rounds * recipe.train.epochs / recipe.rounds_per_epoch == 3


@pytest.mark.parametrize("loop", [None, OwnLoop(length=500, unit="step")])
def test_a_script_without_known_epochs_keeps_its_own_length(loop: OwnLoop | None):
    profile = TaskProfile(kind=InputKind.SCRIPT, loop=loop, is_loaded=loop is not None)
    recipe, provenance = resolve(Choices.of(parse_recipe(AUTO | {"train": {"total_epochs": 1}})), profile, sites=4)
    assert recipe == resolve(Choices.of(parse_recipe(AUTO)), profile, sites=4).recipe
    assert "ignores train.total_epochs" in provenance.warnings[0]
    assert provenance.has_open_rounds == (loop is None)


def test_rounds_that_cut_the_epochs_short_are_named():
    (warning,) = resolved({"rounds": 15, "train": {"total_epochs": 30}}).provenance.warnings
    assert "only 15 of its 30 epochs" in warning
    assert resolved({"train": {"total_epochs": 30}}).recipe.rounds == 30


def test_a_stored_recipe_resolves_to_itself_and_to_its_epochs_with_another_strategy():
    original = resolved({}, length=3).recipe
    assert resolved(original.model_dump(mode="json"), length=3).recipe.timetable == original.timetable

    stored = original.without_timetable().model_dump(mode="json")
    assert resolved(stored, length=3).recipe.rounds == original.rounds
    assert resolved(stored | {"rounds": 6}, length=3).recipe.rounds_per_epoch == 2
    assert resolved(stored | {"rounds": 0}, length=3).recipe.rounds == 0
    fedavg = resolved(stored | {"strategy": {"name": "fedavg"}}, length=3).recipe
    assert fedavg.rounds == 3
    assert (fedavg.timetable, fedavg.train.total_epochs) == (None, 0)


def test_the_users_total_epochs_stay_in_the_recipe_and_reach_no_site():
    recipe = resolved({"train": {"total_epochs": 3}}).recipe
    assert (recipe.train.total_epochs, recipe.assignment_fields["train"].total_epochs) == (3, 0)
    assert resolved({}, length=3).recipe.train.total_epochs == 0


@pytest.mark.parametrize(("epochs", "examples", "rounds"), [(1, 10**6, 16), (1, 8000, 7), (1, 500, 4), (3, 500, 12)])
def test_little_data_gives_fewer_rounds(epochs: int, examples: int, rounds: int):
    assert fitted_to_data(resolved({}, length=epochs).recipe, examples, sites=4).rounds == rounds


@pytest.mark.parametrize(
    ("loop", "warning"), [({"is_repeated": False}, "the loop in train.py, line 7"), ({"has_opacus": True}, "Opacus")]
)
def test_a_loop_that_is_not_repeated_keeps_its_epochs_and_is_named_at_the_start(loop: dict, warning: str):
    recipe, provenance = resolved({}, length=1, whole_epochs=True, place="train.py, line 7", **loop)
    assert recipe.rounds == 1
    assert warning in provenance.warnings[0]


def test_a_run_with_a_cohort_does_not_ask_for_a_loader_that_auto_could_repeat():
    _, provenance = resolved({"cohort": {"size": 3}}, length=5, whole_epochs=True, is_repeated=False)
    assert not provenance.warnings


@pytest.mark.parametrize(("steps", "per_round"), [(30, 30), (100, 34), (128, 32), (10_000, 100)])
def test_each_round_of_a_trainer_that_counts_steps_has_a_thousand_rows(steps: int, per_round: int):
    assert resolved({}, length=steps, unit="step", examples_per_step=32).recipe.train.epochs == per_round


def test_a_trainer_with_too_few_rows_says_so_and_another_cause_of_fedavg_keeps_its_rounds():
    steps = {"length": 100, "unit": "step", "examples_per_step": 8}
    recipe, provenance = resolved({}, **steps)
    assert (recipe.strategy.name, recipe.rounds) == ("fedavg", 1)
    assert "epochs instead of max_steps" in provenance.warnings[0]
    assert resolved({"cohort": {"size": 3}}, **steps).recipe.rounds == 100


@pytest.mark.parametrize(
    ("settings", "kind", "cause"),
    [
        ({"dp": {"mode": "local", "noise_multiplier": 1.0}}, InputKind.TASK, "differential privacy"),
        ({"cohort": {"max_late": 2}}, InputKind.TASK, "max_late"),
        ({"cohort": {"size": 3}}, InputKind.TASK, "cohort.size"),
        ({"parallel": {"shard": 2}}, InputKind.TASK, "[parallel]"),
        ({"strategy": {"name": "auto", "server": "Adam"}}, InputKind.TASK, "server step"),
        ({"rounds": 1}, InputKind.SCRIPT, "two rounds"),
        ({}, InputKind.CUSTOM_LOOP, "train(context)"),
        ({}, InputKind.FLOWER, "Flower app"),
    ],
)
def test_it_is_fedavg_where_it_cannot_apply_and_says_why(settings: dict, kind: InputKind, cause: str):
    recipe, provenance = resolve(Choices.of(parse_recipe(AUTO | settings)), TaskProfile(kind=kind), sites=4)
    assert recipe.strategy.name == "fedavg"
    assert cause in provenance.notes[-1]


def test_its_first_round_repeats_that_of_fedavg():
    fedavg = resolved(FEDAVG | {"strategy": {"name": "fedavg"}}).recipe
    assert resolved({"train": {"total_epochs": 2}}).recipe.repeats(fedavg)
    assert parse_recipe(AUTO | {"train": {"first_passes": 4}}).repeats(fedavg)


def test_a_stored_algorithm_of_the_same_name_stays_what_it_was():
    strategy = Strategy(name="auto", sha256="0" * 64)
    assert strategy.custom and strategy.algorithm == "plain"


@pytest.mark.parametrize(
    ("settings", "metric", "federated", "is_named"),
    [
        (FEDAVG, "accuracy", 0.7, True),
        (FEDAVG, "accuracy", 0.79, False),
        (FEDAVG, "loss", 0.7, False),
        (AUTO, "accuracy", 0.7, False),
    ],
)
def test_baselines_name_it_if_fedavg_is_well_behind(settings: dict, metric: str, federated: float, is_named: bool):
    values = BaselineValues(metric=metric, by_site={}, federated=federated, pooled=0.8)
    assert ("--strategy auto" in advice_after_baselines(parse_recipe(settings), values)) == is_named

from types import SimpleNamespace
from typing import Any

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.flower_apps import UNKNOWN_STRATEGY, AppRun, Noise, Obstacle, Rule, Sampling
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.choices import request_values
from murmur.protocol.recipes.sites import resolve_for_sites


def site(name: str, state: str = "active", task: str = "t", **defaults: Any) -> Any:
    apps = {task: AppRun(train=defaults).model_dump(mode="json")} if defaults else {}
    return SimpleNamespace(id=name, state=state, info={"apps": apps})


def trained(sites: list[Any], **train: Any) -> tuple[float, int, int]:
    found = resolve_for_sites(parse_recipe({"name": "t", "task": "t", "train": train}), sites)[0].train
    return found.lr, found.epochs, found.batch_size


def test_the_apps_values_fill_only_what_the_recipe_leaves_out():
    sites = [
        site("without app"),
        site("a", lr=0.1, epochs=3),
        site("b", "revoked", lr=9),
        site("c", task="other", lr=9),
    ]
    assert trained(sites) == (0.1, 3, 32)
    assert trained(sites, lr=0.01, steps=5) == (0.01, 1, 32)


def test_a_setting_in_which_sites_differ_must_be_in_the_recipe():
    sites = [site("a", lr=0.1), site("b", lr=0.2)]
    with pytest.raises(OperatorError, match=r"differ in train.lr \(0.1 at a, 0.2 at b\)"):
        trained(sites)
    assert trained(sites, lr=0.3) == (0.3, 1, 32)


PRIVATE = AppRun(
    strategy="FedProx",
    rule=Rule(name="fedprox", mu=0.5),
    rounds=3,
    sampling=Sampling(fraction=0.5),
    noise=Noise(clip_norm=2.0, mean_sd=0.1),
)


def sites_with(*apps: AppRun) -> list[Any]:
    infos = [{"tasks": ["t"], "apps": {"t": app.model_dump(mode="json")}} for app in apps]
    return [SimpleNamespace(id=f"s{number}", state="active", info=info) for number, info in enumerate(infos)]


def started(sites: list[Any], **values: Any) -> Recipe:
    """Return the recipe of a run as it is stored, after its way through a client's request."""
    request = request_values(parse_recipe({"name": "t", "task": "t", **values}))
    return resolve_for_sites(parse_recipe(request), sites)[0]


@pytest.mark.parametrize(("chosen", "mu"), [({}, 0.1), ({"mu": 0}, 0), ({"mu": 2}, 2)])
def test_fedprox_has_a_term_unless_the_user_turns_it_off(chosen: dict[str, float], mu: float):
    assert started([], strategy={"name": "fedprox", **chosen}).strategy.mu == mu


def test_a_run_without_the_app_takes_the_strategy_and_the_noise_that_sites_report():
    recipe = started(sites_with(*[PRIVATE] * 8))
    assert (recipe.strategy.mu, recipe.rounds, recipe.cohort.size, recipe.secure.on) == (0.5, 3, 4, True)
    assert (recipe.dp.mode, recipe.dp.clip_norm, recipe.dp.noise_multiplier) == ("central", 2.0, 0.4)


def test_values_that_equal_murmurs_defaults_win_too_and_a_stored_recipe_stays_as_it_is():
    sites = sites_with(*[PRIVATE] * 8)
    chosen = {"rounds": 10, "strategy": {"name": "fedavg"}, "cohort": {"size": 0}, "dp": {"mode": "off"}}
    recipe = started(sites, **chosen)
    assert recipe.model_dump() == Recipe(name="t", task="t", dp={"replaces_app": True}).model_dump()
    assert started(sites, **recipe.model_dump()).model_dump() == recipe.model_dump()


def test_sites_must_agree_on_whether_there_is_noise():
    without_noise = PRIVATE.model_copy(update={"noise": None})
    with pytest.raises(OperatorError, match=r"differ in dp.mode \(off at s0, central at s1\)"):
        started(sites_with(without_noise, *[PRIVATE] * 7))


def test_sites_must_agree_on_the_strategy():
    plain, adaptive = AppRun(strategy="FedAvg", rule=Rule()), AppRun(strategy="FedAdam", rule=Rule(flower="fedadam"))
    with pytest.raises(OperatorError, match=r"differ in strategy.flower"):
        started(sites_with(plain, plain, adaptive))


def test_a_server_app_that_starts_at_no_site_is_named():
    recipe, unknown = Recipe(name="t", task="t"), AppRun(differences=(UNKNOWN_STRATEGY,))
    assert resolve_for_sites(recipe, sites_with(unknown)).provenance.warnings == (UNKNOWN_STRATEGY,)
    assert UNKNOWN_STRATEGY not in resolve_for_sites(recipe, sites_with(unknown, PRIVATE, PRIVATE)).provenance.warnings


def test_a_minority_of_sites_cannot_decide_a_run():
    recipe, provenance = resolve_for_sites(Recipe(name="t", task="t"), sites_with(PRIVATE, AppRun(), AppRun()))
    assert recipe.model_dump() == Recipe(name="t", task="t").model_dump()
    assert [*provenance.warnings] == [UNKNOWN_STRATEGY, "only 1 of 3 sites report a ServerApp: use --task flower:APP"]


def test_messages_in_a_recipe_do_not_turn_the_noise_off():
    assert started(sites_with(*[PRIVATE] * 8), train={"flower": {"train": {"1": {"a": 1}}}}).dp.mode == "central"


def test_an_obstacle_that_a_site_reports_stops_the_start():
    obstacle = Obstacle(problem="Own has a rule of its own", remedy="Set strategy.name", unless=("strategy",))
    with pytest.raises(OperatorError, match="Own has a rule of its own"):
        started(sites_with(AppRun(strategy="Own", obstacles=(obstacle,))))

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe, load_recipe, parse_recipe

SMALLEST = {"name": "digits", "task": "digits", "cohort": {"min": 3}}


def test_the_smallest_recipe_is_masked_fedavg():
    recipe = parse_recipe(SMALLEST)
    assert (recipe.secure.on, recipe.strategy.name, recipe.strategy.server, recipe.rounds) == (
        True,
        "fedavg",
        "SGD",
        10,
    )


def test_a_recipe_comes_back_from_its_json():
    recipe = parse_recipe({**SMALLEST, "train": {"lr": 0.1, "optimizer_options": {"momentum": 1, "nesterov": True}}})
    assert Recipe.model_validate_json(recipe.model_dump_json()) == recipe
    options = recipe.train.optimizer_options
    assert options == {"momentum": 1.0, "nesterov": True}
    assert type(options["momentum"]) is float and type(options["nesterov"]) is bool


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"round": 3}, "round: there is no such key; 'rounds' is near"),
        ({"train": {"learning_rate": 0.1}}, "train.learning_rate: there is no such key; there are epochs, steps,"),
        (
            {"train": {"mixture": {"temprature": 2}}},
            "train.mixture.temprature: there is no such key; 'temperature' is near",
        ),
        ({"cohort": {"min": 2}}, "needs cohort.min of 3 or more"),
        ({"cohort": {"min": 5, "size": 4}}, "cohort.min = 5 is more than cohort.size = 4"),
        ({"strategy": {"mu": 0.1}}, 'name = "fedprox"'),
        ({"train": {"lr": float("nan")}}, "train.lr"),
        (
            {"cohort": {"min": 3, "size": 200, "over_select": 1.5}, "secure": {"ring_bits": 16, "threshold": 120}},
            "ring_bits = 16 is too small for 300 clients: it leaves 7 bits per value, 8 are needed",
        ),
        ({"secure": {"ring_bits": 20}}, "secure.ring_bits: Input should be 16, 24 or 32"),
        ({"train": {"steps": 5, "epochs": 2}}, "train.steps replaces train.epochs"),
        ({"train": {"micro_batch": "most"}}, "train.micro_batch"),
        ({"train": {"compile": "gcc"}}, "train.compile"),
        ({"parallel": {"reduce": "bf16"}, "dp": {"mode": "local"}}, 'set parallel.reduce = "allreduce"'),
        ({"parallel": {"reduce": "ring"}}, "parallel.reduce: Input should be 'allreduce', 'bf16'"),
        ({"parallel": {"sync_every": 4}}, 'sync_every is for local-sgd and gossip: reduce = "allreduce" exchanges'),
        ({"name": "../x"}, "name: use up to 64 lowercase"),
        ({"rounds": -1}, "rounds: Input should be greater"),
        ({"seed": 1 << 63}, "seed: Input should be less"),
    ],
)
def test_what_cannot_work_is_named(change, words):
    with pytest.raises(OperatorError, match=words.replace("(", r"\(").replace(".", r"\.")):
        parse_recipe({**SMALLEST, **change})


GROUPED = {"cohort": {"min": 15}, "secure": {"groups": 5}, "strategy": {"combine": "median"}}


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"secure": {}}, 'strategy.combine = "median" needs individual updates, .*: set secure.groups, .* or'),
        ({"secure": {"groups": 5, "on": False}}, "secure.groups needs secure.on"),
        ({"strategy": {"combine": "krum"}}, 'with strategy.combine = "krum": set combine = "median" or'),
        ({"strategy": {}}, 'no benefit with strategy.combine = "mean"'),
        ({"secure": {"groups": 2}}, "secure.groups = 2: at least 3"),
        (
            {"cohort": {"min": 14}},
            "secure.groups = 5 needs cohort.min of 15 or more, 3 clients in each group: it is 14",
        ),
        ({"secure": {"groups": 5, "threshold": 3}}, "needs secure.threshold = 0"),
        ({"cohort": {"min": 15, "size": 15, "over_select": 1.2}}, "cohort.over_select = 1, because each group"),
        (
            {
                "dp": {"mode": "central"},
                "cohort": {"min": 15, "size": 15},
                "secure": {"on": False},
                "strategy": {"combine": "median", "weighting": "uniform"},
            },
            'dp.mode = "central" needs the sum of updates',
        ),
        (
            {"secure": {"on": False}, "strategy": {"combine": "krum", "byzantine": 7}},
            "strategy.byzantine = 7 needs 17 updates.* cohort.min = 15 is too few",
        ),
        ({"secure": {"on": False}, "strategy": {"combine": "krum", "selected": 16}}, "no more than n - byzantine"),
        ({"strategy": {"combine": "trimmed_mean", "trim": 0.5}}, "strategy.trim: Input should be less"),
    ],
)
def test_a_rule_that_cannot_be_is_refused_with_what_can(change, words):
    assert parse_recipe(SMALLEST | GROUPED).min_updates_per_sum == 3
    with pytest.raises(OperatorError, match=words):
        parse_recipe(SMALLEST | GROUPED | change)


def test_a_plain_run_takes_any_rule_and_groups_grow_with_the_cohort():
    for combine in ("median", "trimmed_mean", "krum"):
        values = {"secure": {"on": False}, "strategy": {"combine": combine, "byzantine": 6, "selected": 9}}
        assert parse_recipe(SMALLEST | {"cohort": {"min": 15}} | values).strategy.combine == combine
    recipe = parse_recipe(SMALLEST | GROUPED | {"cohort": {"min": 29}})
    assert (recipe.min_updates_per_sum, recipe.secure.min_groups) == (5, 3)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (
            {"train": {"optimizer": "Adam"}},
            'works only with SGD.*not with Adam: set train.optimizer = "SGD"',
        ),
        ({"train": {"keep_optimizer": True}}, "the same kind of step throughout: remove train.keep_optimizer"),
        ({"train": {"lr_decay_after": [3]}}, "needs a factor: set train.lr_decay"),
        ({"strategy": {"name": "scaffold", "population_weight": 9}}, "population_weight needs population"),
        ({"strategy": {"name": "scaffold", "measuring_rounds": 1}}, "trains in every round: remove measuring_rounds"),
        ({"train": {"clip_norm": 1.0}}, "clipping makes inexact: set train.clip_norm = 0"),
        ({"strategy": {"name": "scaffold", "combine": "median"}, "secure": {"on": False}}, 'combine = "mean"'),
        (
            {
                "dp": {"mode": "central"},
                "cohort": {"size": 4},
                "strategy": {"name": "scaffold", "weighting": "uniform", "population": 4},
            },
            'dp.mode = "central" would not protect',
        ),
        ({"cohort": {"size": 5}}, "cohort.size = 5 needs the total number of clients: set strategy.population"),
        ({"strategy": {"name": "scaffold", "mu": 0.1}}, "mu belongs to FedProx"),
        ({"strategy": {"name": "fedavg", "population": 9}}, "population belongs to SCAFFOLD"),
        ({"strategy": {"name": "fednova"}, "train": {"optimizer": "Adam"}}, "works only with SGD"),
        ({"strategy": {"name": "fednova"}, "dp": {"mode": "local"}}, "the number of steps without noise"),
        ({"train": {"distill": {"weight": 1}}, "dp": {"mode": "local"}}, "train.distill is not for dp.mode"),
        ({"train": {"distill": {"weight": -1}}}, "train.distill.weight: Input should be greater"),
    ],
    ids=str,
)
def test_a_local_algorithm_that_would_not_be_exact_is_refused_with_the_way_out(change, words):
    base = {**SMALLEST, "strategy": {"name": "scaffold"}}
    assert parse_recipe(base).strategy.algorithm == "scaffold"
    with pytest.raises(OperatorError, match=words):
        parse_recipe(base | change)


def test_what_local_algorithms_do_take():
    nova = parse_recipe(
        {**SMALLEST, "strategy": {"name": "fednova"}, "train": {"optimizer_options": {"momentum": 0.9}}}
    )
    assert nova.strategy.algorithm == "fednova"
    decayed = {"optimizer_options": {"weight_decay": 0.01}}
    some = {"strategy": {"name": "scaffold", "population": 9}, "cohort": {"size": 5}, "train": decayed}
    assert parse_recipe({**SMALLEST, **some}).strategy.population == 9
    assert parse_recipe({**SMALLEST, "strategy": {"name": "fedprox", "mu": 1}}).strategy.algorithm == "plain"


def test_two_clients_may_take_part_in_the_open():
    assert parse_recipe({**SMALLEST, "cohort": {"min": 2}, "secure": {"on": False}}).cohort.min == 2


def test_changes_override_the_file(tmp_path):
    path = tmp_path / "recipe.toml"
    path.write_text('name = "a"\ntask = "t"\n[cohort]\nmin = 3\n[train]\nlr = 0.1\n')
    recipe = load_recipe(path, train__lr=0.5, train__epochs=2, rounds=4)
    assert (recipe.train.lr, recipe.train.epochs, recipe.rounds) == (0.5, 2, 4)


@pytest.mark.parametrize(
    ("text", "changes", "words"),
    [
        ("name = ", {}, "is not valid TOML"),
        ('name = "\udcff"', {}, "is not valid TOML"),
        ('name = "a"\ntask = "t"\ntrain = 5\n', {"train__lr": 0.5}, "train is a table"),
        ('name = "a"\ntask = "t"\n', {"cohort__min": 2}, "needs cohort.min of 3"),
    ],
)
def test_a_file_that_is_not_a_recipe_is_refused(tmp_path, text, changes, words):
    path = tmp_path / "recipe.toml"
    path.write_bytes(text.encode(errors="surrogateescape"))
    with pytest.raises(OperatorError, match=words):
        load_recipe(path, **changes)


def test_what_only_tune_reads_is_not_part_of_a_run(tmp_path):
    path = tmp_path / "recipe.toml"
    path.write_text('name = "a"\ntask = "t"\n[tune.train]\nlr = [0.1, 0.2]\n')
    assert load_recipe(path) == Recipe(name="a", task="t")


def test_a_missing_file_is_named(tmp_path):
    with pytest.raises(
        OperatorError, match=r"no recipe .*none\.toml: create one with `murmur recipe new .*none\.toml`"
    ):
        load_recipe(tmp_path / "none.toml")


def test_a_small_ring_bounds_how_many_are_asked_at_once():
    asked = {bits: parse_recipe(SMALLEST | {"secure": {"ring_bits": bits}}).asked for bits in (16, 24, 32)}
    assert asked == {16: 255, 24: 65_535, 32: (1 << 24) - 1}  # 8 bits of a value are left of each
    assert parse_recipe(SMALLEST | {"secure": {"on": False}}).asked == 0
    assert parse_recipe(SMALLEST | {"cohort": {"min": 3, "size": 10}}).asked == 10

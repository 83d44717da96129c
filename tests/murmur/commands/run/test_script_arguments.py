"""Which of the words after `--` a run carries to its sites."""

from pathlib import Path

from murmur.commands.options import target_and_arguments
from murmur.commands.run.script_arguments import divide_arguments
from murmur.protocol.recipe import apply_changes, parse_recipe
from murmur.protocol.recipes.choices import as_changes
from murmur.protocol.views import ClientView

from ....hydra_project import write_project

SCRIPT = 'import argparse\nargparse.ArgumentParser().add_argument("--epochs", type=int, default=2)\n'


def test_an_offer_carries_its_numbers(tmp_path: Path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    site = ClientView.model_construct(id="a", state="active", info={})
    recipe = parse_recipe({"name": "t", "task": "t"})

    divided = divide_arguments(str(script), {"args": ["--epochs", "3"]}, recipe, [site], is_offer=True)
    assert (divided.recipe.args, divided.names_sample) == ({"epochs": 3}, False)


def test_open_overrides_are_carried_and_a_path_stays(tmp_path: Path):
    opened = [{"name": "optimizer.lr"}, {"name": "model.width", "default": 8}]
    site = ClientView.model_construct(id="a", state="active", info={"tasks": ["t"], "arguments": {"t": opened}})
    recipe = parse_recipe({"name": "t", "task": "t"})

    options = {"args": ["optimizer.lr=3e-3", "data.path=a.csv"]}
    divided = divide_arguments(str(write_project(tmp_path)), options, recipe, [site])
    assert divided.recipe.args == {"optimizer.lr": 0.003}
    assert divided.options == {"args": ["data.path=a.csv", "model.width=8"]}


def test_a_run_sets_a_group_and_a_key_within_it():
    of_file = {"name": "t", "task": "t", "args": {"optimizer": {"eps": 1}}}
    recipe = parse_recipe(apply_changes(of_file, as_changes({"args.optimizer.lr": 0.1, "args.optimizer": "adam"})))
    assert recipe.args == {"optimizer.eps": 1, "optimizer.lr": 0.1, "optimizer": "adam"}


def test_the_first_override_after_an_offer_is_no_recipe():
    assert target_and_arguments("lr=0.1", ["seed=1"]) == ("", ["lr=0.1", "seed=1"])

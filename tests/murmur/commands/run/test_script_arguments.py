"""Which of the words after `--` a run carries to its sites."""

from pathlib import Path

from murmur.commands.run.script_arguments import divide_arguments
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.views import ClientView

SCRIPT = 'import argparse\nargparse.ArgumentParser().add_argument("--epochs", type=int, default=2)\n'


def test_an_offer_carries_its_numbers(tmp_path: Path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    site = ClientView.model_construct(id="a", state="active", info={})
    recipe = parse_recipe({"name": "t", "task": "t"})

    divided = divide_arguments(str(script), {"args": ["--epochs", "3"]}, recipe, [site], is_offer=True)
    assert (divided.recipe.args, divided.names_sample) == ({"epochs": 3}, False)

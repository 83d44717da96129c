"""Which of the words after `--` a run carries to its sites."""

from pathlib import Path

import pytest

from murmur.commands.run.script_arguments import divide_arguments
from murmur.protocol.features import FEATURES, RUN_CODE
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.views import ClientView

SCRIPT = 'import argparse\nargparse.ArgumentParser().add_argument("--epochs", type=int, default=2)\n'


@pytest.mark.parametrize(
    ("info", "carried"),
    [({"knows": FEATURES, "features": [RUN_CODE]}, {"epochs": 3}), ({}, {"epochs": 3}), ({"knows": FEATURES}, {})],
    ids=["current", "just approved", "old"],
)
def test_an_offer_carries_its_numbers_unless_a_site_is_too_old(tmp_path: Path, info: dict, carried: dict):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    site = ClientView.model_construct(id="a", state="active", info=info)
    recipe = parse_recipe({"name": "t", "task": "t"})

    divided = divide_arguments(str(script), {"args": ["--epochs", "3"]}, recipe, [site], is_offer=True)
    assert (divided.recipe.args, divided.names_sample) == (carried, not carried)

"""The keys of YAML files are those that Hydra composes."""

from pathlib import Path

import pytest
from hydra import compose, initialize_config_dir
from omegaconf import OmegaConf

from murmur.engine.task.script_arguments import declarations_of
from murmur.protocol.offers import Offer
from murmur.protocol.system.declared_arguments import declarations_in_offer
from murmur.protocol.system.settings_files import MAX_NODES, leaves_of, parse_yaml

from ...hydra_project import FILES, TRAIN, write_project

NESTED = {
    "train.py": TRAIN,
    "conf/config.yaml": "defaults: [base, _self_, {model: big}, {optimizer@inner.opt: sgd}, {trial: short}]\nseed: 1",
    "conf/base.yaml": "seed: 0\nepochs: 9",
    "conf/model/big.yaml": "defaults: [common, {head: linear}, {/optimizer: sgd}]\nwidth: 8",
    "conf/model/common.yaml": "width: 2\ndepth: 3",
    "conf/model/head/linear.yaml": "dropout: 0.5",
    "conf/optimizer/sgd.yaml": "lr: 1e-3",
    "conf/trial/short.yaml": "# @package _global_\nepochs: 2",
}


@pytest.mark.parametrize("files", [FILES, NESTED], ids=["usual", "nested"])
def test_the_numbers_are_those_of_hydra(files: dict[str, str], tmp_path: Path):
    declarations = declarations_of(str(write_project(tmp_path, files)))
    with initialize_config_dir(str(tmp_path / "conf")):
        values = leaves_of(OmegaConf.to_container(compose("config")))

    arguments = [declared.argument for declared in declarations.by_name.values()]
    numbers = {argument.name: argument.default for argument in arguments if not argument.choices}
    assert numbers == {key: value for key, value in values.items() if not isinstance(value, str)}
    assert declarations_in_offer(Offer(task="t", reference="train.py:__main__", files=files)) == declarations


def test_an_offer_has_its_settings_above_its_script():
    files = {"src/train.py": TRAIN.replace('"conf"', '"../conf"'), "conf/config.yaml": "lr: 0.1"}
    assert [*declarations_in_offer(Offer(task="t", reference="src/train.py:__main__", files=files)).by_name] == ["lr"]


def test_a_file_that_expands_or_names_itself_is_read_in_part(tmp_path: Path):
    levels = (f"a{n}: &a{n} {{{', '.join(f'k{k}: *a{n - 1}' for k in range(9))}}}" for n in range(1, 20))
    assert len(leaves_of(parse_yaml("\n".join(["a0: &a0 1", *levels])))) <= MAX_NODES

    files = {"train.py": TRAIN, "conf/config.yaml": "defaults: [config, config]\nlr: 1"}
    assert [*declarations_of(str(write_project(tmp_path, files))).by_name] == ["lr"]

"""A run's values reach a script as `key=value`, or the script's start says that they have not."""

from contextlib import closing
from pathlib import Path

import pytest

from murmur.engine.script.task import Script
from murmur.engine.task.script_arguments import command_words, declarations_of
from murmur.protocol.errors import OperatorError
from murmur.protocol.script_warnings import Warn
from murmur.protocol.task_references import with_arguments

from ...hydra_project import FILES, ROWS, write_project

LOOP = """
import torch, murmur
for epoch in murmur.epochs(range(int(epochs)), torch.nn.Linear(1, 1), (torch.ones(5, 1),)):
    pass
"""
OMEGACONF = """
from omegaconf import OmegaConf
epochs = OmegaConf.merge(OmegaConf.create({"trainer": {"epochs": 2}}), OmegaConf.from_cli()).trainer.epochs
"""
CLI_FIRST = OMEGACONF.replace("merge(", "merge(OmegaConf.from_cli(), ").replace(", OmegaConf.from_cli())", ")")
BY_HAND = 'import sys\nepochs = dict(word.split("=") for word in sys.argv[1:])["epochs"]\n'


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({}, ["optimizer.lr=0.003"]),
        ({"args": "+a=1 --config-name big"}, ["+a=1", "optimizer.lr=0.003", "--config-name", "big"]),
        ({"config-name": "big", "amp": False}, ["--config-name", "big", "amp=false", "optimizer.lr=0.003"]),
        ({"data.path": "/my scans", "sizes": [8, 4]}, ['data.path="/my scans"', "sizes=[8,4]", "optimizer.lr=0.003"]),
    ],
)
def test_hydra_gets_one_series_of_overrides(options: dict, words: list[str], tmp_path: Path):
    declarations = declarations_of(str(write_project(tmp_path)))
    assert command_words(with_arguments(options, {"optimizer.lr": 0.003}), declarations) == words


def test_a_flags_value_with_an_equals_sign_is_no_override(tmp_path: Path):
    declarations = declarations_of(str(write_project(tmp_path, {"train.py": LOOP})))
    words = command_words(with_arguments({"args": "--where age=18"}, {"lr": 1}), declarations)
    assert words == ["--where", "age=18", "--lr", "1"]


@pytest.mark.slow
def test_hydra_takes_a_runs_number_and_its_choice_of_a_group(tmp_path: Path):
    file = write_project(tmp_path, FILES | {"my data/é.csv": ROWS})
    options = {"data.path": str(tmp_path / "my data/é.csv"), "murmur_folder": tmp_path}
    with closing(Script(file, **with_arguments(options, {"trainer.epochs": 3, "optimizer": "adam"}))) as script:
        assert script.length() == (3, "epoch")
        assert tmp_path / "conf/optimizer/adam.yaml" in script.loaded_files()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("head", "name", "problem"),
    [(OMEGACONF, "epochs", "has no such key"), (CLI_FIRST, "trainer.epochs", "has not taken args.trainer.epochs = 3")],
    ids=["misspelled", "replaced"],
)
def test_a_value_without_effect_is_refused(head: str, name: str, problem: str, tmp_path: Path):
    file = write_project(tmp_path, {"train.py": head + LOOP})
    with closing(Script(file, **with_arguments({}, {name: 3}))) as script, pytest.raises(OperatorError, match=problem):
        script.length()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("head", "name", "warns"),
    [(OMEGACONF, "trainer.epochs", False), (BY_HAND, "epochs", True)],
    ids=["OmegaConf", "by hand"],
)
def test_only_a_value_whose_effect_is_unknown_gets_a_warning(head: str, name: str, warns: bool, tmp_path: Path):
    file = write_project(tmp_path, {"train.py": head + LOOP})
    with closing(Script(file, f"{name}=5", **with_arguments({}, {name: 3}))) as script:
        assert script.length()[0] == 3
        assert (Warn.UNSEEN_OVERRIDES.name in [finding.code for finding in script.warnings()]) == warns

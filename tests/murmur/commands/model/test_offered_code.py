"""Offered code comes with its model."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from murmur.commands.model.offered_code import OfferedCode, deliver_code
from murmur.protocol.offers import Offer

OFFER = Offer(task="t", reference="train.py:__main__", files={"train.py": "pass\n", "conf/a.yaml": "lr: 1\n"})
FOLDER = f"code-{OFFER.sha256[:12]}"


def code_of(offer: Offer = OFFER, **arguments: object) -> OfferedCode:
    return OfferedCode(offer, SimpleNamespace(id="r1", recipe=SimpleNamespace(args=arguments)))


def test_the_code_is_in_a_models_folder_or_next_to_its_file(tmp_path: Path):
    (tmp_path / "hub").mkdir()
    for model, folder in (("model.safetensors", FOLDER), ("hub", f"hub/{FOLDER}")):
        deliver_code(code_of(), tmp_path / model, is_quiet=True)
        assert {name: (tmp_path / folder / name).read_text() for name in OFFER.files} == OFFER.files


def test_an_edit_is_not_overwritten(tmp_path: Path, capsys):
    deliver_code(code_of(), tmp_path, is_quiet=True)
    (tmp_path / FOLDER / "train.py").write_text("mine")
    deliver_code(code_of(), tmp_path, is_quiet=True)
    assert (tmp_path / FOLDER / "train.py").read_text() == "mine" and "was edited" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("import argparse\nargparse.ArgumentParser().add_argument('--width', type=int)\n", "--width 128"),
        ("import hydra\n@hydra.main(config_path='conf', config_name='a')\ndef main(cfg): ...\n", "width=128"),
    ],
)
def test_the_arguments_of_the_run_come_with_the_code(source: str, words: str, tmp_path: Path, capsys):
    offer = Offer(task="t", reference=OFFER.reference, files={"train.py": source, "conf/a.yaml": "width: 64\n"})
    deliver_code(code_of(offer, width=128), tmp_path, is_quiet=False)
    assert next(tmp_path.glob("code-*/command-r1.txt")).read_text() == f"python train.py {words}\n"
    assert words in capsys.readouterr().out

"""Offered code comes with its model."""

from pathlib import Path

from murmur.commands.model.offered_code import deliver_code
from murmur.protocol.offers import Offer

OFFER = Offer(task="t", reference="train.py:__main__", files={"train.py": "pass\n", "conf/a.yaml": "lr: 1\n"})
FOLDER = f"code-{OFFER.sha256[:12]}"


def test_the_code_is_in_a_models_folder_or_next_to_its_file(tmp_path: Path):
    (tmp_path / "hub").mkdir()
    for model, folder in (("model.safetensors", FOLDER), ("hub", f"hub/{FOLDER}")):
        deliver_code(OFFER, tmp_path / model, is_quiet=True)
        assert {name: (tmp_path / folder / name).read_text() for name in OFFER.files} == OFFER.files


def test_an_edit_is_not_overwritten(tmp_path: Path, capsys):
    deliver_code(OFFER, tmp_path, is_quiet=True)
    (tmp_path / FOLDER / "train.py").write_text("mine")
    deliver_code(OFFER, tmp_path, is_quiet=True)
    assert (tmp_path / FOLDER / "train.py").read_text() == "mine" and "was edited" in capsys.readouterr().err

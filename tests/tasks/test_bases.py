"""Bases are folders whose files are known by their hashes, and [model] reaches the task."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.tasks import bases
from murmur.tasks.bases import find_base, folder_of, get_base
from murmur.web.pages.recipe_form import field_texts, values_from_toml, values_of

from ..command import murmur
from .tiny_text import make_base


@pytest.fixture
def source(tmp_path: Path) -> Path:
    (folder := tmp_path / "source").mkdir()
    files = {"config.json": "{}", "model.safetensors": "weights", "README.md": "---\nlicense: mit\n---\n"}
    for name, text in (files | {"modeling.py": "code", "pytorch_model.bin": "pickle"}).items():
        (folder / name).write_text(text)
    return folder


def test_a_base_has_its_licence_and_neither_code_nor_pickles(source: Path, tmp_path: Path):
    base = get_base("lab/tiny", tmp_path / "bases", source=source)
    assert {file.name for file in base.folder.iterdir()} == {
        "base.json",
        "config.json",
        "model.safetensors",
        "README.md",
    }
    assert (base.licence, base.public) == ("mit", False)
    assert find_base("lab/tiny", base.sha256[:12], tmp_path / "bases") == base


@pytest.mark.parametrize(("file", "message"), [("model.safetensors", "can contain code"), ("README.md", "--license")])
def test_a_base_without_safetensors_or_licence_is_refused(source: Path, tmp_path: Path, file: str, message: str):
    (source / file).unlink()
    with pytest.raises(OperatorError, match=message):
        get_base("tiny", tmp_path / "bases", source=source)
    assert not [*(tmp_path / "bases").iterdir()]


@pytest.mark.parametrize("file", ["model.safetensors", "chat_template.jinja"])
def test_a_changed_or_added_file_is_noticed(source: Path, tmp_path: Path, file: str):
    (get_base("tiny", tmp_path, source=source).folder / file).write_text("other")
    with pytest.raises(OperatorError, match=f"{file} of the base tiny was changed"):
        find_base("tiny", bases=tmp_path)


@pytest.mark.release
def test_unchanged_weights_are_read_once_and_a_later_change_is_noticed(source: Path, tmp_path: Path, monkeypatch):
    (source / "model.safetensors").write_bytes(bytes(bases.LARGE_FILE_BYTES))
    weights = get_base("tiny", tmp_path, source=source).folder / "model.safetensors"
    read_files = []
    read_hash = bases._read_hash
    monkeypatch.setattr(bases, "_read_hash", lambda path: read_files.append(path) or read_hash(path))
    find_base("tiny", bases=tmp_path)
    assert read_files and weights not in read_files

    before = weights.stat()
    with weights.open("r+b") as file:
        file.write(b"1")
    os.utime(weights, ns=(before.st_atime_ns, before.st_mtime_ns))
    with pytest.raises(OperatorError, match="of the base tiny was changed"):
        find_base("tiny", bases=tmp_path)


def test_another_base_than_the_recipes_is_refused(source: Path, tmp_path: Path):
    get_base("tiny", tmp_path, source=source)
    with pytest.raises(OperatorError, match="not 000000000000"):
        find_base("tiny", "0" * 12, tmp_path)
    with pytest.raises(OperatorError, match="murmur base get other"):
        find_base("other", bases=tmp_path)


@pytest.mark.parametrize("name", ["..", "../x", "/etc", "a/b/c", "a/..", "https://host/x", ""])
def test_a_name_is_never_a_path(name: str):
    with pytest.raises(OperatorError, match="not the name of a base"):
        folder_of(name)


def test_the_model_table_is_the_tasks_options_also_in_the_dashboards_form():
    text = 'name = "a"\ntask = "texts"\n[model]\nbase = "lab/tiny"\nclasses = ["x", "y"]'
    recipe = parse_recipe(values_of(field_texts(values_from_toml(text))))
    assert recipe.assignment_fields["task_options"] == {"base": "lab/tiny", "classes": ["x", "y"]}
    values = {"name": "a", "task": "texts", "model": {"rank": 4}}
    assert parse_recipe(values | {"task_options": {"alpha": 2}}).task_options == {"alpha": 2, "rank": 4}
    with pytest.raises(OperatorError, match="are one setting"):
        parse_recipe(values | {"task_options": {"rank": 8}})


@pytest.mark.release
def test_a_base_with_only_pickled_weights_is_installed_by_the_named_commands(tmp_path: Path):
    source = tmp_path / "old model"
    make_base(source, "bert")
    weights = load_file(source / "model.safetensors")
    torch.save(weights, source / "pytorch_model.bin")  # noqa: TID251 (the input is a pickle)
    (source / "model.safetensors").unlink()

    with pytest.raises(OperatorError, match="If you trust it") as refusal:
        get_base("tiny", tmp_path / "bases", source=source, licence="mit")
    conversion, installation = map(shlex.split, refusal.value.detail.splitlines()[1:])
    subprocess.run([sys.executable, *conversion[1:]], check=True)
    assert murmur(*installation[1:]).code == 0

    converted = load_file(find_base("tiny", bases=tmp_path / "bases").folder / "model.safetensors")
    assert all(converted[name.removeprefix("bert.")].equal(weights[name]) for name in weights if "encoder" in name)

"""Joining a study at a site."""

from pathlib import Path

import pytest

from murmur.clients.settings import parse_settings, write_settings
from murmur.commands.client import study as study_commands
from murmur.tables.study import load_mapping, read_study


def test_joining_a_study_keeps_the_columns_of_an_existing_map(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    study = read_study({"name": "heart", "columns": {"age": {"range": [0, 120]}}}, "heart")
    monkeypatch.setattr(study_commands, "_download_dictionary", lambda *_: study)
    write_settings(parse_settings({"name": "a", "coordinator": "https://coordinator.example"}, tmp_path))
    (tmp_path / "heart").mkdir()
    (tmp_path / "heart" / "map.toml").write_text('study = "s.toml"\ntable = "old.csv"\n[columns]\nage = {from = "x1"}')
    table = tmp_path / "new.csv"
    table.touch()

    mapping = load_mapping(study_commands.add_study(tmp_path, "heart", str(table)))

    assert (mapping.table, mapping.columns["age"].from_) == (str(table), "x1")

"""What an operator meets at the first start of a container, without containers."""

import socket
from pathlib import Path

import pytest
from sqlalchemy import create_engine
from sqlalchemy.pool import NullPool

from murmur.commands.client.enroll import study_from_variables
from murmur.coordinator.settings import Settings
from murmur.coordinator.store.sql import engine
from murmur.coordinator.store.sql.migrate import migrate
from murmur.coordinator.upgrade import back_up_before_migration
from murmur.protocol.errors import OperatorError
from murmur.tables.study import load_mapping


def test_a_database_that_is_down_is_one_line_without_its_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(engine, "START_S", 0)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"postgresql://murmur:secret@127.0.0.1:{closed.getsockname()[1]}/murmur"
        with pytest.raises(OperatorError, match=r"^cannot connect to the database: .*refused.*password$") as caught:
            back_up_before_migration(Settings(data=tmp_path, database=url))
    assert "secret" not in caught.value.detail


def test_rows_of_a_newer_release_are_not_copied():
    with pytest.raises(OperatorError, match="schema '9999' of a newer release"):
        migrate(create_engine("sqlite://", poolclass=NullPool), to="9999")


def test_a_study_follows_its_table_s_variable_and_keeps_its_mapping(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("MURMUR_CLIENT_STUDY", "heart")
    monkeypatch.setenv("MURMUR_CLIENT_TABLE", str(tmp_path / "new.csv"))
    with pytest.raises(OperatorError, match=r"there is no table .*new\.csv.*MURMUR_CLIENT_TABLE"):
        study_from_variables(tmp_path)
    (tmp_path / "new.csv").touch()
    (tmp_path / "client.toml").write_text('name="a"\ncoordinator="https://c.example"\ntasks.heart.study="map.toml"')
    (tmp_path / "map.toml").write_text('study="study.toml"\ntable="old.csv"\ncolumns.age.from="Alter"')
    study_from_variables(tmp_path)
    mapping = load_mapping(tmp_path / "map.toml")
    assert mapping.table == str(tmp_path / "new.csv") and mapping.name_in_table("age") == "Alter"

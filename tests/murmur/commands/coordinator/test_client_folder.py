"""`murmur coordinator invite --compose`: the folder that an organization gets."""

import os
import shlex
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import yaml

from murmur.clients.settings import variables
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.client_folder import ClientFolder
from murmur.protocol.views import InvitationView

ROOT = Path(__file__).parents[4]
INVITATION = InvitationView(name="st-mary", expires_at=datetime(2027, 1, 2, tzinfo=UTC), used=False, join="murmur://…")


def written(folder: ClientFolder) -> dict[str, Any]:
    """The settings that an agent reads from the folder's .env."""
    folder.check()
    folder.write(INVITATION)
    lines = shlex.split((folder.path / ".env").read_text(), comments=True)
    with patch.dict(os.environ, dict(line.split("=", 1) for line in lines)):
        return variables() | {
            name: os.environ[key]
            for name in ("join", "study", "table")
            if (key := f"MURMUR_CLIENT_{name.upper()}") in os.environ
        }


def test_the_folder_has_the_invitation_the_task_with_its_imports_and_a_confined_agent(tmp_path: Path):
    tasks, options = {"heart": f"{ROOT}/examples/hospitals/task.py:Heart"}, {"heart.data": "a.csv", "heart.seed": 3}
    folder = ClientFolder(path=tmp_path / "st-mary", tasks=tasks, options=options)
    heart = {"reference": "/tasks/task.py:Heart", "options": {"data": "/site/a.csv", "seed": 3}}
    assert written(folder) == {"name": "st-mary", "join": "murmur://…", "tasks": {"heart": heart}}
    assert (folder.path / ".env").stat().st_mode & 0o777 == 0o600
    assert {file.name for file in (folder.path / "tasks").iterdir()} == {"task.py", "records.py"}
    project = yaml.safe_load((folder.path / "compose.yaml").read_text())
    agent = project["services"]["agent"]
    assert agent["ports"] == ["127.0.0.1:${PAGE_PORT}:${PAGE_PORT}"] and "${DATA_FOLDER}:/site:ro" in agent["volumes"]
    assert agent["read_only"] and agent["cap_drop"] == ["ALL"] and project["name"] == "murmur-st-mary"
    with pytest.raises(OperatorError, match="already exists"):
        folder.check()


def test_a_study_gets_its_table_from_the_data_folder(tmp_path: Path):
    found = written(ClientFolder(path=tmp_path / "new", study="heart-2", table="Export #2 März.xlsx"))
    assert (found["study"], found["table"]) == ("heart-2", "/site/Export #2 März.xlsx") and "tasks" not in found


@pytest.mark.parametrize(
    ("task", "key", "value", "inside"),
    [
        ("chest-xray", "folder", "./images", "/site/images"),
        ("heart", "data_file", "a.csv", "/site/a.csv"),
        ("heart", "Size", [1, 2], [1, 2]),
        ("heart", "ward", "7", "7"),
        ("heart", "model", "org/model-v1.5", "org/model-v1.5"),
    ],
)
def test_names_and_options_arrive_as_given(tmp_path: Path, task: str, key: str, value: Any, inside: Any):
    found = written(ClientFolder(path=tmp_path / "new", tasks={task: "m:T"}, options={f"{task}.{key}": value}))
    assert found["tasks"] == {task: {"reference": "m:T", "options": {key: inside}}}


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"tasks": {"heart": "none.py:Heart"}}, r"there is no file none\.py"),
        ({"tasks": {"heart": "m:Heart"}, "options": {"hart.data": 1}}, r"'hart\.data' does not name a task"),
        ({"tasks": {"My heart": "m:Heart"}}, "is not a task's name"),
        ({"tasks": {"heart": "m:Heart"}, "options": {"heart.data": "$HOME"}}, "special meaning"),
        ({"image": "x\nAGENT_USER=0"}, "special meaning"),
        ({"table": "a.csv"}, "--table needs --study"),
        ({"tasks": {"heart": "m:Heart"}, "study": "heart"}, "both called 'heart'"),
    ],
)
def test_what_cannot_be_written_is_an_error_before_the_invitation(tmp_path: Path, given: dict[str, Any], words: str):
    with pytest.raises(OperatorError, match=words):
        ClientFolder(path=tmp_path / "new", **given).check()


def test_all_containers_of_the_clone_s_compose_file_are_confined():
    services = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
    ours = {name: service for name, service in services.items() if service["image"].startswith("murmur-")}
    assert {"coordinator", "backup", "cleveland", "hungarian", "switzerland", "va"} <= set(ours)
    for service in ours.values():
        assert service["read_only"] and service["cap_drop"] == ["ALL"] and service["tmpfs"] == ["/tmp"]
        secret = [name for name in service["environment"] if "PASSWORD" in name or "JOIN" in name]
        assert all(name.endswith("_FILE") for name in secret)

from pathlib import Path

import pytest

from murmur.clients.settings import load_settings
from murmur.coordinator.settings import Settings
from murmur.protocol.errors import OperatorError
from murmur.protocol.system import environment


@pytest.fixture
def client(tmp_path: Path) -> Path:
    """The folder of a client, as an enrollment from variables leaves it."""
    (tmp_path / "client.toml").write_text('name = "st-mary"\ncoordinator = "https://host:8443"\n[policy]\nask = true\n')
    return tmp_path


def test_every_key_of_client_toml_can_be_a_variable(client: Path, monkeypatch: pytest.MonkeyPatch):
    for name, text in {
        "PROCESSES": "2",
        "POLICY__MIN_CLIENTS": "5",
        "POLICY__ALGORITHMS": '["fedavg"]',
        "POLICY__SHARE_ERRORS": "false",
        "SITE__PORT": "off",
        "TASKS__HEART__REFERENCE": "tasks.py:Heart",
        "TASKS__HEART__OPTIONS__DATA": "/site/patients.csv",
        "TASKS__HEART__OPTIONS__SEED": "3",
        "PROXY": "",
        "JOIN": "murmur://…",
        "DIR": "/data",
    }.items():
        monkeypatch.setenv(f"MURMUR_CLIENT_{name}", text)
    found = load_settings(client)
    assert (found.name, found.processes, found.site.port) == ("st-mary", 2, "off")
    policy = found.policy
    assert (policy.ask, policy.min_clients, policy.algorithms, policy.share_errors) == (True, 5, ("fedavg",), False)
    assert found.tasks["heart"].reference == f"{client}/tasks.py:Heart"
    assert found.tasks["heart"].options == {"data": "/site/patients.csv", "seed": 3}


def test_a_misspelled_variable_of_the_policy_is_an_error(client: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("MURMUR_CLIENT_POLICY__MIN_CLIENT", "5")
    with pytest.raises(OperatorError, match=r"MURMUR_CLIENT_… variables: policy\.min_client: .*'min_clients' is near"):
        load_settings(client)


def test_a_secret_may_be_in_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "password").write_text("p@ss/word\n")
    monkeypatch.setenv("MURMUR_DATABASE", "postgresql://murmur@db/murmur")
    monkeypatch.setenv("MURMUR_DATABASE_PASSWORD_FILE", str(tmp_path / "password"))
    settings = Settings.read()
    assert settings.database_url == "postgresql://murmur:p%40ss%2Fword@db/murmur"
    assert "p@ss" not in repr(settings)
    monkeypatch.setenv("MURMUR_DATABASE_PASSWORD", "other")
    with pytest.raises(OperatorError, match="DATABASE_PASSWORD and MURMUR_DATABASE_PASSWORD_FILE are both set"):
        Settings.read()


def test_a_secret_file_that_is_missing_is_named():
    with pytest.raises(OperatorError, match="MURMUR_TOKEN_FILE: cannot read /none: No such file"):
        environment.variables({"MURMUR_TOKEN_FILE": "/none"})


def test_variables_replace_single_keys_of_a_table(client: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("MURMUR_CLIENT_POLICY", '{"min_clients": 4, "share_errors": true}')
    monkeypatch.setenv("MURMUR_CLIENT_POLICY__MIN_CLIENTS", "5")
    monkeypatch.setenv("MURMUR_CLIENT_TASKS", '{"t": {"reference": "a:B", "options": {"id": "7"}}}')
    for name, text in {"SEED": "0", "IS_ON": "false", "SIZES": "[1, 2]", "CODE": '"7"'}.items():
        monkeypatch.setenv(f"MURMUR_CLIENT_TASKS__T__OPTIONS__{name}", text)

    found = load_settings(client)
    assert (found.policy.ask, found.policy.min_clients, found.policy.share_errors) == (True, 5, True)
    assert found.tasks["t"].options == {"id": "7", "seed": 0, "is_on": False, "sizes": [1, 2], "code": "7"}


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [("POLICY_MIN_CLIENTS", "5", "Two underscores"), ("POLICY__HOURS", "sat", '"policy".*as JSON')],
)
def test_a_wrong_variable_is_an_error(client: Path, monkeypatch: pytest.MonkeyPatch, name, text, message):
    monkeypatch.setenv(f"MURMUR_CLIENT_{name}", text)
    with pytest.raises(OperatorError, match=message):
        load_settings(client)

"""A running agent applies the edits of client.toml, and works under no policy that its staff have tried to replace."""

import pytest

from murmur.clients.agent.changed_settings import SettingsFile
from murmur.clients.settings import FILE, change_settings, write_settings
from murmur.protocol.messages import AnswerKind

from ..coordinator_double import CoordinatorDouble
from ..running import Running, until


@pytest.fixture
def running(tmp_path):
    agents = Running(tmp_path)
    write_settings(agents.homes["alpha"])
    yield agents
    agents.stop()


def test_an_edit_applies_unless_it_needs_a_restart(running: Running, caplog):
    settings = running.homes["alpha"]
    file = SettingsFile(settings.directory)
    change_settings(settings.directory, ("policy",), {"min_clients": 9, "min_people": 20})
    change_settings(settings.directory, ("tasks", "new"), {"reference": "new:Task"})

    edited = file.with_edits(settings)
    assert (edited.policy.min_clients, [*edited.tasks]) == (9, ["digits", "new"])
    assert edited.policy.min_people == settings.policy.min_people
    assert [record.settings for record in caplog.records] == [["policy.min_people"]]


@pytest.mark.slow
def test_an_agent_takes_no_work_until_its_file_is_mended(running: Running, tmp_path, caplog):
    coordinator = CoordinatorDouble(tmp_path / "coordinator", running.identities)
    file = running.homes["alpha"].directory / FILE
    valid_text = file.read_text()
    polls = coordinator._poll

    def poll_after_the_edit(name, poll):
        if name == "alpha" and "takes no work" not in caplog.text:
            file.write_text(valid_text + "[policy")
        return polls(name, poll)

    coordinator._poll = poll_after_the_edit
    running.start(coordinator)
    until(lambda: "takes no work" in caplog.text and len(coordinator.said(AnswerKind.ADVERT)) == 3, "the others")
    assert not running.trainers["alpha"].jobs

    file.write_text(valid_text)
    until(lambda: len(coordinator.said(AnswerKind.REVEAL)) == 4, "four reveals")

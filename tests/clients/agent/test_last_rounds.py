"""`murmur client stop --after-round` loses no work."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from murmur.clients.agent.last_rounds import LastRounds
from murmur.clients.site.stop_switch import Switch
from murmur.commands.client import after_round
from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import AnswerKind

from ..coordinator_double import CoordinatorDouble
from ..running import Running, until


@pytest.mark.slow
def test_the_site_stops_once_it_has_helped_to_unmask_its_round(tmp_path, monkeypatch):
    monkeypatch.setattr(after_round, "agent_pid", lambda directory: 1)
    running = Running(tmp_path)
    coordinator = CoordinatorDouble(tmp_path / "coordinator", running.identities)
    switch = Switch(running.homes["alpha"].directory)
    trainer = running.trainers["alpha"]
    trainer.hold.clear()
    running.start(coordinator)
    with ThreadPoolExecutor() as pool:
        try:
            assert trainer.started.wait(60)
            command = pool.submit(after_round.stop_after_round, running.homes["alpha"])
            until(switch.is_stopping, "the agent's answer")
            assert not switch.stopped() and not command.done()
            trainer.hold.set()
            command.result(60)
            assert switch.stopped() and "alpha" in coordinator.said(AnswerKind.REVEAL)
            assert coordinator.parts["alpha"].failure is None
        finally:
            switch.stop("the test")
            running.stop()


def test_a_run_gets_no_new_round_while_another_finishes(tmp_path):
    def training(run, round):
        assignment = SimpleNamespace(run=run, round=round)
        return SimpleNamespace(assignment=assignment, users=1, has_closed=False, is_delivered=False)

    switch, reporter = Switch(tmp_path), SimpleNamespace(left_runs=frozenset())
    last_rounds = LastRounds(switch, reporter)
    switch.request_stop()
    last_rounds.review([training("slow", 1), training("fast", 1)])
    assert reporter.left_runs == set()
    last_rounds.review([training("slow", 1), training("fast", 2)])
    assert reporter.left_runs == {"fast"} and not switch.stopped()
    last_rounds.review([training("fast", 2)])
    assert switch.stopped()

    switch.resume()
    last_rounds.review([])
    assert reporter.left_runs == set() and not switch.stopped()


@pytest.mark.parametrize("pid", [None, 1], ids=["no agent", "silent agent"])
def test_without_an_answer_the_site_stops_only_if_no_agent_runs(tmp_path, monkeypatch, pid):
    monkeypatch.setattr(after_round, "agent_pid", lambda directory: pid)
    monkeypatch.setattr(after_round, "ANSWER_S", 0)
    monkeypatch.setattr(after_round, "UNSEEN_S", 0)
    settings = SimpleNamespace(directory=tmp_path)
    if pid:
        with pytest.raises(OperatorError, match="does not answer"):
            after_round.stop_after_round(settings)
    else:
        after_round.stop_after_round(settings)
    assert bool(Switch(tmp_path).stopped()) == (pid is None) and not Switch(tmp_path).is_unanswered()

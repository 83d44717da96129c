"""The agent's process ends on a signal."""

import signal
import threading
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from murmur.clients.agent import agent


def test_a_signal_that_reaches_another_thread_stops_the_agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    stopped, in_time = threading.Event(), list[bool]()

    def run() -> None:
        time.sleep(0.1)  # until the main thread waits
        signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
        in_time.append(stopped.wait(30))

    monkeypatch.setattr(agent, "Agent", lambda settings: Mock(run=run, stop=stopped.set, page=None))
    for name in ("logs", "enrol_once", "load_settings", "with_tasks"):
        monkeypatch.setattr(agent, name, Mock())
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        assert agent.main(["--dir", str(tmp_path)]) == 0
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    assert in_time == [True]

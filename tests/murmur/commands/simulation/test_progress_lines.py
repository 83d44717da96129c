"""A pipe learns of a slow simulation's rounds."""

from types import SimpleNamespace
from typing import Any

import pytest

from murmur.commands.simulation.progress_lines import ProgressLines


def test_a_round_is_shown_after_30_seconds_without_a_line(capsys: pytest.CaptureFixture[str]):
    lines = ProgressLines(clock=iter([0, 20, 40, 60, 80]).__next__)
    for n in range(1, 5):
        finished: Any = SimpleNamespace(n=n, seconds=20)
        lines.show_round(finished)
    assert capsys.readouterr() == ("", "round 2 took 20.0 s\nround 4 took 20.0 s\n")

"""Several sites are invited and approved at once, and one line takes a site to its agent."""

import shlex
from pathlib import Path

import pytest

from ..command import murmur
from ..hosts import task
from .sites import begun

pytestmark = pytest.mark.release


def test_people_keep_their_say_about_data_consent_and_fingerprints(tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    started = []
    monkeypatch.setattr("murmur.clients.agent.agent.main", lambda arguments: started.append(arguments) or 0)
    Path("line.py").write_text(Path(task.__file__).read_text())
    Path("rows.txt").write_text("".join(f"{n / 40} {n % 3} {n % 5} {n / 7}\n" for n in range(40)))

    with begun(tmp_path, "") as sites:
        data = ("--data", sites.data)
        invited = murmur("coordinator", "invite", "a", "b", "c", "--task", "t=line.py:Line", "--start", *data)
        line_a, line_b, _ = (shlex.split(line)[1:] for line in invited.out.splitlines())

        failed = murmur(*line_a, "-o", "t.file=wrong.txt")
        assert (failed.code, started) == (1, [])
        assert "run the line again" in failed.out
        declined = murmur(*line_a, "-o", "t.file=rows.txt", answers="y\n")  # to the new file, and then no answer
        assert (declined.code, started) == (1, [])
        assert "without approval" in declined.out
        murmur(*line_a, "-o", "t.file=all.txt", answers="n\ny\n")
        murmur(*line_a, answers="y\n")
        assert len(started) == 2
        assert "rows.txt" in Path("murmur-client/client.toml").read_text()

        murmur(*line_b[:-1], "--dir", "b")
        approved = murmur("coordinator", "approve", "a", "b", "c", *data, terminal=True, answers="y\n\n")
        a, b = sites.told("coordinator", "clients")
        assert (approved.code, a["state"], b["state"]) == (1, "active", "pending")
        assert a["fingerprint"] in declined.out
        assert a["fingerprint"] in approved.err
        assert "c has not enrolled" in approved.err

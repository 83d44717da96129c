"""The free memory within the limits of control groups."""

from pathlib import Path

import pytest

from murmur.protocol.system import memory


def test_the_tightest_limit_above_a_service_counts_and_cached_files_do_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    for group, limit in (("system.slice", "1000"), ("system.slice/agent.service", "max")):
        (tmp_path / group).mkdir()
        (tmp_path / group / "memory.max").write_text(f"{limit}\n")
        (tmp_path / group / "memory.stat").write_text("anon 300\nfile 650\nshmem 50\n")
    (tmp_path / "own").write_text("0::/system.slice/agent.service\n")
    monkeypatch.setattr(memory, "CGROUPS", tmp_path)
    monkeypatch.setattr(memory, "OWN_CGROUP", tmp_path / "own")
    assert memory.available_bytes() == 1000 - 300 - 50

"""A machine without the agent's folder keeps what a job reads apart from what it writes."""

from unittest.mock import Mock

from murmur.engine.machine.launchers import LaunchedRank
from murmur.engine.processes import multi_node

from ...clients.trainer.jobs import make_job


def test_the_received_local_state_is_not_the_file_that_a_custom_loop_deletes(tmp_path, monkeypatch):
    monkeypatch.setattr(multi_node, "dist", Mock())
    monkeypatch.setattr(multi_node.JobFileCopies, "_is_shared", lambda *_: False)
    place = LaunchedRank(rank=1, world=2, local=0, local_world=1, node=1, nodes=2, host="a", port=1, scratch=tmp_path)
    copies = multi_node.JobFileCopies(Mock(rank=1), place, None)

    job = copies.localize(make_job(tmp_path, own=tmp_path / "state", controls=tmp_path / "controls"))
    assert {job.model, job.own, job.controls}.isdisjoint({job.update, job.own_after})

"""A kept update goes to one round, and only to one that names it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from murmur.clients.agent.failure_report import describe
from murmur.clients.agent.late_updates import KeptUpdate, LateUpdates
from murmur.clients.agent.work_folders import WorkStore
from murmur.engine.task.job import Result
from murmur.protocol.errors import PeerError
from murmur.protocol.late_updates import rate_ratio
from murmur.protocol.messages import Assignment, Kind, LateUpdate
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout, TensorSpec, map_file, write_file

LAYOUT = Layout(
    (TensorSpec("count", "I64", ()), TensorSpec("variance", "F32", (2,)), TensorSpec("w", "F32", (2,))),
    buffers=frozenset({"count", "variance"}),
)
FIELDS = parse_recipe({"name": "t", "task": "t"}).assignment_fields
FIRST = Assignment(
    id="r.1",
    fence=1,
    run="r",
    round=1,
    attempt=1,
    kind=Kind.TRAIN,
    model="a" * 64,
    model_bytes=1,
    secure=None,
    **FIELDS,
)


class Site:
    """A site that has kept its update of round 1."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.updates = LateUpdates()
        update = self.write("update", LAYOUT.update(), count=30, variance=[-0.9, 0], w=[2, -4])
        result = Result(update=update, examples=7, steps=30, metrics={"loss": (1.0, 2.0)}, seconds=1.0)
        old = self.write("old", LAYOUT, count=0, variance=[1, -np.inf], w=[0, 0])
        (folder / "own").write_text("state")
        self.updates.keep(KeptUpdate(assignment=FIRST, model=old, result=result, local_state=folder / "own"))

    def write(self, name: str, layout: Layout, **values: Any) -> Path:
        write_file(self.folder / name, {key: np.array(value) for key, value in values.items()}, layout)
        return self.folder / name

    def ask(self, round: int, computation: str = FIRST.computation_sha256(), **changes: Any) -> Result:
        later = FIRST.model_copy(update={"id": f"r.{round}", "round": round, "model": "b" * 64} | changes)
        self.work = WorkStore(self.folder, resume=False).open(later, "digest")
        newest = self.write("newest", LAYOUT, count=10, variance=[0.3, -np.inf], w=[9, 9])
        return self.updates.result_for(later, LateUpdate(age=round - 1, computation=computation), newest, self.work)


def test_the_update_is_discounted_and_leads_buffers_towards_the_sites_values(tmp_path: Path):
    site = Site(tmp_path)
    result = site.ask(round=4)
    sent = map_file(result.update, LAYOUT.update())
    assert sent["w"].tolist() == [1, -2]
    assert sent["variance"].tolist() == pytest.approx([(0.1 - 0.3) / 2, 0])
    assert sent["count"] == (30 - 10) / 2
    assert (result.examples, result.metrics) == (7, {})
    assert site.work.local_state.read_text() == "state"


def test_parameters_follow_a_falling_learning_rate_and_buffers_do_not(tmp_path: Path):
    site = Site(tmp_path)
    for lr_factor, expected in ((0.1, [0.1, -0.2]), (10, [1, -2])):
        train = FIRST.train.model_copy(update={"lr": FIRST.train.lr * lr_factor})
        sent = map_file(site.ask(round=4, train=train).update, LAYOUT.update())
        assert sent["w"].tolist() == pytest.approx(expected)
        assert sent["count"] == 10


def test_a_schedule_counts_with_its_mean_over_each_round():
    linear = FIRST.model_copy(update={"train": FIRST.train.model_copy(update={"schedule": "linear"}), "rounds": 4})
    assert rate_ratio(linear, linear.model_copy(update={"round": 4})) == pytest.approx((1 / 8) / (7 / 8), rel=0.02)


def test_all_attempts_at_one_round_get_the_update_and_no_other_round(tmp_path: Path):
    site = Site(tmp_path)
    first_bytes = site.ask(round=3).update.read_bytes()
    assert site.ask(round=3, attempt=2).update.read_bytes() == first_bytes
    with pytest.raises(PeerError) as caught:
        site.ask(round=4)
    assert describe(caught.value, share="place")[1] == Why.LATE_UPDATE_LOST()


@pytest.mark.parametrize(
    "changes", [{"computation": "0" * 64}, {"run": "other"}, {"task": "other"}, {"kind": Kind.EVALUATE}], ids=str
)
def test_other_work_does_not_get_the_update(tmp_path: Path, changes: dict[str, Any]):
    with pytest.raises(PeerError, match="no longer has the late update"):
        Site(tmp_path).ask(round=3, **changes)

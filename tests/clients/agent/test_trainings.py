"""A kept update stays as long as its round may need it. A late one goes to one round, which must name it."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from murmur.clients.agent.failure_report import describe
from murmur.engine.task.job import Result
from murmur.protocol.errors import OperatorError, PeerError, Unavailable
from murmur.protocol.late_updates import rate_ratio
from murmur.protocol.messages import Assignment, Kind, LateUpdate, OpenRound
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout, TensorSpec, map_file, write_file

from ..conftest import Party

LAYOUT = Layout(
    (TensorSpec("count", "I64", ()), TensorSpec("variance", "F32", (2,)), TensorSpec("w", "F32", (2,))),
    buffers=frozenset({"count", "variance"}),
)
FIELDS = parse_recipe({"name": "t", "task": "digits"}).assignment_fields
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

    def __init__(self, party: Party) -> None:
        self.party = party
        party.policies["alpha"] = {"require_secure": False}
        write(party.site("alpha").models.path(FIRST), LAYOUT, count=0, variance=[1, -np.inf], w=[0, 0])
        self.first = self.trainings.open(FIRST)
        work = self.first.training.work
        write(work.update, LAYOUT.update(), count=30, variance=[-0.9, 0], w=[2, -4])
        work.local_state.write_text("state")
        work.facts.left_behind = FIRST
        work.keep(Result(update=work.update, examples=7, steps=30, metrics={"loss": (1.0, 2.0)}, seconds=1.0))

    @property
    def trainings(self):
        self.party.site("alpha")
        return self.party.trainings["alpha"]

    def ask(self, round: int, computation: str = FIRST.computation_sha256(), **changes: Any) -> Result:
        late = {"alpha": LateUpdate(age=round - 1, computation=computation)}
        later = FIRST.model_copy(update={"id": f"r.{round}", "round": round, "model": "b" * 64, "late": late} | changes)
        self.later = self.trainings.open(later)
        self.work = self.later.training.work
        newest = write(self.party.folder / "newest", LAYOUT, count=10, variance=[0.3, -np.inf], w=[9, 9])
        return self.trainings.take_late_update(later, newest, self.later.training)

    def hear(self, answer: OpenRound | None) -> None:
        def open_round(_: str) -> OpenRound:
            if answer is None:
                raise Unavailable("an outage")
            return answer

        self.trainings.ask_about_rounds(SimpleNamespace(open_round=open_round))


def write(path: Path, layout: Layout, **values: Any) -> Path:
    write_file(path, {key: np.array(value) for key, value in values.items()}, layout)
    return path


@pytest.mark.parametrize(
    ("answer", "stays"),
    [(None, True), (OpenRound(round=1, attempt=3), True), (OpenRound(round=2, attempt=1), False), (OpenRound(), False)],
)
def test_an_update_stays_until_its_round_commits_or_its_run_ends(party: Party, answer: OpenRound | None, stays: bool):
    site = Site(party)
    folder = site.first.training.work.folder
    assert folder.stat().st_mode & 0o077 == 0
    party.restart("alpha")
    site.hear(answer)
    assert folder.exists() == stays


@pytest.mark.parametrize("cause", ["none", "stop", "denial", "revocation"])
def test_the_site_withdraws_an_update_without_a_connection(party: Party, cause: str):
    site = Site(party)
    site.trainings.release(site.first)
    state = party.site("alpha")
    if cause == "stop":
        state.switch.stop("staff")
    elif cause == "denial":
        state.memory.deny_unasked(["r"])
    elif cause == "revocation":
        state.memory.refused_key = state.identity.fingerprint
    site.trainings.enforce_permission()
    assert site.first.training.work.folder.exists() == (cause == "none")


@pytest.mark.parametrize("answer", [OpenRound(round=9, attempt=1), OpenRound(), OpenRound(is_finished=True)])
def test_a_late_update_that_a_round_has_got_stays_until_the_run_has_finished(party: Party, answer: OpenRound):
    site = Site(party)
    update = site.ask(round=3).update
    site.trainings.release(site.later)
    site.hear(answer)
    assert update.exists() != answer.is_finished


def test_an_update_that_has_left_the_site_is_never_late(party: Party):
    site = Site(party)
    site.first.training.work.sent_marker.touch()
    with pytest.raises(PeerError, match="no longer has the late update"):
        site.ask(round=3)


def test_the_update_is_discounted_and_leads_buffers_towards_the_sites_values(party: Party):
    site = Site(party)
    result = site.ask(round=4)
    sent = map_file(result.update, LAYOUT.update())
    assert sent["w"].tolist() == [1, -2]
    assert sent["variance"].tolist() == pytest.approx([(0.1 - 0.3) / 2, 0])
    assert sent["count"] == (30 - 10) / 2
    assert (result.examples, result.metrics) == (7, {})
    assert site.work.local_state.read_text() == "state"


def test_parameters_follow_a_falling_learning_rate_and_buffers_do_not(party: Party):
    site = Site(party)
    for lr_factor, expected in ((0.1, [0.1, -0.2]), (10, [1, -2])):
        train = FIRST.train.model_copy(update={"lr": FIRST.train.lr * lr_factor})
        sent = map_file(site.ask(round=4, train=train).update, LAYOUT.update())
        assert sent["w"].tolist() == pytest.approx(expected)
        assert sent["count"] == 10


def test_a_schedule_counts_with_its_mean_over_each_round():
    linear = FIRST.model_copy(update={"train": FIRST.train.model_copy(update={"schedule": "linear"}), "rounds": 4})
    assert rate_ratio(linear, linear.model_copy(update={"round": 4})) == pytest.approx((1 / 8) / (7 / 8), rel=0.02)


def test_all_attempts_at_one_round_get_the_update_and_no_other_round(party: Party):
    site = Site(party)
    first_bytes = site.ask(round=3).update.read_bytes()
    assert site.ask(round=3, attempt=2).update.read_bytes() == first_bytes
    party.restart("alpha")
    site.trainings.open(FIRST)
    with pytest.raises(PeerError) as caught:
        site.ask(round=4)
    assert describe(caught.value, share="place")[1] == Why.LATE_UPDATE_LOST()


@pytest.mark.parametrize(
    "changes", [{"computation": "0" * 64}, {"run": "other"}, {"task": "other"}, {"kind": Kind.EVALUATE}], ids=str
)
def test_other_work_does_not_get_the_update(party: Party, changes: dict[str, Any]):
    with pytest.raises(PeerError, match="no longer has the late update"):
        Site(party).ask(round=3, **changes)


@pytest.mark.parametrize("name", ["update", "own"])
def test_a_result_is_not_used_if_a_power_loss_has_damaged_one_of_its_files(party: Party, name: str):
    work = Site(party).first.training.work
    assert work.result().examples == 7

    damaged = work.folder / name
    damaged.write_bytes(bytes(damaged.stat().st_size))
    assert work.result() is None


def test_a_state_whose_first_sync_has_failed_is_never_delivered(party: Party, monkeypatch: pytest.MonkeyPatch):
    work = Site(party).first.training.work
    work.checkpoint.mkdir()
    result = work.result()
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
        work.settle(result)

    assert work.checkpoint.exists()
    with pytest.raises(OperatorError, match="Input/output error"):
        work.sync_local_state()

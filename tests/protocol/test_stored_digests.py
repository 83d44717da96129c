"""Sites and simulations recognize what release 0.7.0 has stored."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from murmur.clients.agent.peer_journal import PeerJournal
from murmur.clients.site.terms import covers
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.messages import Assignment

from ..fixtures.interrupted_run import unpack
from ..vectors import make_digests as cases

VECTORS = json.loads(cases.FILE.read_text())


@pytest.mark.parametrize("name", cases.ASSIGNMENT_CHANGES)
def test_an_assignment_keeps_its_digests(name: str):
    values = cases.ASSIGNMENT | cases.ASSIGNMENT_CHANGES[name]
    assert cases.digests_of_assignment(values) == VECTORS["assignments"][name]


@pytest.mark.parametrize("name", cases.RECIPE_CHANGES)
def test_a_recipe_keeps_its_digests(name: str):
    assert cases.digests_of_recipe(cases.RECIPE | cases.RECIPE_CHANGES[name]) == VECTORS["recipes"][name]


@pytest.fixture
def site(tmp_path: Path) -> Path:
    unpack("0.7.0", tmp_path)
    return tmp_path / "a"


def read_rows(site: Path, query: str) -> list[tuple[str, ...]]:
    with closing(sqlite3.connect(site / "record.sqlite")) as record:
        return record.execute(query).fetchall()


def delivered_trainings(site: Path) -> list[Assignment]:
    rows = read_rows(site, "SELECT about FROM asked WHERE state = 'delivered'")
    assignments = [Assignment.model_validate_json(about) for (about,) in rows]
    return [assignment for assignment in assignments if assignment.trains_model]


def test_a_site_remembers_its_approvals(site: Path):
    approved_terms = dict(read_rows(site, "SELECT run, terms FROM consent WHERE state = 'approved'"))
    trainings = delivered_trainings(site)

    assert len({training.run for training in trainings}) == 2
    for training in trainings:
        assert covers(approved_terms[training.run], training, is_decided=True)


def test_a_site_refuses_an_earlier_sum_with_other_sites(site: Path):
    journal = PeerJournal(site / "work")
    trainings = delivered_trainings(site)

    assert len(trainings) == 7
    for training in trainings:
        in_another_run = training.model_copy(update={"run": "another"})
        journal.check_sum(in_another_run, ["a", "b", "c"])
        with pytest.raises(PrivacyRefusal, match="was already summed with 3 sites"):
            journal.check_sum(in_another_run, ["a", "b", "c", "d"])

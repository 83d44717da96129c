"""The first run of a study freezes its sites, but not while some are still getting ready."""

from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest

from murmur.commands.study.releases import cohort, release
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import Release, StudyView

NOW, SHA256 = datetime(2026, 1, 1, tzinfo=UTC), "a" * 64


class Coordinator:
    """Each letter is a site."""

    def __init__(self, sites: str, *, red: str = "", earlier: str = "") -> None:
        self.sites, self.red, self.earlier, self.releases = sites, red, earlier, ()

    def study(self, name: str) -> StudyView:
        return StudyView(name=name, sha256=SHA256, values={}, by="ada", published_at=NOW, releases=self.releases)

    def release_study(self, name: str, sites: list[str]) -> StudyView:
        self.releases = (Release(n=1, sites=tuple(sites), by="ada", created_at=NOW),)
        return self.study(name)

    def clients(self) -> list[Any]:
        told = {site: {"heart": {"sha256": SHA256, "red": ["age"] * (site in self.red)}} for site in self.sites}
        return [SimpleNamespace(id=site, state="active", info={"studies": told[site]}) for site in self.sites]

    def runs(self, task: str) -> list[Any]:
        strategy, sites = SimpleNamespace(name="study.statistics"), SimpleNamespace(clients=self.earlier)
        return [SimpleNamespace(version=2, recipe=SimpleNamespace(strategy=strategy, cohort=sites))]


def test_the_first_run_waits_for_all_sites_and_later_ones_are_left_out(capsys: pytest.CaptureFixture[str]):
    coordinator: Any = Coordinator("abcd", red="d")
    with pytest.raises(OperatorError, match=r"not ready: d\. The first run freezes"):
        cohort(coordinator, "heart")
    coordinator.red = ""
    assert cohort(coordinator, "heart") == (*"abcd",)
    coordinator.sites += "e"
    assert cohort(coordinator, "heart") == (*"abcd",)
    printed = capsys.readouterr()
    assert "not in release 1: e." in printed.err and not printed.out  # --json stays valid


def test_the_sites_of_results_without_a_release_become_the_first_one():
    coordinator: Any = Coordinator("abcd", earlier="abc")
    assert cohort(coordinator, "heart") == (*"abc",)
    coordinator.red = "c"
    with pytest.raises(OperatorError, match="c: doesn't fit: age"):
        cohort(coordinator, "heart")


def test_a_release_has_the_sites_that_are_ready():
    coordinator: Any = Coordinator("abcd", red="d")
    assert release(coordinator, "heart").sites == (*"abc",)
    with pytest.raises(OperatorError, match="x: does not take part"):
        release(coordinator, "heart", "abx")
    coordinator.red = "cd"
    with pytest.raises(OperatorError, match="2 sites are ready, 3 are needed"):
        release(coordinator, "heart")

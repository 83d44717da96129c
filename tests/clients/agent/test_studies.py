"""A site's table is checked before each run, by the agent itself."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from murmur.clients.agent import studies as module
from murmur.clients.agent.studies import SiteStudies, TableReport
from murmur.clients.settings import parse_settings
from murmur.clients.site.study_assessment import assessment
from murmur.clients.site.study_reports import reports
from murmur.protocol.errors import ContractViolated, NotAllowed
from murmur.protocol.messages import Assignment
from murmur.protocol.studies import SiteStudy
from murmur.studies.site import StudyTable
from murmur.tables.study import load_study

STUDY = 'name = "heart"\n[columns]\nage = { range = [18, 110] }\nsex = { categories = ["f", "m"] }\n'


@pytest.fixture
def studies(tmp_path: Path) -> SiteStudies:
    (tmp_path / "study.toml").write_text(STUDY)
    (tmp_path / "map.toml").write_text('study = "study.toml"\ntable = "t.csv"\n')
    (tmp_path / "t.csv").write_text("age,sex\n61,f\n47,m\n33,f\n")
    about = {"name": "a", "coordinator": "https://c", "tasks": {"heart": {"study": "map.toml"}}}
    return SiteStudies(parse_settings(about, tmp_path))


def asked(sha256: str) -> Assignment:
    """An assignment, as far as it is looked at."""
    return cast(Assignment, cast(Any, SimpleNamespace(task="heart", custom=SimpleNamespace(options={"study": sha256}))))


@pytest.mark.release
def test_a_run_with_another_dictionary_is_refused_and_so_is_a_table_that_no_longer_fits(
    studies: SiteStudies, tmp_path: Path
):
    accepted = load_study(tmp_path / "study.toml").sha256
    studies.check(asked(accepted))
    assert studies.summaries() == {"heart": SiteStudy(sha256=accepted)}
    with pytest.raises(
        NotAllowed, match=f"the run has the dictionary {'a' * 12}, this site has accepted {accepted[:12]}"
    ):
        studies.check(asked("a" * 64))
    (tmp_path / "t.csv").write_text("age,sex\n611,f\n47,m\n33,f\n")
    studies.check(asked(accepted))
    table = StudyTable(tmp_path / "map.toml")
    about = load_study(tmp_path / "study.toml")
    assert table.rows(about.part(["sex"]))[1]["sex"].tolist() == [0, 1, 0]  # a red column only stops runs that need it
    with pytest.raises(ContractViolated, match="age: does not fit the study") as refused:
        table.rows(about)
    assert "611" not in str(refused.value.facts["public"])


def test_a_table_is_read_again_only_if_a_file_has_changed(
    studies: SiteStudies, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    read = list[Path]()

    def check(path: Path) -> tuple[SiteStudy, TableReport]:
        read.append(path)
        return SiteStudy(), TableReport()

    monkeypatch.setattr(module, "_check", check)
    studies.summaries()
    studies.summaries()
    assert len(read) == 1
    (tmp_path / "study.toml").write_text(STUDY + "# changed\n")
    studies.summaries()
    assert len(read) == 2


@pytest.mark.parametrize(
    ("settings", "changed"),
    [
        ('[columns]\nage = { from = "age", unit = "years", confirmed = true }', []),
        ('[columns]\nage = { guess = "by its name" }', []),
        ('encoding = "utf-8"', []),
        ('[columns]\nage = { unit = "months" }', ["age"]),
        ('[columns]\nage = { from = "age_at_discharge" }', ["age"]),
        ('[columns]\nsex = { values = { f = "m", m = "f" } }', ["sex"]),
        ('rows = "joined"', ["age", "sex"]),
    ],
)
def test_a_digest_changes_with_the_meaning_of_a_mapping(
    studies: SiteStudies, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: str, changed: list[str]
):
    monkeypatch.setattr(module, "_check", lambda path: (SiteStudy(sha256="a" * 64), TableReport()))
    (tmp_path / "study.toml").write_text(STUDY.replace("range", 'unit = "years", range'))
    before = studies.mappings()["heart"]
    with (tmp_path / "map.toml").open("a") as file:
        file.write(settings)
    after = studies.mappings()["heart"]
    assert [name for name in ("age", "sex") if before[name] != after[name]] == changed


def test_digests_survive_a_restart_and_differ_between_sites_with_one_mapping(
    studies: SiteStudies, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(module, "_check", lambda path: (SiteStudy(sha256="a" * 64), TableReport()))
    about = {"name": "a", "coordinator": "https://c", "tasks": {"heart": {"study": str(tmp_path / "map.toml")}}}
    digests = studies.mappings()
    assert SiteStudies(parse_settings(about, tmp_path)).mappings() == digests
    other_site = SiteStudies(parse_settings(about, tmp_path / "other")).mappings()
    assert not {*other_site["heart"].values()} & {*digests["heart"].values()}


@pytest.mark.release
def test_the_sites_own_page_shows_mapping_and_report(studies: SiteStudies, tmp_path: Path):
    (tmp_path / "map.toml").write_text(
        'study = "study.toml"\ntable = "t.csv"\n[columns]\nsex = { from = "Geschlecht", values = { w = "f" } }\n'
    )
    (tmp_path / "t.csv").write_text("age,Geschlecht\n611,w\n47,m\n33,w\n")
    (found,) = reports({"heart": tmp_path / "map.toml"}, studies)
    age, sex = found.columns
    assert (found.table, sex.source_name, sex.codes, sex.status) == ("t.csv", "Geschlecht", "w = f", ("Fits", "ok"))
    assert age.status == ("Does not fit", "bad") and "611 is outside 18 to 110" in age.message
    (tmp_path / "t.csv").unlink()
    (found,) = reports({"heart": tmp_path / "map.toml"}, studies)
    assert "cannot read" in found.problem and not found.columns


def test_a_database_is_checked_again_until_it_fits(
    studies: SiteStudies, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    (tmp_path / "map.toml").write_text(f'study = "study.toml"\ntable = "sqlite:///{tmp_path}/t.db"\n')
    answers = iter([SiteStudy(), SiteStudy(sha256="a" * 64)])
    monkeypatch.setattr(module, "_check", lambda path: (next(answers), TableReport()))
    monkeypatch.setattr(module, "RETRY_S", 0)
    assert [studies.summaries()["heart"].ready for _ in range(3)] == [False, True, True]


def test_a_category_that_a_site_lacks_is_yellow_only_there(studies: SiteStudies, tmp_path: Path):
    (tmp_path / "t.csv").write_text("age,sex\n61,f\n47,f\n33,f\n")
    assert studies.report("heart").columns["sex"][0] == "yellow" and studies.summaries()["heart"].yellow == ()


@pytest.mark.usefixtures("studies")
def test_the_assessment_and_the_table_have_the_sites_own_limits(tmp_path: Path):
    about = {"name": "a", "coordinator": "https://c", "tasks": {"heart": {"study": "map.toml"}}}
    default = dict(assessment(parse_settings(about, tmp_path)))
    assert "Columns: age, sex." in default["Study heart"] and "leave out a few more" in default["Study heart"]
    settings = parse_settings(about | {"policy": {"min_people": 11, "require_padding": True}}, tmp_path)
    strict, table = (
        dict(assessment(settings)),
        StudyTable(tmp_path / "map.toml", **module.table_options(settings, "heart")),
    )
    assert "leave out a few more" in strict["Study heart"] and "fewer than 11 people" in strict["Thresholds"]
    assert (table.min_people, table.pads, table.totals_agreed) == (11, True, False) and table.memory

"""No change of a mapping or of its dictionary alters a study's values unseen."""

from html.parser import HTMLParser
from pathlib import Path

import pytest
from starlette.datastructures import FormData

from murmur.clients.site.mapping_form import mapping_form, save_mapping
from murmur.clients.site.page_content import now
from murmur.clients.site.study_reports import StudyReport, accept
from murmur.protocol.errors import BadRequest
from murmur.tables.check import ColumnCheck, check_site
from murmur.tables.study import load_mapping, load_study
from murmur.web.pages.rendering import environment
from murmur.web.text.form_errors import with_mapping_labels

STUDY = """
name = "heart"
[columns]
sex = { categories = [1, 2], labels = { 1 = "Male", 2 = "Female" } }
angina = { type = "yes/no" }
ill = { type = "yes/no" }
cholesterol = { unit = "mmol/L", range = [1, 20] }
"""
TABLE = "sex,angina,ill,cholesterol\n1,1,no,5\n1,2,yes,6\n2,1,yes,7\n"


class Fields(HTMLParser):
    """What a browser sends of a form, by the ids of its fields."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.by_id: dict[str, tuple[str, str]] = {}
        self._select: dict[str, str] = {}
        self.feed(page)

    def handle_starttag(self, tag: str, attrs: list) -> None:
        own = dict(attrs)
        if tag == "input" and (own.get("type") != "checkbox" or "checked" in own):
            self.by_id[own.get("id", str(len(self.by_id)))] = (own["name"], own.get("value", "on"))
        elif tag == "select":
            self._select = own
        elif tag == "option" and ("selected" in own or self._select["id"] not in self.by_id):
            self.by_id[self._select["id"]] = (self._select["name"], own["value"])


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "study.toml").write_text(STUDY)
    (tmp_path / "t.csv").write_text(TABLE)
    columns = "sex = {}\nangina = {}\nill = { confirmed = true }\ncholesterol = {}\n"
    (tmp_path / "map.toml").write_text(f'study = "study.toml"\ntable = "t.csv"\n[columns]\n{columns}')
    return tmp_path / "map.toml"


def submit(path: Path, changes: dict[str, str]) -> dict[str, ColumnCheck]:
    """Save the page's form with other values in the fields with these ids, and return the table's checks."""
    frame = {"account": None, "path": "", "name": "", "again": "", "known": False, "saved": False}
    report = StudyReport(name="heart", mapping="")
    page = (
        environment()
        .get_template("site_mapping.html")
        .render(form=mapping_form(path), report=report, now=now(), **frame)
    )
    fields = Fields(page.partition('<form class="mapping"')[2].partition("</form>")[0]).by_id
    fields |= {id: (fields[id][0], value) for id, value in changes.items()}
    save_mapping(path, FormData([*fields.values()]))
    return checks_of(path)


def checks_of(path: Path) -> dict[str, ColumnCheck]:
    _, checks = check_site(load_mapping(path), load_study(path.with_name("study.toml")))
    return {check.name: check for check in checks}


def test_codes_that_the_study_also_has_can_be_swapped(path: Path) -> None:
    checks = submit(path, {"0.value.1": "2", "0.value.2": "1", "1.value.1": "no", "1.value.2": "yes"})
    assert checks["sex"].values == ["2", "2", "1"]
    assert checks["angina"].values == ["no", "yes", "no"]
    assert submit(path, {})["sex"].values == ["2", "2", "1"]


def test_saving_the_form_as_it_is_adds_no_replacement_and_keeps_a_tick(path: Path) -> None:
    submit(path, {})
    columns = load_mapping(path).columns
    assert [source.values for source in columns.values()] == [{}] * 4
    assert columns["ill"].confirmed


def test_one_column_for_two_variables_is_yellow_and_a_changed_match_loses_its_tick(path: Path) -> None:
    checks = submit(path, {"1.value.1": "no", "1.value.2": "yes", "2.from": "sex"})
    assert not load_mapping(path).columns["ill"].confirmed
    assert (checks["sex"].level, checks["sex"].message) == ("yellow", "the same column of the table also serves ill")


def test_a_new_unit_in_the_dictionary_converts_the_sites_values(path: Path) -> None:
    new = path.with_name("new.toml")
    new.write_text(STUDY.replace('"mmol/L", range = [1, 20]', '"g/L", range = [0.3, 20]'))
    accept(path, load_study(new))
    assert checks_of(path)["cholesterol"].values == pytest.approx([1.93, 2.32, 2.71], abs=0.01)


@pytest.mark.parametrize(
    ("changes", "keeps_tick"), [({}, True), ({"3.unit": "mg/dL"}, False), ({"3.times": "2"}, False)]
)
def test_another_unit_or_factor_loses_the_tick(path: Path, changes: dict[str, str], keeps_tick: bool) -> None:
    path.write_text(path.read_text().replace("cholesterol = {}", "cholesterol = { confirmed = true }"))
    submit(path, changes)
    assert load_mapping(path).columns["cholesterol"].confirmed is keeps_tick


def test_a_factor_of_zero_is_refused(path: Path) -> None:
    with pytest.raises(BadRequest, match="would make every value 0"):
        submit(path, {"3.times": "0"})


def test_a_wrong_unit_is_not_blamed_on_decimal_commas(path: Path) -> None:
    path.with_name("t.csv").write_text('sex,angina,ill,cholesterol\n1,no,no,"5,2"\n2,no,yes,6\n')
    check = submit(path, {"3.unit": "mg/dL"})["cholesterol"]
    assert check.level == "red" and "mixed" not in check.message


def test_a_dictionary_that_swaps_two_labels_makes_the_column_yellow(path: Path) -> None:
    new = path.with_name("new.toml")
    new.write_text(STUDY.replace("Male", "X").replace("Female", "Male").replace('"X"', '"Female"'))
    accept(path, load_study(new))
    assert checks_of(path)["sex"].level == "yellow"
    assert "other codes for Male, Female" in checks_of(path)["sex"].message


def test_messages_name_the_forms_fields_and_not_the_files_keys() -> None:
    assert with_mapping_labels("set unit = 'mg/dL' in map.toml") == "set “Unit in your table: mg/dL”"
    assert with_mapping_labels("none is similar: set from = …") == "none is similar: set “In your table”"

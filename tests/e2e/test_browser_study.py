"""A study's lead with only a browser gets from an empty coordinator to a downloaded report."""

import csv
import io
import shutil
import zipfile
from pathlib import Path

import pytest

from murmur.client import Client, find_access

from ..command import murmur
from .sites import begun, enroll_arguments

pytestmark = pytest.mark.release

playwright = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
CHROMIUM = shutil.which("chromium")
EXAMPLE = Path(__file__).parents[2] / "examples" / "study"
TABLES = {"london": "london.xlsx", "berlin": "berlin.csv", "lyon": "lyon.csv"}


@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_upload_publish_invite_release_ask_download(tmp_path: Path):
    with begun(tmp_path, "") as sites, Client(find_access(sites.data)) as api, playwright.sync_playwright() as p:
        page = p.chromium.launch(executable_path=CHROMIUM).new_page(base_url=api.url, ignore_https_errors=True)
        page.set_default_timeout(300_000)

        def press(name: str) -> None:
            page.get_by_role("button", name=name).click()

        def follow(name: str) -> None:
            page.get_by_role("link", name=name, exact=True).click()

        def answer() -> str:
            press("Ask the sites")
            page.locator("h1:is([data-state=finished], [data-state=failed]), .note.bad").first.wait_for()
            assert not page.locator(".note.bad").all_inner_texts()
            text = page.inner_text(".answer")
            follow("Back to the study")
            return text

        page.goto(api.add_user("lead", "admin"))
        press("Sign in as")
        follow("Studies")
        page.get_by_label("Dictionary").set_input_files(EXAMPLE / "redcap_dictionary.csv")
        press("Upload")
        assert page.get_by_label("Unit chol").input_value() == "mmol/L"
        assert page.get_by_label("Event ill").input_value() == "yes"
        page.get_by_label("Name", exact=True).fill("heart")
        page.get_by_label("Outcome").select_option("ill")
        press("Publish")

        for name, table in TABLES.items():
            page.get_by_text("Invite a site…").click()
            page.get_by_label("Name of the site").fill(name)
            press("Invite")
            enroll = enroll_arguments(page.inner_text("#join"))
            assert not murmur(*enroll, "--dir", tmp_path / name, "--table", EXAMPLE / table).code
            assert not murmur("client", "map", "--dir", tmp_path / name).code
            page.get_by_role("link", name="Show new entries").click()
            press(f"Approve {name}")
            sites.start_agent(name)
            follow("Studies")
            follow("heart")
        page.get_by_text("ready", exact=True).nth(2).wait_for()
        page.get_by_text("New release…").click()
        press("Make the release")

        follow("Describe")
        page.get_by_label("Group by").select_option("ill")
        assert "Standardized difference" in answer()
        for column in ("Age (age)", "Sex (sex)"):
            page.get_by_role("checkbox", name=column).check()
        page.get_by_label("Filter").fill("age >= 45")
        assert "Sex: Male" in answer()

        with page.expect_download() as download:
            follow("Report with all files")
        with zipfile.ZipFile(download.value.path()) as report:
            assert {"report.html", "report.docx", "questions.toml", "2-flow.svg"} <= {*report.namelist()}
            estimates = [*csv.DictReader(io.StringIO(report.read("2-values.csv").decode()))]
        assert {run.created_by for run in api.runs()} == {"lead"}
        fit = api.study("heart").fit("ill ~ age + sex", where="age >= 45")
        assert [float(row["coefficient"]) for row in estimates] == pytest.approx(
            [one.coefficient for one in fit.estimates], rel=1e-9
        )

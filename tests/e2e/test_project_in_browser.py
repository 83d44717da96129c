"""An admin carries a project in Chromium. After the installation, the sites' staff only accept code."""

import re
import shutil
from pathlib import Path

import pytest

from ..bubblewrap import needs_bubblewrap
from ..scripts import write
from .project import NAMES, SCRIPT, WIDER, Project, new_project

playwright = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
CHROMIUM = shutil.which("chromium")
pytestmark = [
    pytest.mark.slow,
    needs_bubblewrap,
    pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed"),
]


class Team:
    """The admin's page, and that of each site."""

    def __init__(self, project: Project, browser) -> None:
        self.project = project
        self.page = browser.new_page(ignore_https_errors=True)
        (link,) = re.findall(r"https://\S+/login\S+", (project.sites.folder / "server.log").read_text())
        self.page.goto(link)
        self.page.get_by_role("button", name="Sign in as").click()
        self.site_pages = {name: browser.new_page() for name in NAMES}

    def open(self, path: str) -> None:
        self.page.goto("/".join(self.page.url.split("/")[:3]) + path)

    def upload(self, source: str) -> None:
        self.page.set_input_files("#f-script", write(self.project.sites.folder, source))

    def start(self) -> str:
        self.page.get_by_role("button", name="Review estimate").click()
        self.page.get_by_role("button", name="Start this run").click()
        return self.project.newest().id

    def accept_code(self) -> None:
        for name, page in self.site_pages.items():
            page.goto(self.project.staff(name, "site").out.strip())
            page.get_by_role("link", name="Review it").click()
            playwright.expect(page.locator("[name=open]:checked + code")).to_have_text(["lr", "epochs"])
            page.get_by_role("button", name="Accept").click()

    def clone(self, run: str) -> None:
        self.open(f"/runs/{run}")
        self.page.get_by_role("link", name="Clone run").click()

    def promote(self, run: str) -> None:
        self.open(f"/runs/{run}/versions/2")
        self.page.get_by_text("Promote", exact=True).click()
        self.page.fill("#alias", "production")
        self.page.get_by_role("button", name="Promote version 2").click()


def test_an_admin_changes_the_rate_and_the_script_compares_promotes_and_rolls_back(tmp_path: Path):
    with new_project(tmp_path) as project, playwright.sync_playwright() as browsers:
        project.open_to_offers()
        team = Team(project, browsers.chromium.launch(executable_path=CHROMIUM))
        page = team.page
        main = playwright.expect(page.locator("main"))

        team.open("/runs/new")
        page.fill("#f-name", "risk")
        page.fill("[name='strategy.name']", "fedavg")
        team.upload(SCRIPT)
        first = team.start()
        team.accept_code()
        project.finished(first)
        assert project.sum_of_rates(first) == 1.0

        team.clone(first)
        playwright.expect(page.locator("[name='args.lr']")).to_have_attribute("placeholder", "0.5")
        playwright.expect(page.locator("[name='train.lr'], [name='args.data']")).to_have_count(0)
        page.fill("[name='args.lr']", "0.3")
        slower = team.start()
        project.finished(slower)
        assert project.sum_of_rates(slower) == 0.6
        team.open(f"/runs/compare?id={first}&id={slower}")
        playwright.expect(page.locator("tr", has_text="args.lr").locator("td")).to_have_text(["0.5", "0.3"])
        team.promote(slower)

        team.clone(slower)
        team.upload(WIDER)
        wider = team.start()
        team.accept_code()
        project.finished(wider)
        assert project.sum_of_rates(wider) == 0.6
        assert project.weights(wider)["0.bias"].shape == (8,)

        team.open(f"/runs/{wider}/versions/2")
        page.get_by_text("Evaluate…").click()
        page.select_option("#against", label="production")
        page.get_by_role("button", name="Evaluate version 2").click()
        (started,) = project.client.evaluations(project.client.version(wider).sha256)
        paired = project.client.evaluation(started.run, timeout_s=200)
        accuracies = [project.client.version(run).metrics["accuracy"] for run in (wider, slower)]
        assert paired.pooled.differences[1].value == pytest.approx(accuracies[0] - accuracies[1], abs=1e-4)

        team.open(f"/runs/{wider}/versions/2")
        page.get_by_role("link", name="production", exact=True).click()
        page.locator("tr", has_text="code").get_by_role("link").last.click()
        main.to_contain_text("Linear(2, 8)")

        team.promote(wider)
        assert project.client.version("risk@production").run == wider
        team.open("/models/named/risk")
        page.locator("summary", has_text="Roll back").click()
        page.get_by_role("button", name="Roll back production").click()
        assert project.client.version("risk@production").run == slower

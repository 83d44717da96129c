"""After a script's runs have ended in every way, all pages of the dashboard and of each site work."""

import re
from pathlib import Path

import httpx
import pytest

from ..web.harness import OWN
from ..web.links import follow_every_link
from ..web.markup import text_of
from .project import NAMES, Project, new_project

pytestmark = pytest.mark.slow


def dashboard_pages(project: Project) -> dict[str, str]:
    (link,) = re.findall(r"https://\S+/login\S+", (project.sites.folder / "server.log").read_text())
    address = httpx.URL(link)
    with httpx.Client(base_url=address.join("/"), headers=OWN, verify=False, trust_env=False) as browser:
        browser.post("/login", data=dict(address.params))
        return follow_every_link(browser)


def site_pages(project: Project, name: str) -> dict[str, str]:
    link = httpx.URL(project.staff(name, "site").out.strip())
    with httpx.Client(base_url=link.join("/"), trust_env=False) as browser:
        browser.get(link)
        return follow_every_link(browser)


def ended(project: Project, *words: str) -> str:
    assert project.admin("run", "start", project.sites.recipe, *words).code == 0
    run = project.newest().id
    project.sites.until(lambda: project.client.run(run).run.over, "the run's end")
    return run


def test_every_link_leads_to_a_page_after_finished_failed_denied_and_deleted_runs(tmp_path: Path) -> None:
    with new_project(tmp_path) as project:
        project.install()
        deleted = project.train().id
        finished = project.train("--init", deleted, "--rounds", "1").id
        failed = ended(project, "--set", "args.lr=1e38")
        for run in (deleted, finished):
            assert project.admin("model", "promote", run, "--as", "production").code == 0
        assert project.admin("run", "delete", deleted, "--force").code == 0

        with (tmp_path / "a" / "client.toml").open("a") as settings:
            settings.write("\n[policy]\nask = true\n")
        assert project.admin("run", "start", project.sites.recipe, "--set", "args.lr=0.2").code == 0
        denied = project.newest().id
        project.sites.until(lambda: project.staff("a", "deny", denied).code == 0, "the request")
        project.sites.until(lambda: project.client.run(denied).run.over, "the denial")

        dashboard = dashboard_pages(project)
        states = {run: project.client.run(run).run.state for run in (finished, failed, denied)}
        assert states == {finished: "finished", failed: "failed", denied: "failed"}
        assert {f"/runs/{run}/{tab}" for run in states for tab in ("sites", "events", "recipe")} <= dashboard.keys()
        assert f"{deleted}@2, deleted" in text_of(dashboard["/models/named/risk"])
        assert "Retry with args.lr = 0.01" in text_of(dashboard[f"/runs/{failed}"])
        assert "epochs 1 of 2" in text_of(dashboard[f"/runs/{finished}/versions/1"])

        for name in NAMES:
            pages = site_pages(project, name)
            assert {"/sent", *(f"/runs/{run}" for run in (deleted, finished, failed))} <= pages.keys()
        assert "Denied" in text_of(site_pages(project, "a")["/"])

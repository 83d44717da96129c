"""An admin with only a browser gets from an empty coordinator to a downloaded model, with three real hospitals."""

import re
import shutil
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from murmur.client import Client, find_access
from murmur.clients.site.record import FILE, Record

from ..command import murmur
from .sites import begun, enroll_arguments

pytestmark = pytest.mark.slow

playwright = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
CHROMIUM = shutil.which("chromium")
HOSPITALS = Path(__file__).parents[2] / "examples" / "hospitals"
POLICIES = {"cleveland": "create_models = false", "hungarian": "", "va": ""}


@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_invite_approve_start_watch_promote_download(tmp_path: Path):
    recipe, task = 'name = "again"\ntask = "heart"\nrounds = 1\nseed = 0\n', f"{HOSPITALS}/task.py:Heart"
    with begun(tmp_path, recipe) as sites, Client(find_access(sites.data)) as api, playwright.sync_playwright() as p:
        page = p.chromium.launch(executable_path=CHROMIUM).new_page(base_url=api.url, ignore_https_errors=True)
        page.set_default_timeout(300_000)

        def press(name: str) -> None:
            page.get_by_role("button", name=name).click()

        page.goto(api.add_user("second-admin", "admin"))
        press("Sign in as")
        page.get_by_role("link", name="Invite the first one").click()
        for name, policy in POLICIES.items():
            page.get_by_label("Name of the site").fill(name)
            press("Invite")
            data = f"data={HOSPITALS}/data/processed.{name}.data"
            command = enroll_arguments(page.inner_text("#join"))
            assert not murmur(
                *command, "--dir", tmp_path / name, "--task", f"heart={task}", "--option", f"heart.{data}"
            ).code
            with (tmp_path / name / "client.toml").open("a") as settings:
                settings.write(f"\n[policy]\n{policy}\n")
            page.get_by_role("link", name="Show new entries").click()
            press(f"Approve {name}")
            sites.start_agent(name)
        page.goto("/runs/new")
        page.locator("#f-name").fill("heart")
        page.locator("#f-rounds").fill("2")
        press("Review estimate")
        press("Start this run")
        page.locator("h1[data-state=finished]").wait_for()
        page.get_by_role("link", name="Promote version").click()
        page.get_by_label("Alias").fill("production")
        press("Promote version")
        page.get_by_role("link", name=re.compile(r"^Version \d")).first.click()
        with page.expect_download() as download:
            page.get_by_role("link", name="Download, ").click()
        assert load_file(download.value.path())["layers.2.weight"].shape == (1, 16)

        first = api.lineage(api.aliases()[0].version.run, 0)
        assert first.creator in ("hungarian", "va")
        record = Record(tmp_path / first.creator / FILE)
        sent = [(m.sha256, m.masked, m.bytes) for m in record.outgoing.sent() if m.kind == "model"]
        record.close()
        assert sent == [(first.version.sha256, False, first.version.bytes)]

        # The command makes the same model, whether a site creates it or the command's own machine.
        for how in ((), ("--task", task, "--option", data)):
            assert not murmur("run", "start", sites.recipe, *how, "--watch", "--data", sites.data).code
            again = api.lineage(api.runs(limit=1)[0].id, 0)
            assert (again.version.sha256, again.code) == (first.version.sha256, first.code)

"""Real processes: four masked hospitals accept offered code in Chromium, first each itself and then through one."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from murmur.clients.identity import load_identity

from ..bubblewrap import needs_bubblewrap
from ..command import murmur
from .sites import Sites, begun

playwright = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
CHROMIUM = shutil.which("chromium")
pytestmark = [
    pytest.mark.release,
    needs_bubblewrap,
    pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed"),
]

EXAMPLE = Path(__file__).parents[2] / "examples" / "hospitals"
REVIEWER, *OTHERS = HOSPITALS = ("cleveland", "hungarian", "va")
RECIPE = """
name = "heart"
task = "heart"
description = "A wider model"
rounds = 2
seed = 0
train = {batch_size = 16, lr = 0.1}
cohort = {min = 3, attempts = 1}
"""


def data_of(hospital: str) -> Path:
    return EXAMPLE / "data" / f"processed.{hospital}.data"


def write_model(folder: Path, hidden: int) -> str:
    folder.mkdir()
    shutil.copy(EXAMPLE / "records.py", folder)
    (folder / "task.py").write_text((EXAMPLE / "task.py").read_text().replace("int = 16", f"int = {hidden}"))
    return f"{folder}/task.py:Heart"


def start(sites: Sites, *options: str) -> dict:
    done = murmur("run", "start", sites.recipe, "-o", f"data={data_of('va')}", "--data", sites.data, *options)
    assert not done.code, done.err
    return sites.told("run", "list")[0]


def final_model(sites: Sites, run: dict) -> np.ndarray:
    done = murmur("run", "watch", run["id"], "--timeout", "150", "--data", sites.data)
    assert not done.code, done.out
    file = sites.folder / run["id"]
    murmur("model", "pull", run["id"], "--out", file, "--data", sites.data)
    return np.concatenate([tensor.ravel() for tensor in load_file(file).values()])


def test_hospitals_accept_offers_and_keep_them(tmp_path: Path):
    wider, widest = write_model(tmp_path / "wider", 32), write_model(tmp_path / "widest", 64)
    with begun(tmp_path, RECIPE) as sites, playwright.sync_playwright() as p:
        for name in HOSPITALS:
            home = sites.enroll(name, "--task", f"manual={wider}", "--option", f"manual.data={data_of(name)}")
            assert not murmur("client", "task", "open", "heart", "--data", data_of(name), "--dir", home).code
            sites.join(name)
        manual_model = final_model(sites, start(sites, "--task", wider, "--set", "task=manual"))

        first = start(sites, "--offer", wider)
        sites.until(lambda: len(sites.told("run", "show", first["id"])["waits"]) == 3, "three waiting sites")
        assert "not accepted the offered code yet" in murmur("run", "show", first["id"], "--data", sites.data).out
        browser = p.chromium.launch(executable_path=CHROMIUM)
        pages = {name: browser.new_page() for name in HOSPITALS}
        for name, page in pages.items():
            page.goto(murmur("client", "site", "--dir", tmp_path / name).out.strip())
            page.get_by_role("link", name="Review it").click()
            for text in ("A wider model", "numpy, torch", "int = 32"):
                playwright.expect(page.locator("main")).to_contain_text(text)
            page.get_by_role("button", name="Accept").click()
        assert np.abs(final_model(sites, first) - manual_model).max() < 1e-6
        pages[REVIEWER].get_by_text("Check with this site's data").first.wait_for()

        reviewer_key = load_identity(tmp_path / REVIEWER / "identity.pem").fingerprint
        for page in map(pages.get, OTHERS):
            page.get_by_role("link", name="Policy").click()
            page.evaluate("document.querySelectorAll('details').forEach(details => details.open = true)")
            page.fill("[name=trusted]", f"{REVIEWER} = {reviewer_key}")
            page.fill("[name=code_reviewers]", REVIEWER)
            page.get_by_role("button", name="Save", exact=True).click()
            page.wait_for_url("**/policy?saved")

        second = start(sites, "--offer", widest, "--set", "rounds=1")
        page = pages[REVIEWER]
        page.get_by_role("link", name="This site").last.click()
        page.get_by_role("link", name="Review it").click()
        playwright.expect(page.locator(".added, .removed")).to_have_count(4)
        page.get_by_role("button", name="Accept").click()
        assert len(final_model(sites, second)) > len(manual_model)

        # The first model's weights don't fit the newest code.
        evaluation = sites.told("model", "evaluate", f"{first['id']}@2")
        assert evaluation["state"] == "finished" and not evaluation["other_code"]
        assert first["recipe"]["task_sha256"] in murmur("model", "card", first["id"], "--data", sites.data).out

        for code, is_other in ((wider, False), (widest, True)):
            export = ("model", "export", f"{first['id']}@2", "--bf16", "--out", tmp_path / f"export-{is_other}")
            assert ("is not the code" in murmur(*export, "--task", code, "--data", sites.data).err) == is_other

        audit_log = murmur("audit", "log", "--data", sites.data, "--json").out
        assert (audit_log.count("code offered"), audit_log.count("code accepted")) == (2, 2 * len(HOSPITALS))
        receipt = json.loads(murmur("client", "receipt", "--dir", tmp_path / "va").out)
        assert [decision["reviewer"] for decision in receipt["code_decisions"]] == ["", REVIEWER]

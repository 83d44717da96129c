"""The coordinator gets a script's shared values and first model from real agents. Nobody has a sample."""

import re
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from murmur import Client, load_shared
from murmur.client import find_access
from murmur.clients.site.record import FILE, Record
from murmur.protocol.reasons import Why

from ..bubblewrap import needs_bubblewrap
from ..cards import predict_function
from ..command import Done, murmur
from ..scripts import WHOLE_JOB, write, write_patients
from .sites import Sites, begun

pytestmark = pytest.mark.release

NAMES = "abc"
OWN_BIAS = WHOLE_JOB.replace("optimizer =", "model.bias.data += x.mean()\noptimizer =")


class Federation:
    def __init__(self, sites: Sites, api: Client) -> None:
        self.sites = sites
        self.api = api
        self.files = write_patients(sites.folder / "files")
        self.script = sites.folder / "train.py"

    def install(self, source: str, **policies: str) -> None:
        self.script.write_text(source)
        for name, file in zip(NAMES, self.files, strict=True):
            self.sites.enroll(name, "--task", f"ages={self.script}", "--option", f"ages.data={file}")
            self.sites.join(name, policy=policies.get(name, ""))
        self.wait_for_agents()

    def wait_for_agents(self) -> None:
        self.sites.until(lambda: all(site.info.get("code") for site in self.api.clients()), "the agents")

    def start(self, *options: str | Path) -> Done:
        return murmur("run", "start", self.script, "--watch", "--timeout", "400", "--data", self.sites.data, *options)

    def values(self) -> dict:
        file = self.sites.folder / "model.safetensors"
        self.api.pull(self.api.version(self.api.runs()[0].id).sha256, file)
        return load_shared(file)


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[Federation]:
    with begun(tmp_path, "") as sites, Client(find_access(sites.data)) as api:
        yield Federation(sites, api)


def test_a_command_starts_a_script_that_does_not_run_on_its_machine(federation: Federation):
    federation.install(WHOLE_JOB, b="create_models = false")
    done = federation.start()
    assert done.code == 0, done.out
    assert "The sites will prepare the run, because train.py lacks patients.csv here." in done.err
    assert "Computed from all sites' sums: classes, scaler" in done.err
    assert "has failed" not in done.err
    assert re.search(r"round (\d+) of \1 committed", done.out) and "accuracy" in done.out
    assert federation.values()["scaler"].mean_ == pytest.approx([49.5])

    again = federation.start()
    assert again.code == 0 and "keeps the shared values" in again.err
    assert [run.name for run in federation.api.runs()] == ["ages", "ages", "ages-shared"]


def test_a_first_model_that_describes_its_site_stays_there_and_each_remedy_works(federation: Federation):
    federation.install(OWN_BIAS)
    refused = federation.start()
    assert refused.code and re.search(
        "First failure at .: the sites' first models differ in the tensor bias", refused.out
    )
    assert not federation.api.runs()[0].has_model
    for name in NAMES:
        with closing(Record(federation.sites.folder / name / FILE)) as record:
            kinds = {kind for (kind,) in record.file.read("SELECT kind FROM sent")}
        assert "preparation" in kinds and "model" not in kinds

    weights = federation.sites.folder / "weights.safetensors"
    save_file({"weight": torch.zeros(3, 1), "bias": torch.zeros(3)}, weights)
    done = federation.start("--init", weights, "--", federation.files[1])
    assert done.code == 0 and "first model created from the chosen one" in done.out
    assert federation.values()["scaler"].mean_ == pytest.approx([49.5])

    federation.sites.end("c")
    with (federation.sites.folder / "c/client.toml").open("a") as settings:
        settings.write("\n[policy]\ncreate_models = true\n")
    federation.sites.start_agent("c")
    assert federation.start().code == 0


def test_a_sites_error_while_values_are_shared_comes_first_and_the_run_can_be_resumed(federation: Federation):
    fails_once = "assert not file.with_name('broken').exists()\nclasses ="
    federation.install(WHOLE_JOB.replace("classes =", fails_once))
    (marker := federation.files[1].with_name("broken")).touch()
    done = federation.start()
    assert done.code and re.search(r"First failure at b: .*AssertionError.*\n.* failed: the sites could not", done.out)

    marker.unlink()
    run = federation.api.runs()[0].id
    federation.api.resume_run(run)
    assert murmur("run", "watch", run, "--timeout", "400", "--data", federation.sites.data).code == 0


def test_stopping_a_run_stops_its_values(federation: Federation):
    federation.install(WHOLE_JOB)
    assert murmur("run", "start", federation.script, "--data", federation.sites.data).code == 0
    run = federation.api.runs()[0].id
    federation.sites.until(lambda: federation.api.run(run).current.why.code is Why.VALUES_AWAITED, "the values")
    federation.api.stop_run(run)
    assert [run.state for run in federation.api.runs()] == ["stopped", "stopped"]

    federation.api.resume_run(run)
    assert murmur("run", "watch", run, "--timeout", "400", "--data", federation.sites.data).code == 0


@needs_bubblewrap
def test_an_admin_with_only_a_browser_gets_from_a_script_to_a_prediction(federation: Federation, tmp_path: Path):
    playwright = pytest.importorskip("playwright.sync_api")
    sites = federation.sites
    for name, file in zip(NAMES, federation.files, strict=True):
        assert murmur("client", "task", "open", "ages", "--data", file, "--dir", sites.enroll(name)).code == 0
        sites.join(name, policy="ask = true")
    federation.wait_for_agents()

    with playwright.sync_playwright() as browsers:
        browser = browsers.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(base_url=federation.api.url, ignore_https_errors=True)
        page.set_default_timeout(400_000)
        page.goto(federation.api.add_user("ada", "admin"))
        page.get_by_role("button", name="Sign in as").click()
        page.goto("/runs/new")
        page.get_by_label("Name", exact=True).fill("ages")
        page.get_by_label("Upload a script").set_input_files(write(tmp_path, WHOLE_JOB.replace("\n", "\r\n")))
        page.get_by_role("button", name="Review estimate").click()
        assert page.locator(".estimate .note.ok").count() == 1 and "From the script" in page.inner_text(".estimate")
        page.get_by_role("button", name="Start this run").click()

        (run,) = federation.api.runs()
        for name in NAMES:  # each site's staff accept the code, and approve the run once
            for words in (("code", "accept", run.recipe.task_sha256), ("approve", run.id)):
                command = ("client", *words, "--dir", tmp_path / name)
                sites.until(lambda command=command: murmur(*command).code == 0, "the request")

        page.get_by_text("The sites are computing the shared values").wait_for()
        sites.kill("server")
        sites.begin("server", "coordinator", "serve", "--data", sites.data, "--port", federation.api.url.split(":")[-1])
        page.locator("h1:is([data-state=finished], [data-state=failed])").wait_for()
        assert "Computed from all sites' sums: classes, scaler." in page.inner_text("main")
        page.get_by_text("More rounds…").click()
        page.get_by_text("The script gets the epochs that these rounds need").wait_for()
        assert f"has had {federation.api.runs()[0].rounds} rounds" in page.inner_text(".extend")
        page.get_by_text("More rounds…").click()

        page.get_by_role("link", name=re.compile(r"^Version \d+$")).first.click()
        (colleague := tmp_path / "colleague").mkdir()
        for link in ("Download,", "Download model card"):
            with page.expect_download() as download:
                page.get_by_role("link", name=link).click()
            download.value.save_as(colleague / download.value.suggested_filename)

    recipe = federation.api.runs()[0].recipe
    assert recipe.strategy.is_auto and recipe.secure.on and recipe.divided_epochs == 4
    (card,) = colleague.glob("*.md")
    predictions = predict_function(card.read_text(), colleague)([[22], [50], [78]])
    assert [max(classes, key=classes.get) for classes in predictions] == ["young", "middle", "old"]

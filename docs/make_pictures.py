"""Make the pictures of README and docs: runs the demo and takes screenshots in chromium, light and dark.

.venv/bin/python docs/make_pictures.py     needs the test extra, and Debian's chromium and bubblewrap
"""

import io
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path

from PIL import Image
from playwright.sync_api import Page, sync_playwright

from murmur.client import Client, find_access
from murmur.commands.local.demo import EPOCHS, STUDY_NAME
from murmur.protocol.recipe import load_recipe

IMAGES = Path(__file__).resolve().parent / "images"
EXAMPLES = Path(__file__).resolve().parents[1] / "examples"
HOSPITALS = EXAMPLES / "hospitals"
COORDINATOR = Path("demo/coordinator")
FIRST_MODEL = Path("demo/first.safetensors")
MURMUR = (sys.executable, "-m", "murmur")
DP = {"dp__mode": "local", "dp__clip_norm": 1.0, "dp__noise_multiplier": 1.0}
WIDTH = 1280
MAX_BYTES = 250_000  # of one picture, because they are in the repository
COLOURS = 256
GAP = 20  # pixels above a heading
PATIENCE_MS = 300_000
QUIET = ["--no-sandbox", "--disable-gpu", "--disable-background-networking", "--disable-component-update"]


def main() -> None:
    demo = running("demo", "--dir", "demo", until="stays up", MURMUR_CLIENT_POLICY__SHARE_METRICS="true")
    with tempfile.TemporaryDirectory() as folder, chdir(folder), demo as printed, sync_playwright() as browsers:
        browser = browsers.chromium.launch(executable_path=shutil.which("chromium"), args=QUIET)
        page = browser.new_page(viewport={"width": WIDTH, "height": 1000})
        page.set_default_timeout(PATIENCE_MS)
        page.goto(find_link(printed))
        page.get_by_role("button", name="Sign in as").click()
        page.get_by_role("heading", name="Overview").wait_for()

        with Client(find_access(COORDINATOR)) as coordinator:
            take_dashboard(page, coordinator)
            take_site_pages(page, coordinator)
        take_report(page)
        browser.close()


def take_dashboard(page: Page, coordinator: Client) -> None:
    """Take the pictures of the coordinator's pages."""
    url = coordinator.url
    demo_run = next(run.id for run in coordinator.runs() if run.name == "heart")
    take(page, f"{url}/runs/{demo_run}", "run", height=850)
    take(page, f"{url}/clients", "sites", height=575)
    take(page, f"{url}/studies/{STUDY_NAME}", "study", height=900)

    for alias, version in (("production", 20), ("production", 25), ("staging", 24)):
        coordinator.promote(demo_run, version, alias)
    recipe = load_recipe(HOSPITALS / "recipe.toml", name="heart-dp", train__epochs=EPOCHS, **DP)
    private_run = coordinator.start_run(recipe, FIRST_MODEL)
    for _event in coordinator.watch(private_run):
        pass
    assert coordinator.run(private_run).run.state == "finished"
    take(page, f"{url}/runs/compare?id={demo_run}&id={private_run}", "compare", height=625)

    evaluation = coordinator.start_evaluation(f"{demo_run}@25")
    coordinator.evaluation(evaluation)
    take(page, f"{url}/runs/{evaluation}", "evaluation", height=870)
    take(page, f"{url}/models", "models", height=600)
    take(page, f"{url}/audit", "audit", height=700)


def take_site_pages(page: Page, coordinator: Client) -> None:
    """Add a site whose staff approve runs and review code, and take the pictures of its own pages."""
    table = shutil.copy(HOSPITALS / "data" / "processed.cleveland.data", Path("patients.csv").resolve())
    invitation = murmur("coordinator", "invite", "st-mary", "--data", COORDINATOR).split("'")[1]
    task = ("--task", f"heart={HOSPITALS / 'task.py'}:Heart", "-o", f"heart.data={table}", "-o", "heart.hidden=0")
    murmur("client", "enroll", invitation, "--name", "st-mary", *task)
    murmur("coordinator", "approve", "st-mary", "--data", COORDINATOR)
    murmur("client", "task", "open", "risk", "--data", table)

    with running("client", "join", until="site page", MURMUR_CLIENT_POLICY__ASK="true"):
        purpose = "Predict heart disease from routine measurements"
        recipe = load_recipe(HOSPITALS / "recipe.toml", description=purpose, seed=1, cohort__min=5)
        coordinator.start_run(recipe)
        page.goto(find_link(murmur("client", "site")))
        page.get_by_text(purpose).first.wait_for()
        take(page, page.url, "site", height=655)

        offer = ("--offer", f"{HOSPITALS / 'task.py'}:Heart", "--option", f"data={table}")
        settings = ("--set", "task=risk", "--set", "description=A network with one hidden layer")
        murmur("run", "start", HOSPITALS / "recipe.toml", *offer, *settings, "--data", COORDINATOR)
        page.locator('a[href^="/code/"]').first.click()
        take(page, page.url, "offer", height=700)


def take_report(page: Page) -> None:
    """Take the picture of the regression in the report that the README's study writes."""
    tables = [EXAMPLES / "study" / name for name in ("london.xlsx", "berlin.csv", "lyon.csv")]
    dictionary = EXAMPLES / "study" / "redcap_dictionary.csv"
    murmur("study", "try", *tables, "--from", dictionary, "--formula", "ill ~ age + sex + chol", "--yes")

    page.emulate_media(color_scheme="light")
    page.set_viewport_size({"width": 900, "height": 560})
    page.goto(Path("murmur-study/report/report.html").resolve().as_uri())
    page.locator("h2", has_text="regression").first.evaluate("heading => heading.scrollIntoView()")
    page.evaluate(f"scrollBy(0, -{GAP})")
    save(screenshot(page), "report")


def take(page: Page, url: str, name: str, *, height: int) -> None:
    """Save a light and a dark picture of the top of a page."""
    page.set_viewport_size({"width": WIDTH, "height": height})
    for scheme in light_and_dark(page, url):
        save(screenshot(page), f"{name}-{scheme}")


def light_and_dark(page: Page, url: str) -> Iterator[str]:
    """Open a page in each colour scheme, and yield the scheme's name."""
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        page.goto(url)
        page.wait_for_timeout(1000)  # for the charts
        yield scheme


def screenshot(page: Page) -> Image.Image:
    return Image.open(io.BytesIO(page.screenshot())).convert("RGB")


def save(picture: Image.Image, name: str) -> None:
    """Save a picture as PNG with a palette, which takes a third of the bytes."""
    path = IMAGES / f"{name}.png"
    picture.quantize(COLOURS, dither=Image.Dither.NONE).save(path, optimize=True)
    assert path.stat().st_size < MAX_BYTES, f"{path} has {path.stat().st_size} bytes"


def murmur(*arguments: str | Path) -> str:
    """Run a command, and return its output."""
    return subprocess.check_output([*MURMUR, *map(str, arguments)], text=True)


@contextmanager
def running(*arguments: str, until: str, **variables: str) -> Iterator[str]:
    """Run a command until the block ends. The block starts once it has printed `until`, and gets the output so far."""
    environment = os.environ | {"PYTHONUNBUFFERED": "1"} | variables
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "env": environment}
    with subprocess.Popen([*MURMUR, *arguments], **options) as process:
        try:
            printed = ""
            for line in process.stdout:
                printed += line
                if until in line:
                    break
            assert until in printed, printed
            yield printed
        finally:
            process.terminate()


def find_link(printed: str) -> str:
    link = re.search(r"http://\S+link=\S+", printed)
    assert link, printed
    return link.group()


if __name__ == "__main__":
    main()

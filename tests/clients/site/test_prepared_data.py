"""A site's prepared data: who fills it, who can't see it, and how it is deleted."""

import subprocess
from contextlib import closing

import pytest
from typer.testing import CliRunner

from murmur.cli import app
from murmur.clients.checks import site_check
from murmur.clients.offers.workplace import Workplace
from murmur.clients.settings import parse_settings, write_settings
from murmur.clients.site.backups import backup
from murmur.clients.site.prepared_data import cache_option
from murmur.commands.client.check_report import activity_text, find_site
from murmur.engine.task.check_result import Activity, Report
from murmur.engine.task.task import load_task
from murmur.protocol.offers import Offer
from murmur.protocol.task_references import CACHE_OPTION

from ...bubblewrap import needs_bubblewrap
from ...tasks.scans import images

SLOW_TASK = """
import time
import murmur

class Slow:
    def model(self): ...
    def data(self, split): ...
    def loss(self, output, target): ...

    def findings(self, show):
        for done in range(10):
            murmur.report_progress("reading", done, 10)
            time.sleep(0.3)
        yield murmur.CheckResult("cases", "red", "all were read")
"""


@pytest.fixture
def settings(tmp_path):
    """A site whose task has prepared its images, and whose open task may read all of the test's folder."""
    options = {"folder": str(images(tmp_path / "images")), "classes": ["dark", "gray", "light"]}
    tasks = {"xray": {"reference": "images", "options": options}, "open": {"reference": f"offers:{tmp_path}"}}
    settings = parse_settings({"name": "a", "coordinator": "http://127.0.0.1:1", "tasks": tasks}, tmp_path / "site")
    settings.workdir.mkdir(parents=True)
    write_settings(settings)

    entry = find_site(settings.directory, "xray", None, {}, limit=1, show=False).entry
    assert load_task(entry.reference, entry.options).site.examples
    assert any((settings.workdir / "prepared/xray").rglob("*.arrays"))
    return settings


def test_a_backup_has_no_prepared_data(settings, tmp_path):
    backup(settings.directory, tmp_path / "backup")
    assert (tmp_path / "backup/work").is_dir() and not (tmp_path / "backup/work/prepared").exists()


@pytest.mark.slow
def test_clear_cache_deletes_it_and_a_running_task_continues(settings):
    task = load_task("images", settings.tasks["xray"].options | cache_option(settings, "xray"))
    example = task.site.examples[0]
    for size in ("2.7 MB", "0 bytes"):
        result = CliRunner().invoke(app, ["client", "clear-cache", "--dir", str(settings.directory)])
        assert result.output == f"Deleted {size} of prepared data.\n"
    assert not any(settings.workdir.iterdir()) and example.arrays[0].shape == (224, 224, 3)


@needs_bubblewrap
@pytest.mark.slow
def test_offered_code_gets_no_cache_and_sees_none(settings, tmp_path):
    offer = Offer(task="open", reference="task.py:Task", files={"task.py": ""})
    with closing(Workplace(settings, offer)) as workplace:
        assert CACHE_OPTION not in workplace.entry.options
        sandbox = workplace.launcher().sandbox
        code = f"import pathlib; print(*{{file.suffix for file in pathlib.Path({str(tmp_path)!r}).rglob('*')}})"
        suffixes = subprocess.check_output(sandbox.command(code), env=sandbox.environment(), text=True).split()
    assert ".png" in suffixes and ".arrays" not in suffixes


@pytest.mark.release
def test_a_check_gets_the_progress_of_its_task(tmp_path):
    (tmp_path / "slow.py").write_text(SLOW_TASK)
    site = find_site(tmp_path, f"{tmp_path}/slow.py:Slow", None, {}, limit=1, show=False)
    activities = []
    report = Report(on_activity=activities.append)
    site_check.inspect(site, report, tmp_path)
    assert report.findings[-1].said == "all were read"
    assert len({activity.done for activity in activities if activity.doing == "reading"}) > 1


def test_the_bar_shows_how_far_the_check_is():
    assert activity_text(Activity()) == "checking"
    text = activity_text(Activity("reading files", 1000, 3000))
    assert text.count("━") == 10 and text.endswith("1,000 of 3,000")

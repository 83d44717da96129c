"""Finds out which runs a site's Flower apps would start, for runs that are started without the app.

The agent imports neither flwr nor torch, so it runs this file as a process.
"""

import logging
import re
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic
from typing import Any

from murmur.engine.flower.project import app_files, read_project
from murmur.engine.task.offline import switch_off_downloads
from murmur.protocol.flower_apps import TRAIN_SETTINGS, AppRun, Obstacle
from murmur.protocol.system.children import start_python
from murmur.protocol.system.flower import telemetry_off
from murmur.protocol.task_references import FLOWER

from .settings import TaskEntry

log = logging.getLogger(__name__)

TIMEOUT_S = 60.0  # for a ServerApp's first message; after that, pyproject.toml alone counts
POLL_S = 0.1  # between two checks whether the process has ended
PRIVACY_WRAPPER = re.compile(rb"^[^#\n]*(DifferentialPrivacy(Client|Server)Side|DPFedAvg)", re.MULTILINE)
UNKNOWN_NOISE = Obstacle(
    problem="its code names a wrapper for differential privacy, and its ServerApp did not start at the site",
    remedy="Start the run with --task flower:APP",
    unless=("dp.mode",),
)


def app_runs(tasks: Mapping[str, TaskEntry], stopped: threading.Event) -> dict[str, AppRun]:
    """Return the runs of the tasks that are Flower apps, by name. Returns early when `stopped` is set."""
    apps = {name: entry for name, entry in tasks.items() if entry.reference.startswith(FLOWER)}
    return {
        name: _probe_in_subprocess(name, entry, stopped) if _may_have_settings(entry) else AppRun()
        for name, entry in apps.items()
    }


def _may_have_settings(entry: TaskEntry) -> bool:
    """Return whether a Flower app has a pyproject.toml, or an `initial` that may be a ServerApp."""
    is_folder = ":" not in entry.reference.removeprefix(FLOWER)
    return is_folder or "initial" in entry.options


def _probe_in_subprocess(name: str, entry: TaskEntry, stopped: threading.Event) -> AppRun:
    """Return an app's run, found by running this module as a process with a time limit.

    The process writes two lines of JSON, without and with the ServerApp's settings, and the last line counts. So if the
    ServerApp crashes or hangs, the settings of the app's pyproject.toml are still known.
    """
    with TemporaryDirectory(prefix="murmur-flower-") as folder:
        question = Path(folder, "question")
        answer = Path(folder, "answer")
        question.write_text(entry.model_dump_json())

        deadline = monotonic() + TIMEOUT_S
        with start_python(__name__, question, answer) as process:
            while process.poll() is None and monotonic() < deadline and not stopped.is_set():
                stopped.wait(POLL_S)
            process.kill()
        if process.returncode and not stopped.is_set():
            log.warning("the app's strategy and settings are not known", extra={"task": name})

        lines = answer.read_text().splitlines() if answer.exists() else []

    run = AppRun.model_validate_json(lines[-1]) if lines else AppRun()
    if not run.strategy and _names_privacy_wrapper(Path(entry.reference.removeprefix(FLOWER))):
        return run.model_copy(update={"obstacles": (UNKNOWN_NOISE,)})
    return run


def _names_privacy_wrapper(folder: Path) -> bool:
    """Return whether the code in an app's folder or package names one of Flower's wrappers, outside of comments."""
    return any(PRIVACY_WRAPPER.search(path.read_bytes()) for path in app_files(folder))


def _write_settings(entry: TaskEntry, path: Path) -> None:
    """Write a line with the settings of pyproject.toml, then one with the ServerApp's run."""
    telemetry_off()
    from murmur.engine.flower.settings import setting_of, train_settings_of_app
    from murmur.engine.flower.task import FlowerTask

    app = entry.reference.removeprefix(FLOWER)
    _, _, project_config = read_project(app)
    fallback = AppRun(train=train_settings_of_app(project_config))

    # Training settings in the site's run_config are for this site only, so they must not become a run's defaults.
    site_config: dict[str, Any] = entry.options.get("run_config", {})
    run_config = {name: value for name, value in site_config.items() if setting_of(name) not in TRAIN_SETTINGS}

    with path.open("w", buffering=1) as file:
        file.write(fallback.model_dump_json() + "\n")
        options: dict[str, Any] = entry.options | {"run_config": run_config}
        task = FlowerTask(app, **options)
        file.write(task.app_run().model_dump_json() + "\n")


if __name__ == "__main__":
    switch_off_downloads()
    _write_settings(TaskEntry.model_validate_json(Path(sys.argv[1]).read_text()), Path(sys.argv[2]))

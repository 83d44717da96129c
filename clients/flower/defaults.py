"""Finds the training settings of a site's Flower apps, for runs that are started without the app.

The agent imports neither flwr nor torch, so it runs this file as a process.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic
from typing import Any

from murmur.protocol.messages import TrainDefaults
from murmur.protocol.system.flower import telemetry_off

from ..settings import TaskEntry
from ..task import FLOWER
from .project import ServerAppProbe, read_project

log = logging.getLogger(__name__)

LIMIT_S = 60.0  # for a ServerApp's first message; after that, pyproject.toml alone counts
LOOK_S = 0.1  # between two checks whether the process has ended


def app_defaults(tasks: Mapping[str, TaskEntry], stopped: threading.Event) -> dict[str, TrainDefaults]:
    """The settings of the tasks that have any, by name. Returns early when `stopped` is set."""
    found = {name: _ask(name, entry, stopped) for name, entry in tasks.items() if _has_settings(entry)}
    return {name: defaults for name, defaults in found.items() if defaults != TrainDefaults()}


def _has_settings(entry: TaskEntry) -> bool:
    app = entry.reference.removeprefix(FLOWER)
    return app != entry.reference and (":" not in app or "initial" in entry.options)


def _ask(name: str, entry: TaskEntry, stopped: threading.Event) -> TrainDefaults:
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path)), "PYTHONSAFEPATH": "1"}
    with TemporaryDirectory(prefix="murmur-flower-") as folder:
        question = Path(folder, "question")
        answer = Path(folder, "answer")
        question.write_text(entry.model_dump_json())
        command = [sys.executable, "-m", __name__, question, answer]
        deadline = monotonic() + LIMIT_S
        with subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL) as process:
            while process.poll() is None and monotonic() < deadline and not stopped.is_set():
                stopped.wait(LOOK_S)
            process.kill()
        if process.returncode and not stopped.is_set():
            log.warning("the settings that the app's ServerApp sends are not known", extra={"task": name})
        lines = answer.read_text().splitlines() if answer.exists() else []
    return TrainDefaults.model_validate_json(lines[-1]) if lines else TrainDefaults()


def _answer(entry: TaskEntry, path: Path) -> None:
    """Write a line with the settings of pyproject.toml, then one that includes the ServerApp's."""
    telemetry_off()
    from .settings import of_app, setting_of

    _, server, project = read_project(entry.reference.removeprefix(FLOWER))
    given: dict[str, Any] = entry.options.get("run_config", {})
    config = project | {k: v for k, v in given.items() if not setting_of(k)}  # those are for this site only
    with path.open("w", buffering=1) as file:
        file.write(json.dumps(of_app(project)) + "\n")
        sent = ServerAppProbe((entry.options.get("initial", ""), server), config).config()
        file.write(json.dumps(of_app(sent, project)) + "\n")


if __name__ == "__main__":
    _answer(TaskEntry.model_validate_json(Path(sys.argv[1]).read_text()), Path(sys.argv[2]))

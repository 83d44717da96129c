"""Notices that somebody has edited client.toml while the agent runs."""

import logging
from contextlib import suppress
from pathlib import Path
from typing import Any

from murmur.protocol.errors import OperatorError

from ..settings import FILE, Settings, TaskEntry, load_settings

log = logging.getLogger(__name__)

# The agent's connections, folders and stores keep the values of these settings. So do the tasks that are studies.
AT_START = (
    *("name", "coordinator", "proxy", "proxy_ca", "site"),
    *("workdir", "machines", "machines_port", "nodes", "algorithms"),
)
POLICY_AT_START = ("resume", "min_people", "require_padding", "totals_agreed")


class SettingsFile:
    """A site's client.toml as it was last read. The agent may have further settings, from its command line.

    Attributes:
        problem: Why the edited file can't be read. It may have a stricter policy, so the agent takes no further work.
    """

    def __init__(self, directory: Path) -> None:
        self.problem = ""
        self._directory = directory
        self._stamp = _stamp(directory / FILE)
        self._last_read: Settings | None = None
        with suppress(OperatorError):
            self._last_read = load_settings(directory)

    def with_edits(self, running: Settings) -> Settings:
        """Return the agent's settings with the edits since the last call. Those that need a restart are logged."""
        stamp = _stamp(self._directory / FILE)
        if stamp == self._stamp and not self.problem:
            return running
        try:
            new = load_settings(self._directory)
        except (OperatorError, OSError, RuntimeError) as error:  # the last is for "~name" without such a user
            if str(error) != self.problem:
                log.error("the agent takes no work until its changed settings can be read", extra={"why": str(error)})
            self.problem = str(error)
            return running
        self._stamp = stamp
        self.problem = ""
        old = self._last_read or running
        self._last_read = new

        changes = _changes(dict(old), dict(new))
        policy = _changes(dict(old.policy), dict(new.policy))
        tasks: dict[str, TaskEntry | None] = _changes(old.tasks, new.tasks)
        waiting = [name for name in AT_START if changes.pop(name, None) is not None]
        waiting += [f"policy.{name}" for name in POLICY_AT_START if policy.pop(name, None) is not None]
        for study in sorted(tasks.keys() & {*running.studies, *new.studies}):
            waiting.append(f"tasks.{study}")
            del tasks[study]
        if waiting:
            log.warning("restart the agent to apply these settings", extra={"settings": waiting})

        changes["policy"] = running.policy.model_copy(update=policy)
        changes["tasks"] = {name: entry for name, entry in (running.tasks | tasks).items() if entry}
        return running.model_copy(update=changes)


def _changes(old: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    """Return the new values that differ; None for those that are gone."""
    return {name: new.get(name) for name in old | new if old.get(name) != new.get(name)}


def _stamp(file: Path) -> tuple[int, int, int] | None:
    """Return a value that changes when a file is edited or replaced; None if the file can't be found."""
    try:
        status = file.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino

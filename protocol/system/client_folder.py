"""An invitation as a folder for an organization that runs its agent in a container."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ..errors import OperatorError
from ..views import InvitationView
from . import toml
from .folders import require_writable
from .task_files import copy_readable, task_files

_NAME = re.compile(r"[a-z0-9][a-z0-9_.-]{0,63}")
_IN_VARIABLES = re.compile(r"(?!(.*_)?file$)[a-z0-9]+(_[a-z0-9]+)*")  # …_FILE would be replaced by the file's text
_EXTENSION = re.compile(r"\.[A-Za-z][A-Za-z0-9]*")
COMPOSE = """\
# The agent of this organization. Its settings are in .env, its key stays in the volume `agent`.
#   docker compose up -d                            starts it; it enrolls at the first start
#   docker compose logs                             shows the fingerprint of its key, for the coordinator's admin
#   docker compose exec agent murmur client site    prints a link to your own page on this machine
#   docker compose exec agent murmur client map     for a study: finds the columns, codes and units of your table
#   docker compose exec agent murmur client check   checks your data
services:
  agent:
    image: ${AGENT_IMAGE}
    user: ${AGENT_USER}
    env_file: .env
    environment:
      MURMUR_CLIENT_SITE__HOST: 0.0.0.0  # in the container; `ports` publishes it on this machine only
      MURMUR_CLIENT_SITE__PORT: ${PAGE_PORT}
    ports: ["127.0.0.1:${PAGE_PORT}:${PAGE_PORT}"]
    volumes: ["agent:/data", "${DATA_FOLDER}:/site:ro", "./tasks:/tasks:ro", "./models:/models:ro"]
    # For NVIDIA GPUs, with an image that was built for them:
    # deploy: {resources: {reservations: {devices: [{driver: nvidia, count: all, capabilities: [gpu]}]}}}
    init: true
    shm_size: 2g
    restart: unless-stopped
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    stop_grace_period: 20s
    healthcheck:
      test: [CMD, murmur, client, health]
      interval: 30s
      timeout: 20s
      start_period: 120s
volumes: {agent: }
"""


@dataclass(frozen=True, kw_only=True, slots=True)
class ClientFolder:
    """What an organization receives. Relative paths in `options` and `table` start at its data folder."""

    path: Path
    image: str = "murmur-client"
    tasks: Mapping[str, str] = field(default_factory=dict)  # references by name; their files are on this machine
    options: Mapping[str, Any] = field(default_factory=dict)  # named `task.key`
    study: str = ""
    table: str = ""

    def check(self) -> None:
        """Raise OperatorError for what `write` cannot write. Call it before the invitation is created."""
        if self.path.exists():
            raise OperatorError(f"{self.path} already exists: delete it, or name another folder with --to")
        if self.table and not self.study:
            raise OperatorError("--table needs --study")
        if self.study in self.tasks:
            raise OperatorError(f"a task and the study are both called {self.study!r}: rename the task")
        if stray := [key for key in self.options if key.partition(".")[0] not in self.tasks]:
            raise OperatorError(f"the option {stray[0]!r} does not name a task: write --option task.key=value")
        for name in self.tasks:
            if not _NAME.fullmatch(name):
                raise OperatorError(f"{name!r} is not a task's name: use a-z, 0-9, '_', '.' and '-'")
        self._files()
        list(self._settings())
        require_writable(self.path.parent)

    def write(self, view: InvitationView) -> None:
        """Write compose.yaml, .env with the invitation, the tasks' files, and empty folders for data and models."""
        for name, files in (("tasks", self._files()), ("site", {}), ("models", {})):
            copy_readable(files, self.path / name)
        # The project's name selects the volume with the key. By default it would change with the folder's name.
        project = f"name: murmur-{view.name.replace('.', '_')}\n"
        (self.path / "compose.yaml").write_text(COMPOSE + project, encoding="utf-8")
        lines = (
            f"# With this file, anyone can enroll as {view.name}, once, until {view.expires_at:%Y-%m-%d %H:%M} UTC.",
            f"MURMUR_CLIENT_NAME={view.name}",
            f"MURMUR_CLIENT_JOIN={view.join}",
            *self._settings(),
        )
        (self.path / ".env").touch(0o600)
        (self.path / ".env").write_text("\n".join(lines) + "\n", encoding="utf-8")

    def _files(self) -> dict[Path, Path]:
        sources = (Path(reference.rpartition(":")[0]) for reference in self.tasks.values())
        return task_files(source for source in sources if source.suffix == ".py")

    def _settings(self) -> Iterator[str]:
        yield "\n# Your data: a folder on this machine, which the agent can only read, and a user id that may read it."
        yield "# Choose the user before the first start. In the agent, the folder is /site."
        yield "DATA_FOLDER=./site"
        yield "AGENT_USER=10001"
        yield "\n# The image, and the port of your own page on this machine."
        yield _line("AGENT_IMAGE", self.image)
        yield "PAGE_PORT=8470"
        if self.study:
            yield "\n# The study, and your table for it: CSV, Excel or Parquet."
            yield _line("MURMUR_CLIENT_STUDY", self.study)
            yield _line("MURMUR_CLIENT_TABLE", _inside(self.table or "table.csv"))
        if self.tasks or not self.study:
            yield "\n# What may run here. In the agent, the folder `tasks` is /tasks."
            yield from self._tasks()
        yield "\n# What this site takes part in; no coordinator can change it. Every key of client.toml works here."
        yield "#MURMUR_CLIENT_POLICY__MIN_CLIENTS=3"

    def _tasks(self) -> Iterator[str]:
        if not self.tasks:
            yield "#MURMUR_CLIENT_TASKS__HEART__REFERENCE=/tasks/tasks.py:Heart"
            yield "#MURMUR_CLIENT_TASKS__HEART__OPTIONS__DATA=/site/patients.csv"
        as_json: dict[str, Any] = {}
        for name, reference in self.tasks.items():
            source, _, kind = reference.rpartition(":")
            inside = f"/tasks/{Path(source).name}:{kind}" if source.endswith(".py") else reference
            own = f"{name}."
            options = {key[len(own) :]: _inside(value) for key, value in self.options.items() if key.startswith(own)}
            if not all(map(_IN_VARIABLES.fullmatch, (name, *options))):
                as_json[name] = {"reference": inside, "options": options}
                continue
            yield _line(f"MURMUR_CLIENT_TASKS__{name.upper()}__REFERENCE", inside)
            for key, value in options.items():
                text = value if isinstance(value, str) and value.startswith("/") else toml.value(value)
                yield _line(f"MURMUR_CLIENT_TASKS__{name.upper()}__OPTIONS__{key.upper()}", text)
        if as_json:
            yield _line("MURMUR_CLIENT_TASKS", json.dumps(as_json, ensure_ascii=False, default=str))


def zipped_folder(view: InvitationView, study: str) -> bytes:
    """The folder of an invitation without tasks, as a ZIP file."""
    with TemporaryDirectory() as temporary:
        ClientFolder(path=Path(temporary, view.name), study=study).write(view)
        return Path(shutil.make_archive(f"{temporary}/{view.name}", "zip", temporary, view.name)).read_bytes()


def _inside(value: Any) -> Any:
    """A value as the agent needs it: the name of a file, or a path that starts with ./, is in /site."""
    if not isinstance(value, str) or "://" in value:
        return value
    is_path = value.startswith("./") or _EXTENSION.fullmatch(Path(value).suffix)
    return str(Path("/site", value)) if is_path else value


def _line(name: str, text: str) -> str:
    """A line of .env that Docker and Podman read alike."""
    if not text.isprintable() or set(text) & set("$'\\"):
        raise OperatorError(f"{text!r} has a character with a special meaning in .env files")
    return f"{name}={shlex.quote(text)}"

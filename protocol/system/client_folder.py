"""An invitation as a folder for an organization that runs its agent in a container."""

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
from ..task_references import split_reference
from ..views import InvitationView
from . import toml
from .folders import require_writable
from .task_files import copy_readable, task_files

_TASK_NAME = re.compile(r"[a-z0-9][a-z0-9_.-]{0,63}")
# A name that can be part of an environment variable's. One that ends in _FILE would be replaced by the file's text.
_VARIABLE_PART = re.compile(r"(?!(.*_)?file$)[a-z0-9]+(_[a-z0-9]+)*")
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
    """The folder that an organization receives. Relative paths in `options` and `table` start at its data folder.

    Attributes:
        path: Where to write the folder.
        image: The agent's container image.
        tasks: The tasks' references, by name. Their files are on this machine.
        options: The tasks' options, with names of the form `task.key`.
        study: The study that the organization takes part in, if any.
        table: The file with its table for the study.
    """

    path: Path
    image: str = "murmur-client"
    tasks: Mapping[str, str] = field(default_factory=dict)
    options: Mapping[str, Any] = field(default_factory=dict)
    study: str = ""
    table: str = ""

    def check(self) -> None:
        """Raise OperatorError for what `write` cannot write. Call it before the invitation is created."""
        if self.path.exists():
            raise OperatorError(f"{self.path} already exists: delete it, or name another folder with --out")
        if self.table and not self.study:
            raise OperatorError("--table needs --study")
        if self.study in self.tasks:
            raise OperatorError(f"a task and the study are both called {self.study!r}: rename the task")
        for key in self.options:
            if key.partition(".")[0] not in self.tasks:
                raise OperatorError(f"the option {key!r} does not name a task: write --option task.key=value")
        for name in self.tasks:
            if not _TASK_NAME.fullmatch(name):
                raise OperatorError(f"{name!r} is not a task's name: use a-z, 0-9, '_', '.' and '-'")

        # These two are called only for their errors: a task's file is missing, or .env can't hold a value.
        self._task_files()
        list(self._env_lines())

        require_writable(self.path.parent)  # this also creates the parent folder if it is missing

    def write(self, view: InvitationView) -> None:
        """Write compose.yaml, .env with the invitation, the tasks' files, and empty folders for data and models."""
        copy_readable(self._task_files(), self.path / "tasks")
        copy_readable({}, self.path / "site")
        copy_readable({}, self.path / "models")

        # The project's name selects the volume with the key. By default it would change with the folder's name.
        project = f"name: murmur-{view.name.replace('.', '_')}\n"
        (self.path / "compose.yaml").write_text(COMPOSE + project, encoding="utf-8")

        lines = (
            f"# With this file, anyone can enroll as {view.name}, once, until {view.expires_at:%Y-%m-%d %H:%M} UTC.",
            f"MURMUR_CLIENT_NAME={view.name}",
            f"MURMUR_CLIENT_JOIN={view.join}",
            *self._env_lines(),
        )
        env_file = self.path / ".env"
        env_file.touch(0o600)  # it contains the invitation's token
        env_file.write_text("\n".join(lines) + "\n", encoding="utf-8")

    def _task_files(self) -> dict[Path, Path]:
        """Return the files that the tasks need, by their path in the folder `tasks`."""
        sources = (Path(split_reference(reference)[0]) for reference in self.tasks.values())
        return task_files(source for source in sources if source.suffix == ".py")

    def _env_lines(self) -> Iterator[str]:
        """Yield the lines of .env that follow the invitation, with comments for the organization's admin."""
        yield "\n# Your data: a folder on this machine, which the agent can only read, and a user id that may read it."
        yield "# Choose the user before the first start. In the agent, the folder is /site."
        yield "DATA_FOLDER=./site"
        yield "AGENT_USER=10001"
        yield "\n# The image, and the port of your own page on this machine."
        yield _env_line("AGENT_IMAGE", self.image)
        yield "PAGE_PORT=8470"

        if self.study:
            yield "\n# The study, and your table for it: CSV, Excel or Parquet."
            yield _env_line("MURMUR_CLIENT_STUDY", self.study)
            yield _env_line("MURMUR_CLIENT_TABLE", _value_in_container(self.table or "table.csv"))

        if self.tasks or not self.study:
            yield "\n# What may run here. In the agent, the folder `tasks` is /tasks."
            yield from self._task_lines()

        yield "\n# What this site takes part in; no coordinator can change it. Every key of client.toml works here."
        yield "#MURMUR_CLIENT_POLICY__MIN_CLIENTS=3"

    def _task_lines(self) -> Iterator[str]:
        """Yield the lines of .env that install the tasks, or a commented example if there are none.

        A task gets one variable for each setting. Tasks whose name or options can't be part of a variable's name are
        written together as JSON instead.
        """
        if not self.tasks:
            yield "#MURMUR_CLIENT_TASKS__HEART__REFERENCE=/tasks/tasks.py:Heart"
            yield "#MURMUR_CLIENT_TASKS__HEART__OPTIONS__DATA=/site/patients.csv"

        json_tasks: dict[str, Any] = {}
        for name, reference in self.tasks.items():
            container_reference = _reference_in_container(reference)
            options = self._options_of(name)
            if all(map(_VARIABLE_PART.fullmatch, (name, *options))):
                yield from _task_variables(name, container_reference, options)
            else:
                json_tasks[name] = {"reference": container_reference, "options": options}

        if json_tasks:
            yield _env_line("MURMUR_CLIENT_TASKS", json.dumps(json_tasks, ensure_ascii=False, default=str))

    def _options_of(self, task: str) -> dict[str, Any]:
        """Return one task's options by key, with paths as the container sees them."""
        prefix = f"{task}."
        return {
            key.removeprefix(prefix): _value_in_container(value)
            for key, value in self.options.items()
            if key.startswith(prefix)
        }


def zipped_folder(view: InvitationView, study: str) -> bytes:
    """Return the folder of an invitation without tasks, as a ZIP file."""
    with TemporaryDirectory() as temporary:
        ClientFolder(path=Path(temporary, view.name), study=study).write(view)
        archive = shutil.make_archive(f"{temporary}/{view.name}", "zip", temporary, view.name)
        return Path(archive).read_bytes()


def _task_variables(name: str, reference: str, options: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines of .env that set a task's reference and each of its options."""
    prefix = f"MURMUR_CLIENT_TASKS__{name.upper()}"
    yield _env_line(f"{prefix}__REFERENCE", reference)
    for key, value in options.items():
        is_absolute_path = isinstance(value, str) and value.startswith("/")
        text = value if is_absolute_path else toml.value(value)
        yield _env_line(f"{prefix}__OPTIONS__{key.upper()}", text)


def _reference_in_container(reference: str) -> str:
    """Return a task's reference as the agent needs it: a Python file is in /tasks, and a module keeps its name."""
    source, class_name = split_reference(reference)
    if source.endswith(".py"):
        return f"/tasks/{Path(source).name}:{class_name}"
    return reference


def _value_in_container(value: Any) -> Any:
    """Return a value as the agent needs it: the name of a file, or a path that starts with ./, is in /site."""
    if not isinstance(value, str) or "://" in value:
        return value
    is_path = value.startswith("./") or _EXTENSION.fullmatch(Path(value).suffix)
    return str(Path("/site", value)) if is_path else value


def _env_line(name: str, text: str) -> str:
    """Return a line of .env that Docker and Podman read alike. Raise OperatorError if they would not."""
    if not text.isprintable() or set(text) & set("$'\\"):
        raise OperatorError(f"{text!r} has a character with a special meaning in .env files")
    return f"{name}={shlex.quote(text)}"

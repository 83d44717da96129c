"""`murmur client enroll` and `join`: create an organization's folder from a join string, and add its tasks."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import typer

from murmur.clients.agent.enrolment import enrol
from murmur.clients.agent.first_start import enrol_once
from murmur.clients.settings import TaskEntry, change_settings, load_settings, with_tasks
from murmur.clients.task import BUILT_IN, FLOWER
from murmur.options import parse_values
from murmur.protocol.errors import OperatorError
from murmur.protocol.system import environment
from murmur.protocol.system.folders import require_writable


def enroll_here(
    join: str,
    name: str,
    directory: Path,
    *,
    tasks: dict[str, TaskEntry],
    processes: int,
    new_key: bool = False,
    proxy: str = "",
) -> dict[str, str]:
    """Enroll and write client.toml. Returns client, state and fingerprint.

    new_key: only replace the key of an enrolled client; client.toml is unchanged.
    """
    done = enrol(join, directory, name=name, tasks=tasks, processes=processes, new_key=new_key, proxy=proxy)
    return done.model_dump(mode="json")


def ask(question: str) -> str:
    """The answer of the person at the terminal; empty if there is none."""
    return typer.prompt(question, default="", show_default=False, err=True).strip() if sys.stdin.isatty() else ""


def task_entries(tasks: list[str], options: dict[str, Any]) -> dict[str, TaskEntry]:
    """Tasks from name=reference, with their options, which are named `task.key`. Asks about a name alone."""
    references = {name: reference for name, _, reference in (task.partition("=") for task in tasks)}
    if stray := [key for key in options if not key.startswith(tuple(f"{name}." for name in references))]:
        raise OperatorError(f"the option {stray[0]!r} does not name a task: write --option task.key=value")
    entries: dict[str, TaskEntry] = {}
    for name, given in references.items():
        own = {k.removeprefix(f"{name}."): v for k, v in options.items() if k.startswith(f"{name}.")}
        if ":" in name:
            raise OperatorError(f"the task {name} has no name: write NAME={name}")
        given = given or (name if name in BUILT_IN else "")
        if not (reference := given or ask(f"Code of the task {name}, as file.py:Class")):
            raise OperatorError(f"name the code of the task {name}: write {name}=file.py:Class")
        entries[name] = task_entry(reference, own)
        while not given and (answer := ask("Option of the task, such as data=patients.csv (empty: done)")):
            entries[name].options.update(parse_values([answer]))
    return entries


def install_task(directory: Path, task: str, options: dict[str, Any]) -> str:
    """Add name=reference to an enrolled client; returns the name. Options are named `key` or `task.key`."""
    name = task.partition("=")[0]
    settings = load_settings(directory)
    entries = task_entries([task], {f"{name}.{key.removeprefix(f'{name}.')}": v for key, v in options.items()})
    entry = with_tasks(settings, entries).tasks[name]
    change_settings(directory, ("tasks", name), entry.model_dump(exclude_defaults=True))
    return name


def study_from_variables(directory: Path) -> None:
    """Take part in MURMUR_CLIENT_STUDY with MURMUR_CLIENT_TABLE, if set. A later start only updates the table's path.

    The columns are not mapped here: a person at the site has to look at the proposal.
    """
    study = environment.variable("MURMUR_CLIENT_STUDY")
    table = environment.variable("MURMUR_CLIENT_TABLE")
    if not study:
        return
    from murmur.commands.client.study import add_study
    from murmur.tables.study import load_mapping, mapping_text

    if "://" not in table:
        if not Path(table).is_file():  # before the invitation is used up
            raise OperatorError(f"there is no table {table!r}: put it there, or set MURMUR_CLIENT_TABLE to its path")
        table = str(Path(table).absolute())
    require_writable(directory)
    enrol_once(directory)
    path = load_settings(directory).studies.get(study) or add_study(directory, study, table)
    mapping = load_mapping(path)
    if mapping.table != table:
        changed = mapping.model_copy(update={"table": table})
        path.write_text(mapping_text(changed, {}), encoding="utf-8")


def task_entry(reference: str, options: dict[str, Any]) -> TaskEntry:
    """A task for client.toml; raises OperatorError if its file does not exist, before anything is created."""
    source = Path(reference.rpartition(":")[0]).expanduser()
    if source.suffix == ".py" and not source.is_file() and not reference.startswith(FLOWER):
        raise OperatorError(f"there is no file {source} (looked in {Path.cwd()})")
    return TaskEntry(reference=reference, options=options)


def flower_tasks(apps: list[str], node_config: dict[str, Any], run_config: dict[str, Any]) -> dict[str, TaskEntry]:
    """Flower apps as tasks, each given as name=app, or app with the name "flower"; all have the same configuration."""
    if (node_config or run_config) and not apps:
        raise OperatorError("--node-config and --run-config need --flower")
    options = {name: given for name, given in (("node_config", node_config), ("run_config", run_config)) if given}
    found: dict[str, TaskEntry] = {}
    for given in apps:
        name, equals, app = given.partition("=")
        name, app = (name, app) if equals else ("flower", given)
        if name in found:
            raise OperatorError(f"two Flower apps have the name {name!r}: write --flower name=module:app")
        found[name] = TaskEntry(reference=FLOWER + app, options=options)
    return found

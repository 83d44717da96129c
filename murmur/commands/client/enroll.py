"""`murmur client enroll` and `join`: create an organization's folder from a join string, and add its tasks."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from murmur.clients.agent.enrolment import enrol
from murmur.clients.agent.first_start import enrol_once
from murmur.clients.settings import TaskEntry, load_settings
from murmur.clients.task import FLOWER
from murmur.protocol.errors import OperatorError
from murmur.protocol.system import environment
from murmur.protocol.system.folders import require_writable


def enroll_here(
    join: str,
    name: str,
    directory: Path,
    *,
    tasks: dict[str, str],
    options: dict[str, Any],
    processes: int,
    new_key: bool = False,
    proxy: str = "",
) -> dict[str, str]:
    """Enroll and write client.toml; options are named `task.key`. Returns client, state and fingerprint.

    new_key: only replace the key of an enrolled client; client.toml is unchanged.
    """
    entries: dict[str, TaskEntry] = {}
    for task, reference in tasks.items():
        mine = {k.removeprefix(f"{task}."): v for k, v in options.items() if k.startswith(f"{task}.")}
        entries[task] = task_entry(reference, mine)
    if stray := [key for key in options if key.partition(".")[0] not in tasks]:
        raise OperatorError(f"the option {stray[0]!r} does not name a task: write --option task.key=value")
    done = enrol(join, directory, name=name, tasks=entries, processes=processes, new_key=new_key, proxy=proxy)
    return done.model_dump(mode="json")


def study_from_variables(directory: Path) -> None:
    """Take part in MURMUR_CLIENT_STUDY with MURMUR_CLIENT_TABLE, if set. A later start only updates the table's path.

    The columns are not mapped here: a person at the site has to look at the proposal.
    """
    study, table = environment.variable("MURMUR_CLIENT_STUDY"), environment.variable("MURMUR_CLIENT_TABLE")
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

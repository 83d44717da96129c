"""`murmur client enroll` and `join`: create an organization's folder from a join string, and add its tasks."""

import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import typer

from murmur.clients.agent.enrolment import enrol
from murmur.clients.agent.first_start import enrol_once
from murmur.clients.settings import BY_KEY, TaskEntry, change_settings, load_settings, with_tasks
from murmur.commands.client.arguments import with_open_arguments
from murmur.commands.options import parse_values
from murmur.commands.output import out, plain
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import STUDY
from murmur.protocol.system import environment
from murmur.protocol.system.commands import command_line
from murmur.protocol.system.folders import require_writable
from murmur.protocol.task_references import BUILT_IN, FLOWER, OFFERS, names_code, split_reference
from murmur.protocol.totals_answers import Answer


def enroll_here(
    join: str,
    name: str,
    directory: Path,
    *,
    tasks: dict[str, TaskEntry],
    processes: int | None,
    new_key: bool = False,
    proxy: str = "",
    share_totals: Answer = "unanswered",
    proxy_ca: Path | None = None,
) -> dict[str, str]:
    """Enroll with an invitation, and write client.toml.

    Args:
        join: The invitation, murmur://….
        name: The client's name, as in the invitation.
        directory: The client's folder.
        tasks: The tasks to install, by name.
        processes: The number of training processes; None for one per GPU.
        new_key: Only replace the key of an enrolled client, and leave client.toml unchanged.
        proxy: The URL of an HTTP proxy, if any.
        share_totals: Who may learn the site's totals and results.
        proxy_ca: The CA certificate of a proxy that inspects TLS, if any.

    Returns:
        The client's name, its state and its key's fingerprint, under the keys client, state and fingerprint.
    """
    enrolled = enrol(
        join,
        directory,
        name=name,
        tasks={name: with_open_arguments(name, entry) for name, entry in tasks.items()},
        processes=processes or "auto",
        new_key=new_key,
        proxy=proxy,
        share_totals=share_totals,
        proxy_ca=proxy_ca,
    )
    return enrolled.model_dump(mode="json")


def ask(question: str) -> str:
    """Ask a question at the terminal and return the answer. Without a terminal, return ""."""
    if not sys.stdin.isatty():
        return ""
    return typer.prompt(question, default="", show_default=False, err=True).strip()


def task_entries(tasks: list[str], options: dict[str, Any]) -> dict[str, TaskEntry]:
    """Return the entries for client.toml of the tasks on a command line, by name.

    Args:
        tasks: Each as name=reference, or as a name alone. Unless that is a built-in task's name, the user is asked
            for the task's code and further options.
        options: The options of all tasks, each named `task.key`.

    Raises:
        OperatorError: An option belongs to no task, or a task lacks its name or its code.
    """
    references: dict[str, str] = {}
    for task in tasks:
        name, _, reference = task.partition("=")
        references[name] = reference

    prefixes = tuple(f"{name}." for name in references)
    if stray := [key for key in options if not key.startswith(prefixes)]:
        raise OperatorError(f"the option {stray[0]!r} does not name a task: write --option task.key=value")

    entries: dict[str, TaskEntry] = {}
    for name, reference in references.items():
        prefix = f"{name}."
        task_options = {key.removeprefix(prefix): value for key, value in options.items() if key.startswith(prefix)}
        if names_code(name):
            raise OperatorError(f"the task {name} has no name: write NAME={name}")

        if reference:
            entries[name] = task_entry(reference, task_options)
        elif name in BUILT_IN:
            entries[name] = task_entry(name, task_options)
        else:
            entries[name] = _ask_for_task(name, task_options)
    return entries


def _ask_for_task(name: str, options: dict[str, Any]) -> TaskEntry:
    """Ask at the terminal for a task's code, and for options in addition to the given ones."""
    reference = ask(f"Code of the task {name}, as train.py or file.py:Class (empty if it will be offered to you)")
    if not reference:
        raise OperatorError(
            f"name the code of the task {name}: write {name}=file.py:Class. If its code will be offered to you, "
            f"leave out this task, and run `murmur client task open {name} --data PATH` once you are enrolled"
        )

    entry = task_entry(reference, options)
    while answer := ask("Option of the task, such as data=patients.csv (empty: done)"):
        entry.options.update(parse_values([answer]))
    return entry


def install_task(directory: Path, task: str, options: dict[str, Any]) -> str:
    """Add the task name=reference to an enrolled client, and return its name. Options are named `key` or `task.key`."""
    name = task.partition("=")[0]
    settings = load_settings(directory)

    prefix = f"{name}."
    prefixed_options = {prefix + key.removeprefix(prefix): value for key, value in options.items()}
    entries = task_entries([task], prefixed_options)
    entry = with_open_arguments(name, with_tasks(settings, entries).tasks[name])
    change_settings(directory, ("tasks", name), entry.model_dump(mode="json", exclude_defaults=True))
    return name


def install_open_task(directory: Path, name: str, data: Path | None, study: str) -> None:
    """Add a task that runs offered code on a file or folder, or else on the site's table of a study.

    An installed task of that name then runs offered code instead. It keeps its other settings and its history.
    """
    from murmur.clients.offers.decisions import SiteOffers
    from murmur.clients.offers.kept_code import KeptCode
    from murmur.clients.offers.workplace import find_sandbox_problem
    from murmur.clients.site.record import FILE, Record

    settings = load_settings(directory)
    if name in settings.studies:
        raise OperatorError(f"client.toml has a study {name!r} already: give the open task another name")
    if data is None and study not in settings.studies:
        map_command = command_line("murmur", "client", "map", study=study, table="FILE", dir=directory)
        raise OperatorError(f"this site has not joined the study {study}: `{map_command}` joins it")
    if data is not None and not data.exists() and not settings.trainer.launcher:
        raise OperatorError(f"there is no file or folder {data}")
    if data is not None and data.resolve() in (settings.directory.resolve(), settings.workdir.resolve()):
        raise OperatorError(f"{data} has the agent's own files: name the data's file, or a folder of its own")
    if problem := find_sandbox_problem(settings):
        raise OperatorError(problem)

    if name in settings.tasks.keys() - settings.open_tasks.keys():
        with closing(Record(directory / FILE)) as record:  # its models still need this code
            KeptCode(record, SiteOffers(record)).keep_files(name, settings.tasks[name])
        out.print(f"{plain(name)} runs only offered code from now on. Its earlier models keep theirs.")
    source = str(data.absolute()) if data else STUDY + study
    if name in settings.tasks:  # in place, because a new key would follow the commented defaults below the table
        change_settings(directory, ("tasks", name), {"reference": OFFERS + source}, without=BY_KEY)
    else:
        change_settings(directory, ("tasks", name), {"offers": source})


def study_from_variables(directory: Path) -> None:
    """Take part in the study MURMUR_CLIENT_STUDY with the table MURMUR_CLIENT_TABLE, if the first variable is set.

    The first start enrolls the client if necessary, and adds the study. A later one only updates the table's path.
    The columns are not mapped here: a person at the site has to look at the proposal.
    """
    study = environment.variable("MURMUR_CLIENT_STUDY")
    table = environment.variable("MURMUR_CLIENT_TABLE")
    if not study:
        return

    from murmur.commands.client.study import add_study
    from murmur.tables.study import load_mapping, mapping_text

    if "://" not in table:  # a file, not a database
        if not Path(table).is_file():  # before the invitation is used up
            raise OperatorError(f"there is no table {table!r}: put it there, or set MURMUR_CLIENT_TABLE to its path")
        table = str(Path(table).absolute())

    require_writable(directory)
    enrol_once(directory)  # with MURMUR_CLIENT_JOIN and MURMUR_CLIENT_NAME, unless it is enrolled
    map_file = load_settings(directory).studies.get(study) or add_study(directory, study, table)

    mapping = load_mapping(map_file)
    if mapping.table != table:
        updated_mapping = mapping.model_copy(update={"table": table})
        map_file.write_text(mapping_text(updated_mapping, {}), encoding="utf-8")  # {}: no comments on columns


def task_entry(reference: str, options: dict[str, Any]) -> TaskEntry:
    """Return a task's entry for client.toml. Raise OperatorError if its file is missing, before anything is created."""
    source = Path(split_reference(reference)[0]).expanduser()
    if source.suffix == ".py" and not source.is_file() and not reference.startswith(FLOWER):
        raise OperatorError(f"there is no file {source} (looked in {Path.cwd()})")
    return TaskEntry(reference=reference, options=options)


def flower_tasks(apps: list[str], node_config: dict[str, Any], run_config: dict[str, Any]) -> dict[str, TaskEntry]:
    """Return Flower apps as tasks by name. All of them get the same configuration.

    Each app is given as name=app, or as the app alone, which gets the name "flower".
    """
    if (node_config or run_config) and not apps:
        raise OperatorError("--node-config and --run-config need --flower")

    options: dict[str, Any] = {}
    if node_config:
        options["node_config"] = node_config
    if run_config:
        options["run_config"] = run_config

    entries: dict[str, TaskEntry] = {}
    for argument in apps:
        name, equals, app = argument.partition("=")
        if not equals:
            name, app = "flower", argument
        if name in entries:
            raise OperatorError(f"two Flower apps have the name {name!r}: write --flower name=module:app")
        entries[name] = TaskEntry(reference=FLOWER + app, options=options)
    return entries

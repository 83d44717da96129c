"""`murmur client …`: take part as an organization."""

import sys
from pathlib import Path
from typing import Annotated

import typer

from murmur.commands.client.backup import backup, restore
from murmur.commands.client.cache import clear_cache
from murmur.commands.client.check import check, plan
from murmur.commands.client.code import code
from murmur.commands.client.compare import compare
from murmur.commands.client.consent import approve, confirm, deny, receipt, resume, site, stop
from murmur.commands.client.model import model
from murmur.commands.client.ranks import ranks
from murmur.commands.client.results import results
from murmur.commands.client.totals import ANSWER_HELP, answer_at_enrollment, print_answer, totals
from murmur.commands.health import client_health
from murmur.commands.options import Json, Option, parse_values
from murmur.commands.output import USAGE, exit_on_error, fail, out, plain, print_json, shell_command

client = typer.Typer(help="Take part in runs as an organization.", no_args_is_help=True, suggest_commands=False)

Site = Annotated[Path, typer.Option("--dir", envvar="MURMUR_CLIENT_DIR", help="the agent's folder")]
Table = Annotated[str, typer.Option(metavar="FILE", help="your table: CSV, .xlsx, .xls or .ods")]
HERE = Path("murmur-client")
TASK_HELP = "name=file.py:Class or name=module:Class; with only a name, the command asks for the rest"


@client.command()
def enroll(
    join: Annotated[str, typer.Argument(help="invitation, murmur://…")],
    name: Annotated[str, typer.Option(help="the client's name, as in the invitation")],
    directory: Site = HERE,
    task: Annotated[list[str] | None, typer.Option(help=f"{TASK_HELP}; repeatable")] = None,
    option: Annotated[
        list[str] | None, typer.Option("--option", "-o", help="task option as task.key=value, repeatable")
    ] = None,
    processes: Annotated[
        int | None, typer.Option(min=1, help="training processes of this client \\[default: one per GPU, or 1]")
    ] = None,
    new_key: Annotated[
        bool, typer.Option("--new-key", help="only replace the revoked key of the client in this folder")
    ] = False,
    proxy: Annotated[
        str, typer.Option(metavar="URL", help="HTTP proxy, saved in client.toml \\[default: HTTPS_PROXY]")
    ] = "",
    study: Annotated[str, typer.Option(help="name of a study to take part in, with --table")] = "",
    table: Table = "",
    json_: Json = False,
    share_totals: Annotated[str, typer.Option(help=f"{ANSWER_HELP} \\[default: ask, or else coordinator]")] = "",
    proxy_ca: Annotated[
        Path | None, typer.Option(metavar="FILE", help="CA certificate of your proxy, if it inspects TLS")
    ] = None,
    start: Annotated[bool, typer.Option("--start", help="then check the data, and run the agent")] = False,
) -> None:
    """Enroll this organization: create its key and client.toml. In a terminal, it asks for what is missing."""
    from murmur.commands.client.enroll import ask, enroll_here, task_entries
    from murmur.commands.client.start import check_and_start, correct_tasks, has_enrolled

    if start and (study or json_):
        fail("--start works neither with --json nor with --study, whose columns you must map first", USAGE)

    with exit_on_error():
        if study:
            from murmur.commands.client.study import check_table

            table = table or ask(f"Your table for the study {study}")
            check_table(table)  # before the invitation is used up
        elif not task and not new_key:
            task = ask("Name of the task to install (empty: add one later)").split()

        tasks = task_entries(task or [], parse_values(option))
        if start and not new_key and has_enrolled(join, name, directory):
            out.print(f"{plain(name)} is enrolled already. If its key was revoked, add --new-key.")
            if share_totals or processes or proxy or proxy_ca:
                out.print("Only --task and --option apply again: change other settings in client.toml.", style="yellow")
            print_answer(directory)
            correct_tasks(directory, tasks)
            raise typer.Exit(check_and_start(directory))
        if start and not (tasks or new_key):
            fail("--start needs a task: add --task NAME=train.py", USAGE)

        answer = "unanswered" if new_key else answer_at_enrollment(share_totals)
        enrolled = enroll_here(
            join,
            name,
            directory,
            tasks=tasks,
            processes=processes,
            new_key=new_key,
            proxy=proxy,
            proxy_ca=proxy_ca,
            share_totals=answer,
        )
        if not new_key:
            print_answer(directory)
        if study:
            from murmur.commands.client.study import add_study

            add_study(directory, study, table)
        if start:
            raise typer.Exit(check_and_start(directory))

    if json_:
        return print_json(enrolled)
    out.print(f"[bold]{plain(enrolled['client'])}[/] is {enrolled['state']}; the fingerprint of its key is")
    out.print(f"  [bold]{enrolled['fingerprint']}[/]")
    if not (study or tasks or new_key):
        add_command = shell_command("murmur", "client", "task", "add", "NAME=file.py:Class", "--dir", directory)
        open_command = shell_command("murmur", "client", "task", "open", "NAME", "--data", "PATH", "--dir", directory)
        out.print(f"No task is installed yet. Add one before you start the agent: {add_command}", soft_wrap=True)
        out.print(f"If its code will be offered to you: {open_command}", soft_wrap=True)

    if study:
        next_step = "Prepare your table"
        next_command = shell_command("murmur", "client", "map", "--dir", directory)
    else:
        next_step = "Start the agent"
        next_command = shell_command("murmur", "client", "join", "--dir", directory)
    out.print(f"Tell it to the coordinator's admin. {next_step}: {next_command}", soft_wrap=True)


task_commands = typer.Typer(help="Tasks that are installed at this site.", no_args_is_help=True, suggest_commands=False)
client.add_typer(task_commands, name="task")
client.add_typer(code, name="code")


@task_commands.command("add")
def add_task(
    task: Annotated[str, typer.Argument(help=TASK_HELP)], option: Option = None, directory: Site = HERE
) -> None:
    """Add a task to client.toml. Paths are relative to the current folder."""
    from murmur.commands.client.enroll import install_task

    with exit_on_error():
        name = install_task(directory, task, parse_values(option))
    check_command = shell_command("murmur", "client", "check", "--task", name, "--dir", directory)
    out.print(f"Added {name}. Test it: {check_command}", soft_wrap=True)


@task_commands.command("args")
def task_arguments(
    name: Annotated[str, typer.Argument(help="the task's name")],
    open_: Annotated[
        list[str] | None, typer.Option("--open", metavar="ARGUMENT", help="let runs set and see it, repeatable")
    ] = None,
    close: Annotated[list[str] | None, typer.Option(metavar="ARGUMENT", help="undo that, repeatable")] = None,
    directory: Site = HERE,
) -> None:
    """Show or change which of a script's arguments runs may set, such as lr. That needs no restart."""
    from murmur.commands.client.arguments import change_arguments

    with exit_on_error():
        change_arguments(directory, name, open_ or (), close or ())


@task_commands.command("open")
def open_task(
    name: Annotated[str, typer.Argument(help="the task's name in recipes")],
    data: Annotated[Path | None, typer.Option(help="the only data file or folder that offered code may read")] = None,
    study: Annotated[str, typer.Option(help="instead, this site's cleaned table of this study")] = "",
    directory: Site = HERE,
) -> None:
    """Open a new or an installed task to offered code. That runs in a sandbox, and only after you have accepted it."""
    from murmur.commands.client.enroll import install_open_task

    if bool(data) == bool(study):
        fail("name the data that offered code may read: either --data PATH or --study NAME", USAGE)
    with exit_on_error():
        install_open_task(directory, name, data, study)
    page_command = shell_command("murmur", "client", "site", "--dir", directory)
    out.print(f"Opened {plain(name)}. Review offers on this site's page: {page_command}", soft_wrap=True)


@client.command("map")
def map_table(
    directory: Site = HERE,
    study: Annotated[str, typer.Option(help="name of the study, if there are several or a new one")] = "",
    table: Table = "",
    ask: Annotated[bool, typer.Option(help="ask for units")] = True,
) -> None:
    """Propose which columns, units and codes of your table belong to a study, and write map.toml."""
    from murmur.commands.client.study import map_table

    with exit_on_error():
        map_table(directory, study, table, ask=ask)


@client.command()
def join(
    directory: Site = HERE,
    flower: Annotated[
        list[str] | None,
        typer.Option(help="Flower app in addition to client.toml: \\[task=]module:app, file.py:app or a folder"),
    ] = None,
    node_config: Annotated[
        list[str] | None, typer.Option(help="key=value for the Flower app's node_config, repeatable")
    ] = None,
    run_config: Annotated[
        list[str] | None, typer.Option(help="key=value for the Flower app's run_config, repeatable")
    ] = None,
) -> None:
    """Run the agent, which takes part in runs until you stop it."""
    from murmur.clients.agent.agent import main as run_agent
    from murmur.commands.client.enroll import flower_tasks, study_from_variables

    with exit_on_error():
        tasks = flower_tasks(flower or [], parse_values(node_config), parse_values(run_config))
        study_from_variables(directory)  # if MURMUR_CLIENT_STUDY is set: enrolls if necessary, and adds that study
        raise typer.Exit(run_agent(["--dir", str(directory)], tasks=tasks))


@client.command()
def ledger(
    directory: Site = HERE,
    json_: Json = False,
) -> None:
    """Show the privacy budget that each data set has spent, over all runs."""
    from murmur.commands.client.ledger import show_ledger

    with exit_on_error():
        show_ledger(directory, as_json=json_)


for command in (site, stop, resume, approve, deny, confirm, totals, receipt, backup, restore):
    client.command()(command)
client.command("clear-cache")(clear_cache)
client.command()(check)
client.command()(plan)
client.command()(ranks)
client.command()(results)
client.command()(compare)
client.command("health")(client_health)
client.add_typer(model, name="model")


@client.command("policy")
def show_policy(directory: Site = HERE, json_: Json = False) -> None:
    """Show this site's policy, and what its studies disclose. No coordinator can change it."""
    from murmur.commands.client.site import show_policy

    with exit_on_error():
        show_policy(directory, as_json=json_)


@client.command("status")
def show_status(directory: Site = HERE, json_: Json = False) -> None:
    """Show whether this client is enrolled, approved and running, and its tasks. Exit code 1 if it cannot take part."""
    from murmur.commands.client.site import show_status

    with exit_on_error():
        exit_code = show_status(directory, as_json=json_)
    raise typer.Exit(exit_code)


@client.command("service")
def systemd_service(
    directory: Site = HERE,
    user: Annotated[str, typer.Option(help="user that runs the agent")] = "murmur-agent",
    data: Annotated[
        list[Path] | None, typer.Option(help="folder with data, read-only for the agent; repeatable")
    ] = None,
) -> None:
    """Print a systemd unit for this agent, for /etc/systemd/system/murmur-agent.service."""
    from murmur.clients.site.systemd import systemd_unit

    with exit_on_error():
        data_folders = tuple(path.absolute() for path in data or ())
        sys.stdout.write(systemd_unit(directory.absolute(), user, data_folders))

"""`murmur up`: runs a coordinator with its dashboard and one client on this machine, for trying a task.

The folder keeps both: the next `up` continues with them. Plain HTTP on loopback and a single client are only for
trying; use `murmur coordinator init` for production.
"""

from __future__ import annotations

import shlex
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.child_processes import Children
from murmur.options import Option, parse_values
from murmur.output import exit_on_error, out, shell_command
from murmur.protocol.errors import OperatorError

if TYPE_CHECKING:
    from murmur.client import Client
    from murmur.clients.settings import TaskEntry

CLIENT_NAME = "local"
TASK_NAME = "my-task"  # as in a new recipe


@exit_on_error()
def up(
    task: Annotated[
        str, typer.Argument(help="file.py:Class or module:Class; omit it to continue an earlier `up`")
    ] = "",
    option: Option = None,
    port: Annotated[int, typer.Option(min=1, max=65_535, help="port of the dashboard")] = 8443,
    folder: Annotated[Path, typer.Option("--dir", help="folder for both; the next `up` continues there")] = Path(
        "murmur-up"
    ),
) -> None:
    """Try a task with your own data: start a coordinator, its dashboard and one client on this machine."""
    from murmur.commands.client.enroll import task_entry
    from murmur.local_federation import start_agent, start_coordinator, wait, wait_until

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # ends all children, like Ctrl-C
    folder = folder.resolve()
    logs = folder / "logs"
    client_folder = folder / "client"

    # The first `up` needs a task. Later ones use the task in client.toml.
    is_enrolled = (client_folder / "client.toml").exists()
    if is_enrolled and task:
        raise OperatorError(f"{client_folder} already has a client with tasks in its client.toml: omit the task")
    if not is_enrolled and not task:
        raise OperatorError("name a task: murmur up task.py:Class")
    tasks = {TASK_NAME: task_entry(task, parse_values(option))} if task else {}

    with Children(logs) as children:
        client, login = start_coordinator(children, folder / "coordinator", logs / "coordinator.log", port=port)
        _prepare_client(client, client_folder, tasks)
        start_agent(children, CLIENT_NAME, client_folder)

        # `exit_codes()` lists only the processes that have ended, so it is empty while all of them run.
        def online_or_dead() -> bool | None:
            if any(view.online for view in client.clients()) or children.exit_codes():
                return True
            return None  # `wait_until` keeps waiting only for None

        wait_until(online_or_dead, "the client did not come online")

        if not children.exit_codes():
            out.print(f"dashboard: [bold]{login}[/]  (the link works once)", soft_wrap=True)
            data_folder = shell_command(folder / "coordinator")
            out.print(f"[bold]export MURMUR_DATA={data_folder}[/], and in that shell:", soft_wrap=True)
            out.print(shlex.join(_start_run_command(client_folder)), soft_wrap=True, markup=False, highlight=False)
            wait(children)  # until Ctrl-C, or until a process ends
        if exit_codes := children.exit_codes():
            raise OperatorError(f"a process ended with code {exit_codes[0]}; see {logs}")


def _prepare_client(client: Client, client_folder: Path, tasks: dict[str, TaskEntry]) -> None:
    """Enroll a client with these tasks. Without tasks, check that the existing one has this coordinator's address."""
    from murmur.clients.settings import SitePolicy, load_settings
    from murmur.local_federation import admit

    if not tasks:
        enrolled_url = load_settings(client_folder).coordinator
        if enrolled_url != client.url:
            raise OperatorError(f"the client's coordinator was at {enrolled_url}: use the same --port")
        return
    admit(client, client_folder, name=CLIENT_NAME, tasks=tasks, policy=SitePolicy(require_secure=False), processes=1)


def _start_run_command(client_folder: Path) -> Iterator[str]:
    """Yield the words of the command that starts a run of the client's first task."""
    from murmur.clients.settings import load_settings

    (name, entry), *_ = load_settings(client_folder).tasks.items()
    yield from ("murmur", "run", "start", "recipe.toml", "--watch", "--task", entry.reference)
    for key, value in entry.options.items():
        yield from ("--option", f"{key}={value}")
    for change in (f"task={name}", "secure.on=false", "cohort.min=1"):
        yield from ("--set", change)

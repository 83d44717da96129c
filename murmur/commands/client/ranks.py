"""`murmur client ranks`: the training processes of a client with several machines."""

import logging
import os
import socket
from pathlib import Path
from typing import Annotated

import typer

from murmur.commands.output import exit_on_error


def ranks(
    directory: Annotated[
        Path, typer.Option("--dir", envvar="MURMUR_CLIENT_DIR", help="the agent's folder, on the machine of rank 0")
    ] = Path("murmur-client"),
    task: Annotated[str, typer.Option(help="name in client.toml, if it has several tasks")] = "",
    rendezvous: Annotated[str, typer.Option(help="host:port where processes meet, overrides the launcher")] = "",
    wait_s: Annotated[float, typer.Option(min=1, help="seconds to wait for the agent")] = 600,
    stdio: Annotated[bool, typer.Option("--stdio", help="serve the agent whose launcher started this")] = False,
    agent: Annotated[str, typer.Option(metavar="HOST", help="the agent's machine, with :PORT if it has another")] = "",
    secret: Annotated[Path, typer.Option(help="with --agent: a copy of the agent's secret")] = Path("machines.secret"),
) -> None:
    """Add this machine's GPUs to a site's training.

    With --agent, it runs until you stop it. You can instead start it on all of the site's machines with
    torchrun --no-python or srun. Rank 0 must then be on the agent's machine. The exit code is 0 when the agent ends,
    and 1 when a process died: start it again, for example in a loop.
    """
    from murmur.engine.machine.launchers import read_launched_rank
    from murmur.protocol.system import logs

    if agent:
        from murmur.clients.machines import member
        from murmur.clients.machines.secret import read_secret

        logs.start_service_log(logging.INFO)
        with exit_on_error():
            member.serve(agent, read_secret(secret))

    if stdio:
        from murmur.clients.launcher.serving import main

        with exit_on_error():
            raise typer.Exit(main(rendezvous))

    with exit_on_error():
        launched = read_launched_rank(os.environ, rendezvous)  # this process's rank, from the launcher's variables
        is_rank_0 = launched.rank == 0
        logs.to_stderr(logging.INFO if is_rank_0 else logging.WARNING)
        agent_socket = _agent_socket(directory, task) if is_rank_0 else None  # only rank 0 talks to the agent

        from murmur.engine.processes.multi_node import serve

        exit_code = serve(launched, agent_socket, wait_s=wait_s)  # runs the agent's jobs until the agent ends
    raise typer.Exit(exit_code)


def _agent_socket(directory: Path, task: str) -> Path:
    """Return the socket that connects the agent and a task's trainer. An empty `task` means the client's only one."""
    from murmur.clients.settings import FILE, load_settings
    from murmur.clients.trainer.multi_node import socket_path
    from murmur.protocol.errors import OperatorError

    if not (directory / FILE).exists():
        raise OperatorError(
            f"rank 0 is on {socket.gethostname()}, which has no {directory / FILE}: check --dir, and make the agent's "
            "machine the first one, with torchrun's --node-rank 0"
        )
    settings = load_settings(directory)
    names = sorted(settings.tasks)
    if not task and len(names) == 1:
        (task,) = names
    if task not in settings.tasks:
        raise OperatorError(f"--task {task or '…'}: client.toml has {', '.join(names) or 'no task'}")
    return socket_path(settings.workdir / "trainers" / task)

"""`murmur client enroll --start`: one line takes a site from its invitation to a running agent."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path

import typer

from murmur.clients.agent.agent import main as run_agent
from murmur.clients.agent.enrolment import is_invited
from murmur.clients.identity import load_identity
from murmur.clients.settings import FILE, TaskEntry, change_settings, load_settings, with_tasks
from murmur.clients.site.policy_text import describe_participation
from murmur.commands.client.check_report import check_command, find_site
from murmur.commands.output import FAILED, out, plain, shell_command
from murmur.protocol.joining import parse_join

EXAMPLES_CHECKED = 2000


def has_enrolled(join: str, name: str, directory: Path) -> bool:
    """Return whether the folder already belongs to the invited site, as when its staff paste the line again."""
    return (directory / FILE).exists() and is_invited(load_settings(directory), parse_join(join), name)


def correct_tasks(directory: Path, tasks: Mapping[str, TaskEntry]) -> None:
    """Give the site's tasks the code and options of the command line."""
    without_tasks = load_settings(directory).model_copy(update={"tasks": {}})
    for name, entry in with_tasks(without_tasks, tasks).tasks.items():
        change_settings(directory, ("tasks", name), {"reference": entry.reference, "options": entry.options})


def check_and_start(directory: Path) -> int:
    """Check each task, show what the site agrees to, and run its agent. Return the exit code."""
    settings = load_settings(directory)
    for task in sorted(settings.tasks.keys() - settings.studies.keys()):
        site = find_site(directory, task, None, {}, limit=EXAMPLES_CHECKED, show=False)
        if check_command(site, as_json=False):
            out.print("The agent has not started. Correct the data or the task's options, and run the line again.")
            return FAILED

    out.print(f"\nThe policy of {plain(settings.name)}, in {plain(directory / FILE)}:", soft_wrap=True)
    for sentence in describe_participation(settings.policy):
        out.print(f"  {plain(sentence)}", soft_wrap=True)
    out.print("Read this fingerprint to the coordinator's admin:")
    out.print(f"  [bold]{load_identity(settings.key_file).fingerprint}[/]")
    join_command = shell_command("murmur", "client", "join", dir=directory)
    out.print(f"To start the agent another time: {join_command}", soft_wrap=True)

    if sys.stdin.isatty() and not typer.confirm("Take part under this policy, and start the agent now?", default=None):
        return 0
    return run_agent(["--dir", str(directory)])

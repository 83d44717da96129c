"""How `--help` groups commands and options."""

from typing import Any

import click
from typer.core import TyperGroup

# For each group of commands, its sections in order, with their commands in order. Short groups need no sections.
SECTIONS: dict[str, dict[str, str]] = {
    "": {
        "Try Murmur on this machine": "demo up",
        "Statisticians: analyze the tables of several sites": "study table predict",
        "ML engineers: train and evaluate models": "run recipe model base images",
        "Researchers: simulate many clients": "simulate compare sweep tune data",
        "Sites: take part with your own data": "client doctor",
        "Admins: operate a federation": "coordinator audit bundle",
    },
    "client": {
        "Set up": "enroll task map check plan clear-cache backup restore",
        "Run the agent": "join service ranks status health",
        "Decide what this site takes part in": "site policy totals approve deny code confirm stop resume",
        "See what it sent and gained": "results compare model ledger receipt",
    },
    "coordinator": {
        "Set up and run": "init serve health certificate",
        "Sites": "invite invitations clients approve suspend reinstate revoke",
        "People": "login user token sign-in",
        "Maintenance": "backup restore pair migrate openapi",
    },
    "model": {
        "Look at versions": "list show card evaluate ask",
        "Use a version": "pull export",
        "Name versions with aliases": "promote rollback unalias history",
        "Free disk space": "delete retention",
    },
    "run": {
        "Start and control": "start clone pause resume stop",
        "Follow and compare": "list show watch logs compare export",
        "Free disk space": "prune delete",
    },
    "study": {
        "Try it on this machine": "try",
        "Set up": "new check publish status release",
        "Ask and report": "stats survival fit result report",
        "Test a task without data": "mock",
    },
}

# The same for the options of a command that has many. `--help` shows the section "Options" first.
OPTION_SECTIONS: dict[str, dict[str, str]] = {
    "simulate": {
        "Options": "--sites --partition --each --strategy --rounds --recipe --set --option --baselines --out",
        "Training": "--cohort --seed --init --secure --plain",
        "Central test": "--test-clients --test-task --test-every --test-metric --test-target --patience",
        "Simulated time": "--world --plot",
        "Speed": "--backend --workers --ray",
        "Storage and output": "--data --store --all-versions --resume --json",
    },
}


class RootGroup(TyperGroup):
    """The command `murmur`, with the sections applied to all commands below it."""

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        _lay_out(self, path="")


def _lay_out(command: click.Command, path: str) -> None:
    if path in OPTION_SECTIONS:
        _arrange_options(command, OPTION_SECTIONS[path])
    if isinstance(command, click.Group):
        _arrange(command, SECTIONS.get(path, {}))
        for name, subcommand in command.commands.items():
            _lay_out(subcommand, f"{path} {name}".strip())


def _arrange(group: click.Group, sections: dict[str, str]) -> None:
    """Put a group's commands into their sections, and into the order of those. A narrowed group lacks some."""
    for title, names in sections.items():
        for name in names.split():
            if command := group.commands.pop(name, None):
                vars(command)["rich_help_panel"] = title
                group.commands[name] = command


def _arrange_options(command: click.Command, sections: dict[str, str]) -> None:
    """Put a command's options into their sections, and into the order of those."""
    options = {param.opts[0]: param for param in command.params}
    for title, names in sections.items():
        for name in names.split():
            vars(options[name])["rich_help_panel"] = title
            command.params.remove(options[name])
            command.params.append(options[name])

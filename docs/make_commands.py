"""Print the page of all commands: python docs/make_commands.py > docs/reference/commands.md"""

import re
from collections.abc import Iterator

import click
import typer

from murmur.cli import app
from murmur.commands.layout import SECTIONS

HEAD = """# Commands

This page lists the commands by role, with their arguments and options. Some options mean the same in every command that
has them:

| Option | Meaning |
|---|---|
| `--out` | The file or folder to write. |
| `--dir` | A site's folder. For `demo`, `up`, `compare`, `sweep` and `tune`, the folder in which they work. |
| `--data` | The data folder of a coordinator on this machine. In `client` commands, a site's data instead. |
| `--set` | Overrides a setting of the recipe, for example `train.lr=0.1`. |
| `--option`, `-o` | Passes an argument to the task's class, for example `data=patients.csv`. |
| `--json` | Prints JSON instead of a table. Commands that follow a run print JSON Lines. |

| Exit code | Meaning |
|---|---|
| 0 | success |
| 1 | failure |
| 2 | wrong usage |
| 3 | timeout |
| 4 | coordinator unreachable, or not allowed |
| 130 | Ctrl-C |
"""


def page() -> str:
    root = typer.main.get_command(app)
    assert isinstance(root, click.Group)

    blocks = [HEAD, "`murmur` itself has these options:\n", parameter_table(root)]
    for title, names in SECTIONS[""].items():
        blocks.append(f"## {title}\n")
        for name in names.split():
            blocks += command_blocks(root.commands[name], name)
    return "\n".join(blocks)


def command_blocks(command: click.Command, path: str) -> Iterator[str]:
    """Yield the heading, summary and table of a command, or of each command in a group."""
    if command.hidden:
        return
    if isinstance(command, click.Group):
        for name, subcommand in command.commands.items():
            yield from command_blocks(subcommand, f"{path} {name}")
        return

    summary = (command.help or "").split("\n\n")[0]
    yield f"### murmur {path}\n"
    yield f"{to_markdown(summary)}\n"
    if command.params:
        yield parameter_table(command)


def parameter_table(command: click.Command) -> str:
    """The arguments and options that `--help` shows, with their defaults and ranges."""
    context = click.Context(command, show_default=True)

    rows = ["| Argument or option | Meaning |\n|---|---|\n"]
    for parameter in command.params:
        record = parameter.get_help_record(context)
        if record is None:  # hidden
            continue
        usage, meaning = record
        if isinstance(parameter, click.Option):
            usage = option_usage(parameter, context)
        rows.append(f"| `{usage}` | {to_markdown(meaning)} |\n")
    return "".join(rows)


def option_usage(option: click.Option, context: click.Context) -> str:
    """An option's names and its value, such as `--option, -o TEXT` or `--store, --no-store`."""
    names = ", ".join((*option.opts, *option.secondary_opts))
    if option.is_flag:
        return names

    # GitHub and MkDocs disagree on how to escape a bar within code in a table.
    value = option.make_metavar(context).removesuffix(" RANGE").replace("|", " / ")
    return f"{names} {value}"


def to_markdown(help_text: str) -> str:
    """Put a help text on one line, and escape what Markdown would take for markup outside of code."""
    line = " ".join(help_text.replace("\\[", "[").split())
    parts = line.split("`")
    parts[::2] = [re.sub(r"[*|\[]", r"\\\g<0>", prose).replace("<", "&lt;") for prose in parts[::2]]
    return "`".join(parts)


if __name__ == "__main__":
    typer.echo(page(), nl=False)

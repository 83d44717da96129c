"""`murmur client enroll --start`: one line takes a site from its invitation to a running agent."""

from collections.abc import Mapping
from pathlib import Path

from murmur.clients.agent.enrolment import is_invited
from murmur.clients.identity import load_identity
from murmur.clients.settings import FILE, TaskEntry, change_settings, load_settings, with_tasks
from murmur.clients.site.policy_text import describe_participation
from murmur.commands.client.arguments import with_open_arguments
from murmur.commands.output import FAILED, confirms, out, plain, shell_command
from murmur.protocol.joining import parse_join

EXAMPLES_CHECKED = 2000


def has_enrolled(join: str, name: str, directory: Path) -> bool:
    """Return whether the folder already belongs to the invited site, as when its staff paste the line again."""
    return (directory / FILE).exists() and is_invited(load_settings(directory), parse_join(join), name)


def correct_tasks(directory: Path, tasks: Mapping[str, TaskEntry]) -> None:
    """Add the command line's tasks and options to client.toml. Ask before changing a value, and remove none."""
    settings = load_settings(directory)
    without_tasks = settings.model_copy(update={"tasks": {}})
    for name, new in with_tasks(without_tasks, tasks).tasks.items():
        old = settings.tasks.get(name) or with_open_arguments(name, new)
        reference = _choose(name, old.reference, new.reference)
        options = dict(old.options)
        for key, value in new.options.items():
            options[key] = _choose(f"{name}.{key}", options.get(key, value), value)
        opened = old.model_dump(mode="json", include={"open_args", "named_args"}, exclude_defaults=True)
        change_settings(directory, ("tasks", name), {"reference": reference, "options": options, **opened})


def _choose(key: str, old: object, new: object) -> object:
    return new if old == new or confirms(f"{FILE} has {key} = {old}. Change it to {new}?") else old


def check_and_start(directory: Path) -> int:
    """Check each task, show what the site agrees to, and run its agent. Return the exit code."""
    from murmur.clients.agent.agent import main as run_agent
    from murmur.commands.client.check_report import check_command, find_site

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

    if not confirms("Take part under this policy, and start the agent now?"):
        return FAILED
    return run_agent(["--dir", str(directory)])

"""Opens a script's arguments to runs: when a site installs it, and later with `murmur client task args`."""

import sys
from collections.abc import Collection, Sequence
from contextlib import closing
from pathlib import Path

import typer

from murmur.clients.offers.decisions import SiteOffers
from murmur.clients.settings import TaskEntry, change_settings, load_settings
from murmur.clients.site.arguments import SiteArguments
from murmur.clients.site.record import FILE, Record
from murmur.commands.output import err, out, plain
from murmur.protocol.arguments import Argument, is_name
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.site_arguments import how_to_open
from murmur.protocol.task_references import OFFERS, names_script

NONE = "none"


def with_open_arguments(task: str, entry: TaskEntry) -> TaskEntry:
    """Return a new task with its script's usual settings opened. In a terminal, the user may edit that list."""
    arguments = SiteArguments.of(task, entry)
    declared = arguments.declarations.by_name
    if not declared:
        return entry

    names = [*filter(arguments.is_harmless, declared)]
    closed = ", ".join(name for name in declared if name not in names)
    if sys.stdin.isatty():
        if closed:
            err.print(plain(f"These may select or protect your data, or are your own: {closed}."), soft_wrap=True)
        err.print("Of a closed argument, runs only see the value if it is the default in the script.", soft_wrap=True)
        question = f"Arguments of {task} that runs may set and see, or {NONE}"
        answer: str = typer.prompt(question, default=" ".join(names) or NONE, err=True)
        names = [] if answer.strip() == NONE else _checked_names(answer.replace(",", " ").split(), arguments)
    else:
        note = f"Runs may set and see these arguments of {task}: {', '.join(names) or NONE}."
        if closed:
            note += f" Closed: {closed}. To open one: {how_to_open(task, ['NAME'])}"
        err.print(plain(note), soft_wrap=True)

    listed = tuple(filter(arguments.is_harmless, names))
    named = tuple(name for name in names if name not in listed)
    return entry.model_copy(update={"open_args": listed, "named_args": named})


def change_arguments(directory: Path, task: str, to_open: Sequence[str], to_close: Sequence[str]) -> None:
    """Open and close arguments of a task in client.toml, and print all of them."""
    tasks = load_settings(directory).tasks
    if task not in tasks:
        raise OperatorError(f"this site has no task {task!r}; it has: {', '.join(tasks) or NONE}")
    entry = tasks[task]
    if not names_script(entry.reference) and not entry.reference.startswith(OFFERS):
        raise OperatorError(f"{task} is not a script: its class names the options that runs may set in shared_options")

    with closing(Record(directory / FILE)) as record:
        offers = SiteOffers(record)
        arguments = _of_all_code(task, entry, offers)
        closed = _checked_names(to_close, arguments)
        if unknown := [name for name in closed if name not in (*arguments.open_names, *arguments.declarations.by_name)]:
            raise OperatorError(f"{unknown[0]} is not open. Open: {', '.join(arguments.open_names) or NONE}")

        own = SiteArguments.of(task, entry)
        named = (*own.named, *_checked_names(to_open, arguments))
        wanted = {"open_args": own.listed, "named_args": named}
        changes = {key: [name for name in dict.fromkeys(names) if name not in closed] for key, names in wanted.items()}
        entry = entry.model_copy(update={key: tuple(names) for key, names in changes.items()})
        if to_open or to_close:
            change_settings(directory, ("tasks", task), changes)
            offers.close_arguments(task, closed)
        _print_arguments(_of_all_code(task, entry, offers))


def _of_all_code(task: str, entry: TaskEntry, offers: SiteOffers) -> SiteArguments:
    """Return a task's arguments. One counts as open if any accepted offer has it open."""
    of_offers = (name for offer in offers.all() if offer.task == task for name in offer.open_args)
    return SiteArguments.of(task, entry).with_listed([*of_offers])


def _print_arguments(arguments: SiteArguments) -> None:
    opened = ", ".join(map(_describe, arguments.opened())) or NONE
    out.print(f"Runs may set and see: {plain(opened)}", soft_wrap=True)
    if others := [name for name in arguments.declarations.by_name if name not in arguments.open_names]:
        out.print(f"Closed numbers and choices: {plain(', '.join(others))}", soft_wrap=True)


def _checked_names(texts: Collection[str], arguments: SiteArguments) -> list[str]:
    if invalid := [text for text in texts if not is_name(text.lstrip("-"))]:
        raise OperatorError(f"{invalid[0]!r} is not the name of an argument, such as lr or batch-size")
    return [arguments.declarations.name_for(text) for text in texts]


def _describe(argument: Argument) -> str:
    return argument.name if argument.default is None else f"{argument.name} (now {argument.default})"

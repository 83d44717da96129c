"""`murmur client totals`: show or change who may learn this site's totals and results."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.commands.client.consent import HERE, Site
from murmur.commands.output import err, exit_on_error, out, plain, shell_command

if TYPE_CHECKING:
    from rich.console import Console

    from murmur.protocol.totals_answers import Answer

ANSWER_HELP = "who may learn this site's totals and results: yes (anyone who sees results), coordinator or no"


def totals(answer: Annotated[str, typer.Argument(help=ANSWER_HELP)] = "", directory: Site = HERE) -> None:
    """Show or change who may learn this site's totals and results. A change applies to later evaluations."""
    from murmur.clients.agent.process import agent_pid
    from murmur.clients.settings import load_settings
    from murmur.clients.site.totals_question import describe_answer, save_answer

    with exit_on_error():
        current_answer = load_settings(directory).share_totals
        if not answer:
            _print_question(out)
            out.print(f"This site's answer: [bold]{current_answer}[/]")
            return
        save_answer(directory, answer.lower())
        settings = load_settings(directory)

    out.print(plain(describe_answer(settings.share_totals)), soft_wrap=True)
    if keys := settings.keys_beyond_answer:
        out.print(plain(f"[policy] in client.toml still reveals more: remove {', '.join(keys)}"), style="yellow")
    if not agent_pid(directory):
        join_command = shell_command("murmur", "client", "join", dir=directory)
        out.print(f"The other sites learn this only when the agent runs: {join_command}", soft_wrap=True)


def answer_at_enrollment(given: str) -> Answer:
    """Return the answer of the command line, else that of a person at the terminal, else the default.

    Raises:
        typer.BadParameter: The given answer is unknown.
    """
    from murmur.clients.site.totals_question import NEW_SITES, choices

    answers: dict[str, Answer] = {answer: answer for answer in choices()}
    if given:
        if given.lower() not in answers:
            raise typer.BadParameter(", ".join(answers), param_hint="--share-totals")
        return answers[given.lower()]
    if not sys.stdin.isatty():
        return NEW_SITES

    _print_question(err)
    while True:
        typed = typer.prompt(f"Answer ({', '.join(answers)})", default=NEW_SITES, err=True).strip().lower()
        if typed in answers:
            return answers[typed]


def print_answer(directory: Path) -> None:
    """Print what follows from a new site's answer, and how to change it."""
    from murmur.clients.settings import load_settings
    from murmur.clients.site.totals_question import describe_answer

    description = plain(describe_answer(load_settings(directory).share_totals))
    totals_command = shell_command("murmur", "client", "totals", dir=directory)
    err.print(f"{description} Other answers: {totals_command}", soft_wrap=True)


def _print_question(screen: Console) -> None:
    from rich.table import Table

    from murmur.clients.site.totals_question import choices, question, reassurance

    screen.print(f"[bold]{plain(question())}[/]")
    table = Table.grid(padding=(0, 2), pad_edge=True)
    for answer, choice in choices().items():
        table.add_row(f"[bold]{answer}[/]", plain(f"{choice.who}. {choice.consequence}"))
    screen.print(table)
    screen.print(plain(reassurance()))

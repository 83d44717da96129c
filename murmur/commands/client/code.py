"""`murmur client code …`: read the code that this site was offered or has kept, and accept or deny it."""

from collections.abc import Generator
from contextlib import closing, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from murmur.commands.client.consent import HERE, Site
from murmur.commands.options import Json
from murmur.commands.output import exit_on_error, out, plain, print_json, print_table

if TYPE_CHECKING:
    from murmur.clients.offers.changes import FileChange
    from murmur.clients.offers.decisions import SiteOffers
    from murmur.clients.settings import Settings

code = typer.Typer(help="Review offered code, and withdraw old code.", no_args_is_help=True, suggest_commands=False)

Hash = Annotated[str, typer.Argument(metavar="HASH", help="12 or more digits of the code's hash")]
_SIGNS = {"same": (" ", "none"), "added": ("+", "green"), "removed": ("-", "red"), "gap": ("…", "dim")}


@code.command("list")
def list_code(directory: Site = HERE, json_: Json = False) -> None:
    """List the code that was offered to this site, and the copies that it keeps of installed code, newest first."""
    from murmur.clients.offers.changes import visible
    from murmur.clients.site.code_page import status_of

    with _site_offers(directory) as (offers, _):
        received = offers.all()
    if json_:
        return print_json([asdict(offer) for offer in received])
    if not received:
        return out.print("No code has been offered yet.")
    rows = [(o.short_hash, o.task, status_of(o)[0], visible(o.author), visible(o.purpose)) for o in received]
    print_table("Code", ("hash", "task", "state", "by", "purpose"), rows)


@code.command()
def show(
    digits: Hash,
    whole: Annotated[bool, typer.Option("--whole", help="show all lines, not only the changes")] = False,
    directory: Site = HERE,
) -> None:
    """Show an offer's author, purpose and requirements, its check, and its changes since the last accepted code."""
    from murmur.clients.site.code_page import review_of, status_of
    from murmur.commands.client.check_report import show_finding

    with _site_offers(directory) as (offers, settings):
        review = review_of(offers, settings, offers.named(digits), whole=whole)

    offer = review.received
    out.print(f"[bold]{offer.sha256}[/] for {plain(offer.task)}", soft_wrap=True)
    reviewer = f", reviewed by {offer.reviewer}" if offer.reviewer and offer.state == "accepted" else ""
    for label, text in [("State", status_of(offer)[0] + reviewer), *review.facts]:
        out.print(f"[dim]{label}:[/] {plain(text)}", soft_wrap=True)
    for finding in offer.trial.findings if offer.trial else ():
        show_finding(finding)
    if review.earlier:
        out.print(f"\nChanges since the accepted code {review.earlier.short_hash}; --whole shows all lines.")
    for file in review.files:
        _show_file(file)


@code.command()
def accept(
    digits: Hash,
    directory: Site = HERE,
    close: Annotated[
        list[str] | None, typer.Option(metavar="ARGUMENT", help="keep runs from setting this argument, repeatable")
    ] = None,
) -> None:
    """Let this code run on the open task's data, after a check. Runs may set its usual settings."""
    from murmur.clients.site.code_page import suggested_arguments
    from murmur.protocol.arguments import name_of
    from murmur.protocol.errors import OperatorError
    from murmur.protocol.system.declared_arguments import declarations_in_offer

    with _site_offers(directory) as (offers, _):
        offer = offers.named(digits)
        suggested = suggested_arguments(offers, offer)
        closed = [*map(name_of, close or ())]
        declared = declarations_in_offer(offers.files(offer.sha256)).by_name
        if unknown := [name for name in closed if name not in declared]:
            raise OperatorError(
                f"the code has no number or choice {unknown[0]}; it has: {', '.join(declared) or 'none'}"
            )
        open_args = [name for name, is_suggested in suggested.items() if is_suggested and name not in closed]
        offers.decide(offer.sha256, "accepted", open_args=open_args)
    out.print(f"{offer.short_hash} is accepted at this site.")
    if open_args:
        out.print(f"That lets runs set and see these arguments: {plain(', '.join(open_args))}.", soft_wrap=True)


@code.command()
def deny(digits: Hash, directory: Site = HERE) -> None:
    """Refuse offered code, and cancel its jobs. Or withdraw a kept copy, with the options that it had."""
    with _site_offers(directory) as (offers, _):
        offer = offers.named(digits)
        offers.decide(offer.sha256, "denied")
    out.print(f"{offer.short_hash} is {'withdrawn' if offer.is_copy else 'denied'} at this site.")


@contextmanager
def _site_offers(directory: Path) -> Generator[tuple[SiteOffers, Settings]]:
    from murmur.clients.offers.decisions import SiteOffers
    from murmur.clients.settings import load_settings
    from murmur.clients.site.record import FILE, Record

    with exit_on_error():
        settings = load_settings(directory)
        with closing(Record(directory / FILE)) as record:
            yield SiteOffers(record), settings


def _show_file(file: FileChange) -> None:
    out.print(f"\n[bold]{plain(file.name)}[/] [dim]{file.state}[/]")
    for line in file.lines:
        sign, style = _SIGNS[line.kind]
        text = f"{line.number or '':>4} {sign} {line.text.expandtabs()}"
        out.print(text, style=style, markup=False, emoji=False, highlight=False, soft_wrap=True)

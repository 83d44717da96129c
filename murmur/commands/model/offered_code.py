"""Delivers the offered code that has trained a version, with the version's file or folder."""

from pathlib import Path
from typing import NamedTuple

from murmur.client import Client
from murmur.commands.output import out, plain, print_warning
from murmur.protocol.offers import Offer
from murmur.protocol.site_code import short_hash
from murmur.protocol.system.run_code import command_of, files_of
from murmur.protocol.views import RunView
from murmur.protocol.views.registry import LineageView


class OfferedCode(NamedTuple):
    """An offer, and the run that has trained with it."""

    offer: Offer
    run: RunView


def offered_code_of(client: Client, lineage: LineageView) -> OfferedCode | None:
    """Return None for installed code, which only the sites have."""
    run = lineage.run
    return OfferedCode(client.offered_code(run.recipe.task_sha256), run) if lineage.offer_files else None


def deliver_code(code: OfferedCode | None, model: Path, *, is_quiet: bool) -> None:
    """Write the files into a folder such as "code-0db3623bd7f6", within a model's folder or next to its file."""
    from murmur.clients.offers.workplace import write_texts

    if code is None:
        return
    offer, run = code
    files = files_of(offer, run)
    folder = (model if model.is_dir() else model.parent) / f"code-{short_hash(offer.sha256)}"
    existing = (name for name in files if (folder / name).is_file())
    if edited := [name for name in existing if (folder / name).read_bytes() != files[name].encode()]:
        return print_warning(f"{folder / edited[0]} was edited, so the model's code is not written: rename {folder}")

    write_texts(files, folder)
    if is_quiet:
        return
    requirements = f"; it requires {', '.join(offer.requirements)}" if offer.requirements else ""
    out.print(f"Its code is in [bold]{plain(folder)}[/]{plain(requirements)}.", soft_wrap=True)
    if command := command_of(offer, run):
        out.print(f"With the run's arguments: {plain(command)}", soft_wrap=True)

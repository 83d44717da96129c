"""Delivers the offered code that has trained a version, with the version's file or folder."""

from pathlib import Path

from murmur.client import Client
from murmur.commands.output import out, plain, print_warning
from murmur.protocol.offers import Offer
from murmur.protocol.site_code import short_hash
from murmur.protocol.views.registry import LineageView


def offered_code_of(client: Client, lineage: LineageView) -> Offer | None:
    """Return None for installed code, which only the sites have."""
    return client.offered_code(lineage.run.recipe.task_sha256) if lineage.offer_files else None


def deliver_code(offer: Offer | None, model: Path, *, is_quiet: bool) -> None:
    """Write the files into a folder such as "code-0db3623bd7f6", within a model's folder or next to its file."""
    from murmur.clients.offers.workplace import write_files

    if offer is None:
        return
    folder = (model if model.is_dir() else model.parent) / f"code-{short_hash(offer.sha256)}"
    existing = (name for name in offer.files if (folder / name).is_file())
    if edited := [name for name in existing if (folder / name).read_bytes() != offer.files[name].encode()]:
        return print_warning(f"{folder / edited[0]} was edited, so the model's code is not written: rename {folder}")

    write_files(offer, folder)
    if not is_quiet:
        requirements = f"; it requires {', '.join(offer.requirements)}" if offer.requirements else ""
        out.print(f"Its code is in [bold]{plain(folder)}[/]{plain(requirements)}.", soft_wrap=True)

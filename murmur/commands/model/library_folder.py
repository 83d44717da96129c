"""Delivers a version as the folder that its library loads."""

from pathlib import Path

from murmur.client import Client
from murmur.commands.output import out, plain, print_warning
from murmur.protocol.library import library_of
from murmur.protocol.library_files import write_library_folder
from murmur.protocol.system.whole_folders import scratch_folder
from murmur.protocol.tensors import read_layout
from murmur.protocol.views import VersionView
from murmur.web.run.model_use import library_section


def has_library_folder(version: Path) -> bool:
    return library_of(read_layout(version)).folder is not None


def pull(client: Client, version: VersionView, to: Path) -> None:
    """Download a version: as its folder if it has one and `to` has no suffix, or else as a file."""
    if to.suffix and not to.is_dir():
        client.pull(version.sha256, to)
        return

    with scratch_folder(to) as scratch:
        file = scratch / "model.safetensors"
        client.pull(version.sha256, file)
        if has_library_folder(file) or to.is_dir():
            write_library_folder(file, client.card(version.run, version.n), to)
        else:
            file.replace(to)


def deliver_folder(version: Path, card: str, to: Path) -> None:
    """Write the folder. Without a `card` from the coordinator, it gets one that says how to load it."""
    card = card or "\n".join(library_section(read_layout(version)))
    write_library_folder(version, card, to)


def print_loading(version: Path, to: Path) -> None:
    """Print the code that loads a version's folder."""
    folder = library_of(read_layout(version)).folder
    assert folder is not None
    if folder.lacks_base:
        print_warning("the sites have read the base from a folder of their own, so the adapter can't name it")
    out.print(f"The folder for {folder.package} is [bold]{plain(to)}[/]:", soft_wrap=True)
    for line in filter(None, folder.loading_code(str(to))):
        out.print(f"    {plain(line)}", soft_wrap=True)


def print_why_no_folder(version: Path) -> None:
    """Say why a model with `save_pretrained` has no folder; nothing for any other."""
    if problem := library_of(read_layout(version)).problem:
        print_warning(f"the model has no folder for from_pretrained, because {problem}")

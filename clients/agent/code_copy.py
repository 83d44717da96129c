"""Writes the kept code of an earlier model into the site's working folder, where a trainer can load it."""

import os
import shutil
from contextlib import suppress
from pathlib import Path

from murmur.protocol.task_references import COPIES_OPTION, split_reference

from ..offers.kept_code import SiteCode
from ..settings import Settings, TaskEntry
from .model_code import Setup, folder_of


def folder_of_kept_code(settings: Settings, task: str) -> Path:
    return settings.workdir / "code" / task


def with_files(setup: Setup, task: str, site: SiteCode, copy: Path) -> TaskEntry:
    """Return the task that a trainer loads. Kept code is first written into the folder `copy`."""
    if not setup.kept_code:
        return setup.entry
    contents = {**setup.kept_files}
    source, name = split_reference(setup.entry.reference)
    main_file = next(iter(contents), Path(source).name)  # a script loads itself first
    if kept := site.kept_code.files_of(task, setup.kept_code):
        offer = site.offers.files(kept.sha256)
        contents = {path: text.encode() for path, text in offer.files.items()} | contents
        main_file, name = split_reference(offer.reference)

    folder = folder_of(setup.entry)
    originals = {Path(os.path.normpath(folder / path)): content for path, content in contents.items()}
    top = Path(os.path.commonpath([folder, *originals])).parent  # a script may name its own package, or ../data
    copy = copy.absolute()
    shutil.rmtree(copy, ignore_errors=True)
    copies: dict[str, str] = {}
    for original, content in originals.items():
        file = copy / original.relative_to(top)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
        copies[os.path.realpath(original)] = str(file)
    if source.endswith(".py"):
        _link_other_files(top, copy)

    reference = f"{copy / folder.relative_to(top) / main_file}:{name}"
    options = setup.entry.options | ({COPIES_OPTION: copies} if setup.kept_files else {})
    return setup.entry.model_copy(update={"reference": reference, "options": options})


def _link_other_files(installed: Path, copy: Path) -> None:
    """Let the copy find what lies beside the installed code, as with `Path(__file__).parent / "data.csv"`."""
    for folder, _, _ in [*copy.walk()]:
        with suppress(OSError):  # it is gone, or the site may not list it
            for path in (installed / folder.relative_to(copy)).iterdir():
                link = folder / path.name
                if not link.exists() and path.name != "__pycache__":
                    link.symlink_to(path)

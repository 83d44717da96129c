"""The offer of `murmur run start --offer`, and what the author reads about its files."""

import os
from collections.abc import Collection, Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from murmur.commands.output import err, out, plain
from murmur.commands.run.left_files import LeftFiles, find_left_files
from murmur.commands.run.local_start import LocalStart, start_locally
from murmur.commands.run.sample import DATA_SUFFIXES
from murmur.commands.run.script_arguments import Divided
from murmur.engine.task.error_text import headline
from murmur.offering import make_offer, task_file
from murmur.protocol.errors import OperatorError
from murmur.protocol.offers import Offer
from murmur.protocol.site_code import short_hash
from murmur.protocol.system.commands import command_line
from murmur.protocol.task_references import names_script

MAX_LISTED = 10  # of the files that stay behind


class Offered(NamedTuple):
    """An offer, and the reference of its task in a copy of its files.

    Attributes:
        local_error: Why its script doesn't reach its loop on this machine, which may lack its data; None if it does.
    """

    offer: Offer
    reference: str
    local_error: OperatorError | None


@contextmanager
def offered_copy(
    reference: str, divided: Divided, requirements: Sequence[str], include: Sequence[Path], used: Collection[Path]
) -> Generator[Offered]:
    """Name the files that stay behind, and yield the offer. The first model comes from a copy, as at the sites.

    The arguments are those of `make_offer` and `find_left_files`. A script's start shows its further files.

    Raises:
        OperatorError: The code is broken, or needs a file that the offer lacks.
    """
    from murmur.clients.offers.workplace import write_files

    recipe, options, names_sample = divided
    start = LocalStart(files=(), root=task_file(reference).parent)
    if names_script(reference):
        start = start_locally(reference, options, recipe, names_sample=names_sample)
    offer = make_offer(recipe.task, reference, requirements, [*include, *start.files], start.root)
    _report_left_files(find_left_files(offer, start.root, used))

    with TemporaryDirectory() as folder:
        copy = write_files(offer, Path(folder))
        if names_script(reference):
            _link_own_data(start.root, Path(folder))
        try:
            yield Offered(offer, copy, start.error)
        except (OperatorError, FileNotFoundError, ImportError) as error:
            cause = error.__cause__ if isinstance(error, OperatorError) else error
            if not isinstance(cause, FileNotFoundError | ImportError):
                raise
            problem = error.detail if isinstance(error, OperatorError) else headline(error)
            if isinstance(cause, FileNotFoundError) and cause.filename and str(cause.filename) in offer.files:
                remedy = f"run the command in {task_file(reference).parent}"
                raise OperatorError(f"{problem}. The code opens this file by a relative path: {remedy}") from None
            raise OperatorError(
                f"{problem}. The offer has only {', '.join(offer.files)}: add a file or a package of your "
                "folder with --include"
            ) from None


def report_offer(offer: Offer) -> None:
    requirements = f"; requires {', '.join(offer.requirements)}" if offer.requirements else ""
    contents = plain(", ".join(offer.files) + requirements)
    out.print(f"offered the code [bold]{short_hash(offer.sha256)}[/]: {contents}", soft_wrap=True)


def _link_own_data(project: Path, copy: Path) -> None:
    """Let a script find its author's data next to its file, as it finds that of a site."""
    from murmur.clients.offers.workplace import DATA_FOLDER

    for path in project.iterdir():
        if (path.name == DATA_FOLDER or path.suffix in DATA_SUFFIXES) and not (copy / path.name).exists():
            (copy / path.name).symlink_to(path)


def _report_left_files(left: LeftFiles) -> None:
    """Print them to standard error, so that --json stays valid."""
    for path in map(os.path.relpath, left.named_settings):
        option = command_line("--include", path)
        warning = f"the code names {path}, which the sites don't get: if it reads that file, add {option}"
        err.print(f"[yellow]warning:[/] {plain(warning)}", soft_wrap=True)

    if left.others:
        listed = ", ".join(map(os.path.relpath, left.others[:MAX_LISTED]))
        if len(left.others) > MAX_LISTED:
            listed += f" and {len(left.others) - MAX_LISTED} more"
        err.print(f"not offered: {plain(listed)}; --include adds what the code needs", soft_wrap=True)

"""The offer of `murmur run start --offer`, and what the author reads about its files."""

import os
from collections.abc import Collection, Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from murmur.commands.output import err, out, plain
from murmur.commands.run.left_files import LeftFiles, find_left_files
from murmur.engine.task.error_text import headline
from murmur.offering import make_offer, task_file
from murmur.protocol.errors import OperatorError
from murmur.protocol.offers import Offer
from murmur.protocol.site_code import short_hash
from murmur.protocol.system.commands import command_line

MAX_LISTED = 10  # of the files that stay behind


class Offered(NamedTuple):
    """An offer, and the reference of its task in a copy of its files."""

    offer: Offer
    reference: str


@contextmanager
def offered_copy(
    task: str, reference: str, requirements: Sequence[str], include: Sequence[Path], used: Collection[Path]
) -> Generator[Offered]:
    """Name the files that stay behind, and yield the offer. The first model comes from a copy, as at the sites.

    The arguments are those of `make_offer` and `find_left_files`.
    """
    from murmur.clients.offers.workplace import write_files

    offer = make_offer(task, reference, requirements, include)
    _report_left_files(find_left_files(offer, task_file(reference).parent, used))
    with TemporaryDirectory() as folder:
        try:
            yield Offered(offer, write_files(offer, Path(folder)))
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

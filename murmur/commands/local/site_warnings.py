"""Prints what the sites of `murmur up` only log, such as a warning about a script."""

import threading
from collections import defaultdict
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from murmur.commands.output import print_warning

if TYPE_CHECKING:
    from .federation import LocalFederation

READ_EVERY_S = 2.0  # sites that warn within this time share one line
FAILURE = "assignment failed"  # the coordinator learns of it, so the run's events have it already


@contextmanager
def printing_site_warnings(federation: LocalFederation, sites: Sequence[str]) -> Generator[None]:
    """Print each warning of these sites when it arrives, until the block ends."""
    printed = set[tuple[str, str]]()
    has_ended = threading.Event()

    def print_new_warnings() -> None:
        sites_by_warning = defaultdict[str, list[str]](list)
        for site in sites:
            for warning in federation.warnings_of(site):
                if (site, warning) not in printed and not warning.startswith(FAILURE):
                    printed.add((site, warning))
                    sites_by_warning[warning].append(site)
        for warning, warned_sites in sites_by_warning.items():
            print_warning(f"{', '.join(warned_sites)}: {warning}")

    def keep_printing() -> None:
        while not has_ended.wait(READ_EVERY_S):
            print_new_warnings()

    printer = threading.Thread(target=keep_printing, name="site warnings", daemon=True)
    printer.start()
    try:
        yield
    finally:
        has_ended.set()
        printer.join()
        print_new_warnings()

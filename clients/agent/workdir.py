"""A site's working folder, with its local states and its journal: it belongs to one site, and may go missing."""

import logging
import os
from pathlib import Path

from murmur.engine.task.local_state import LocalState
from murmur.protocol.catch_up import Entry
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.locks import try_lock

from ..settings import FILE, Settings
from ..site.memory import Memory
from .peer_journal import MAX_ENTRIES, PeerJournal

log = logging.getLogger(__name__)

OWNER_FILE = ".murmur-site"  # has the name of the site


def claim_workdir(settings: Settings) -> int:
    """Create the working folder if needed, and return a descriptor that locks it until `unlock`.

    A folder without an owner, such as one of an earlier release, becomes this site's.

    Raises:
        OperatorError: The folder is another site's, or another agent uses it.
    """
    workdir = settings.workdir
    workdir.mkdir(parents=True, exist_ok=True)
    owner_file = workdir / OWNER_FILE
    descriptor = os.open(owner_file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    is_free = try_lock(descriptor)
    owner = owner_file.read_text("utf-8").strip()

    is_another_sites = owner not in ("", settings.name)
    if is_another_sites or not is_free:
        os.close(descriptor)
        user = f"the site {owner}" if is_another_sites else "another agent"
        raise OperatorError(
            f"{workdir} is the working folder of {user}: set workdir in {settings.directory / FILE} to another folder"
        )

    if not owner:
        os.write(descriptor, f"{settings.name}\n".encode())
    return descriptor


def recover_workdir(workdir: Path, memory: Memory, journal: PeerJournal, local_state: LocalState) -> None:
    """Fill a new working folder from the site's record, which is kept elsewhere. Its volume may not be mounted.

    The journal gets the earlier sums, so that the site still refuses their differences. Local states count as lost.
    """
    entries: list[Entry] = []  # newest first
    while len(entries) < MAX_ENTRIES and (page := memory.page(skip=len(entries))):
        entries += page
    if not entries:
        return

    log.warning(
        "the working folder is empty, although this site has worked before: check that its volume is mounted. The site "
        "continues without its local states, its studies' rows and the keys of other sites",
        extra={"folder": str(workdir)},
    )
    for entry in reversed(entries):
        if entry.members:
            journal.recover_sum(memory.assignment(entry.id), entry.members)
    for run in {entry.run for entry in entries}:
        if trained_rounds := memory.trained_rounds(run):
            local_state.expect(run, max(trained_rounds))

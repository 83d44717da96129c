"""Which files of the model store are deleted, and when. Nothing is deleted from another database's store.

| A file that nothing needs | Is deleted |
|---|---|
| an update, or the change between two versions | at once |
| a version that a person or a rule has deleted | within seconds, but after any running backup |
| such a version that was used again, or a discarded result | a day after its last use |
| any other | 30 days after it was first found without a record |

The store itself marks updates and the time of that finding, so both survive if the database is set back. It also
notices that: it then has the time of a collection that the database lacks. For 30 days from that time, the database's
retention rules and earlier deletions don't count, because the right database may still need those files.
"""

import logging
import time
from collections.abc import Collection, Mapping
from contextlib import suppress

from murmur.protocol.errors import StorageFull
from murmur.protocol.messages import ModelChange

from ..blobs import Blobs, Mark
from ..blobs.backup_marks import is_backup_running
from ..store import Store
from ..store.attempts import Outcome

log = logging.getLogger(__name__)

GRACE_S = 86_400.0  # after a blob's last use: a model may be uploaded one day and its run started the next
SETTLE_S = 5.0  # after a deletion, for the row of a run that was just starting from the same file
UNRECORDED_DAYS = 30  # time for an admin to notice that the database is an older one


def is_paired(store: Store, blobs: Blobs) -> bool:
    """Return whether both still have the same id. A volume can vanish or be replaced at any time."""
    return blobs.id() == store.storage.id()


class Garbage:
    """Deletes files from the model store."""

    def __init__(self, store: Store, blobs: Blobs) -> None:
        self._store = store
        self._blobs = blobs
        self._logged_unrecorded = set[str]()
        self._freed_until = 0.0  # on the database's clock

    def delete(self, hashes: Collection[str]) -> None:
        """Delete blobs that the caller knows to be unneeded."""
        if hashes and self._may_delete():
            for sha256 in hashes:
                self._blobs.delete(sha256)

    def discard(self, outcome: Outcome) -> None:
        """Let the files of a result that won't be committed go as deleted versions do. Another run may equal them."""
        for sha256 in filter(None, (outcome.sha256, outcome.optimizer)):
            self._blobs.mark(Mark.DISCARDED, sha256)

    def delete_change(self, change: ModelChange) -> None:
        """Delete the change that led to a closed round's version, unless an identical run still needs it."""
        if change not in self._store.storage.open_changes():
            self.delete([change.sha256])

    def delete_leftover_updates(self) -> None:
        """Delete the updates that no open attempt needs: refused and late ones, and those of stops and crashes.

        The same goes for changes. One that is about to be committed may be lost, and sites then download the version.
        """
        leftovers = set(self._blobs.marked(Mark.UPDATE))
        if leftovers:
            leftovers -= self._store.storage.open_uploads()
            leftovers -= {change.sha256 for change in self._store.storage.open_changes()}
        if not leftovers or not self._may_delete():
            return

        referenced = self._store.rounds.referenced_blobs()  # an update can equal a model
        self.delete(leftovers - referenced)
        self._blobs.unmark(Mark.UPDATE, leftovers & referenced)

    def free_deleted_versions(self) -> None:
        """Delete the files of the versions that were deleted since the last call, unless they were used after that."""
        now = self._store.db.clock()
        until = now - SETTLE_S
        deleted_at = self._store.storage.deletion_times(max(self._freed_until, now - GRACE_S), until)
        if deleted_at:
            # A backup that starts after this check copies a database that no longer has these versions.
            if is_backup_running(self._blobs):
                return
            self._delete_unless_used(deleted_at, clock_offset_s=time.time() - now)
        self._freed_until = until

    def collect(self) -> None:
        """Apply the retention rules, then delete all files whose time has come, and abandoned uploads."""
        if not self._may_delete():
            return

        if self._lost_collection():
            log.warning(
                f"the database is older than the model store, so retention rules pause for up to {UNRECORDED_DAYS} "
                "days. Return to the newer database, or keep this one with `murmur coordinator pair`"
            )
        else:
            collected_at = self._store.storage.note_collection()
            with suppress(StorageFull):  # the collection may be what makes space
                self._blobs.set_collected_at(collected_at)
            self._store.deletion.apply_rules()

        live_uploads = self._store.assignments.parts_in_progress()
        swept = self._blobs.sweep(self._choose_garbage, live_uploads, grace_s=GRACE_S, now=time.time())
        if swept.blobs or swept.parts:
            log.info("unused files deleted", extra={"blobs": swept.blobs, "parts": swept.parts, "bytes": swept.bytes})
        self.delete_leftover_updates()

    def _delete_unless_used(self, deleted_at: Mapping[str, float], *, clock_offset_s: float) -> None:
        lost_collection = self._lost_collection()
        unneeded = deleted_at.keys() - self._store.rounds.referenced_blobs()
        if not unneeded or not self._may_delete():
            return

        deleted_count = 0
        for sha256 in sorted(unneeded):
            if deleted_at[sha256] >= lost_collection:
                deleted_count += self._blobs.delete_unused(sha256, since=deleted_at[sha256] + clock_offset_s)
        if deleted_count:
            log.info("files of deleted versions removed", extra={"blobs": deleted_count})

    def _lost_collection(self) -> int:
        """Return the time of a recent collection that only the store knows of; 0 unless the database was set back."""
        collected_at = self._blobs.collected_at()
        is_recent = self._store.db.clock() - collected_at < UNRECORDED_DAYS * 86_400
        return collected_at if is_recent and collected_at > self._store.storage.collected_at() else 0

    def _choose_garbage(self, stored: set[str]) -> set[str]:
        """Return the stored models that may be deleted, and mark the other files that nothing needs."""
        unneeded = stored - self._store.rounds.referenced_blobs()
        deleted_models = self._store.storage.deleted_models(since=self._lost_collection())
        # The ids are compared again, because listing a large store takes a while.
        if not self._may_delete() or is_backup_running(self._blobs):
            return set()

        discarded = set(self._blobs.marked(Mark.DISCARDED))
        self._blobs.unmark(Mark.DISCARDED, discarded - unneeded)
        given_up = unneeded & (deleted_models | discarded)
        unexplained = unneeded - given_up - set(self._blobs.marked(Mark.UPDATE))
        return given_up | self._expire_unrecorded(unexplained)

    def _expire_unrecorded(self, unexplained: set[str]) -> set[str]:
        """Mark each of these files as an update or as having no record, and return those that had none for too long."""
        found_at = self._blobs.marked(Mark.UNRECORDED)
        # Backups and earlier releases have no marks, so only rows show that their files are updates.
        updates = self._store.storage.updates_among(unexplained - set(found_at))
        for sha256 in updates:
            self._blobs.mark(Mark.UPDATE, sha256)

        unrecorded = unexplained - updates
        self._blobs.unmark(Mark.UNRECORDED, set(found_at) - unrecorded)
        for sha256 in unrecorded - set(found_at):
            self._blobs.mark(Mark.UNRECORDED, sha256)

        cutoff = time.time() - UNRECORDED_DAYS * 86_400
        expired = {sha256 for sha256 in unrecorded & set(found_at) if found_at[sha256] < cutoff}
        self._log_unrecorded(unrecorded - expired)
        return expired

    def _log_unrecorded(self, kept: set[str]) -> None:
        """Log the files that are kept without a record, unless this process has logged all of them."""
        if kept - self._logged_unrecorded:
            log.warning(
                f"model files without a record in the database are kept for {UNRECORDED_DAYS} days, then deleted",
                extra={"files": len(kept), "store": self._blobs.location},
            )
        self._logged_unrecorded = kept

    def _may_delete(self) -> bool:
        if is_paired(self._store, self._blobs):
            return True
        log.error(
            "nothing is deleted, because the model store lacks the database's id: check their volumes",
            extra={"store": self._blobs.location},
        )
        return False

"""A client's local state of a run between rounds, such as heads that stay at the site and control variates.

The state after a round is stored as own/<run>.<round>.safetensors, and the last two of each run are kept. A repeated
round therefore starts from the same file as its first attempt. An agent also keeps older states while they fit, so that
it can repeat the rounds that a restored coordinator has lost. Those of an optimizer only stay if they are small, and
until the run has ended.

The empty file own/<run>.<round>.lost says that the state after this round is gone, if the run has one.

own/<run>.<round>.unsynced has the checksum of a state that may not be on disk yet. A round doesn't wait for a large
state that a training can do without. A power loss may then cost that state, but never an earlier one.

own/<run>.<round>.<attempt>.aside is the state after a round that the coordinator no longer knows. It may know the round
again, because it was started with an older database by mistake, or because a newer backup is restored.
"""

import errno
import glob
import logging
import os
import re
import threading
import time
from collections import defaultdict
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from murmur.protocol.errors import BadUpdate
from murmur.protocol.system.files import FULL, file_checksum, sync_file, sync_folder, write_json

log = logging.getLogger(__name__)

KEPT = "kept/"  # the prefix of a loop's objects, such as its optimizer
SCALER = "scaler/"  # that of the loss scale
CORRECTED_ROUND = "control/.round"  # only the state of a damped correction, as in `auto`, has this tensor
STATES_PER_RUN = 2  # the states before and after the newest round
SPARE_BYTES = 1 << 30  # what an agent keeps of older states, for all runs together
MOST_SPARE_STATES = 2_000  # each round lists the folder
RETENTION_S = 90 * 86_400.0  # how long the states of inactive runs are kept
LARGE_STATE_BYTES = 1 << 24  # a smaller state is on disk before its update is uploaded, and stays for a restore
_STATE = ".safetensors"
_UNSYNCED = ".unsynced"
_LOST = ".lost"
_FILE_NAME = re.compile(r".+\.\d+\.(safetensors|lost|aside)")


class _Spare(NamedTuple):
    """A state that only a restore needs. They sort by age."""

    written_at_ns: int
    round: int
    size: int
    path: Path


class LocalState:
    """The files of all runs of one client."""

    def __init__(self, folder: Path, *, spare_bytes: int = 0) -> None:
        """Create the folder if needed. Older states of runs may take `spare_bytes`."""
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._folder = folder
        self._spare_bytes = spare_bytes
        self._counted_rounds: dict[str, int] = {}  # by run, as far as the agent has heard
        self._held: list[Path | None] = []
        self._syncing = threading.Lock()

    @contextmanager
    def holding(self, state: Path | None) -> Generator[None]:
        """Keep a job's state within the block, even if it is an older one of another run, as in an evaluation."""
        self._held.append(state)
        try:
            yield
        finally:
            self._held.remove(state)

    def delete_expired(self) -> None:
        """Delete the states that are older than `RETENTION_S`. Other files in the folder stay."""
        for path in self._folder.iterdir():
            if _FILE_NAME.fullmatch(path.name) and time.time() - path.stat().st_mtime > RETENTION_S:
                path.unlink(missing_ok=True)

    def before(self, run: str, round: int, *, counted: int | None = None) -> Path | None:
        """Return the file with the state after the client's last round before this one, or None if there is none.

        Args:
            run: The run's id.
            round: The round that is about to start.
            counted: The newest round in which the client's update counted, if known. The states of the rounds between
                that and this one are deleted.
        """
        if counted is not None:
            known_rounds = self._stored_rounds(run) + self._stored_rounds(run, _LOST)
            self.forget(run, [known for known in known_rounds if counted < known < round])

        earlier_rounds = [stored_round for stored_round in self._stored_rounds(run) if stored_round < round]
        return self._path(run, max(earlier_rounds)) if earlier_rounds else None

    def adopt(self, run: str, round: int, path: Path, *, checksum: int | None = None) -> None:
        """Move a complete file here as the state after this round, and delete the states that are no longer kept.

        With the file's `checksum`, it leaves the waits for the disk to `sync`. See `is_large_and_dispensable`.
        """
        self.sync(run)
        with self._syncing:
            if checksum is None:
                sync_file(path)
            else:
                write_json(self._path(run, round, _UNSYNCED), checksum)
            path.replace(self._path(run, round))
        sync_folder(self._folder)

        # Later rounds can only be those that a restored coordinator has lost.
        self._counted_rounds.pop(run, None)
        self.forget(run, [later for later in self._stored_rounds(run) if later > round])
        if checksum is None:
            self._delete_old_states(run)

    def sync(self, run: str) -> list[int]:
        """Wait until the run's states are on disk. Return the rounds of those that it has failed to store, and lost."""
        lost_rounds: list[int] = []
        with self._syncing:
            for round in self._stored_rounds(run, _UNSYNCED):
                try:
                    sync_file(self._path(run, round))
                except FileNotFoundError:  # its round has not counted
                    pass
                except OSError as error:
                    if error.errno not in (errno.EIO, *FULL):  # the file is intact
                        raise
                    self._lose(run, round, why=error.strerror)
                    lost_rounds.append(round)
                self._path(run, round, _UNSYNCED).unlink()
                self._delete_old_states(run)
        return lost_rounds

    def recover(self) -> None:
        """Finish what an earlier agent has left to `sync`. A state that a power loss has damaged counts as lost."""
        for run, round in self._all(_UNSYNCED):
            checksum = int(self._path(run, round, _UNSYNCED).read_text())
            state = self._path(run, round)
            if state.exists() and file_checksum(state) != checksum:
                self._lose(run, round, why="it was not on disk when the machine stopped")
            self.sync(run)

    def forget(self, run: str, rounds: Iterable[int]) -> None:
        """Delete the states after these rounds."""
        for round in rounds:
            self._path(run, round).unlink(missing_ok=True)
            self._path(run, round, _LOST).unlink(missing_ok=True)

    def runs(self) -> set[str]:
        """Return the runs that have a state."""
        return {run for run, _ in self._all(_STATE)}

    def note_counted(self, run: str, round: int) -> None:
        """Note that only a restore needs the states before this round's."""
        self._counted_rounds[run] = round

    def free(self, run: str, *, counted: int) -> None:
        """Delete an ended run's states before that of its last counted round, if a training recovers from the loss."""
        older_rounds = sorted(round for round in self._stored_rounds(run) if round <= counted)[:-1]
        unused_rounds = [round for round in older_rounds if self._path(run, round) not in self._held]
        if freed_rounds := [round for round in unused_rounds if _is_dispensable(self._path(run, round))]:
            self.forget(run, freed_rounds)
            # A restored coordinator may ask for these rounds again. The earliest mark covers all of them.
            if not any(lost < freed_rounds[0] for lost in self._stored_rounds(run, _LOST)):
                self.expect(run, freed_rounds[0])

    def give_up_spare_states(self, size: int) -> None:
        """Delete the oldest states that only a restore needs, until `size` bytes are free or none is left."""
        spare_bytes = sum(state.size for state in self._spare_states())
        self._trim_spare_states(spare_bytes - size)

    def delete(self, run: str) -> None:
        """Delete all states of a run. They count as lost, in case a backup brings the run back."""
        if rounds := self._stored_rounds(run):
            self.forget(run, rounds)
            self.expect(run, 1)
        for path in self._folder.glob(f"{glob.escape(run)}.*.aside"):
            path.unlink(missing_ok=True)

    def set_aside(self, run: str, round: int, attempt: int) -> None:
        """Stop using the state after this round, if there is one, and keep it for `bring_back` with this attempt."""
        self.sync(run)
        with suppress(FileNotFoundError):
            self._path(run, round).replace(self._aside_path(run, round, attempt))
        self._path(run, round, _LOST).unlink(missing_ok=True)
        sync_folder(self._folder)

    def bring_back(self, run: str, round: int, attempt: int) -> None:
        """Use the state that was set aside for this attempt again, if there is one."""
        with suppress(FileNotFoundError):
            self._aside_path(run, round, attempt).replace(self._path(run, round))
            sync_folder(self._folder)

    def expect(self, run: str, round: int) -> None:
        """Note that the client has trained in this round. If the state after it is not here, it counts as lost."""
        if not self._path(run, round).exists():
            self._path(run, round, _LOST).touch()
            sync_folder(self._folder)

    def lost_before(self, run: str, round: int) -> int | None:
        """Return the client's last round before this one if the state after it is lost; otherwise None."""
        lost = max((earlier for earlier in self._stored_rounds(run, _LOST) if earlier < round), default=0)
        stored = max((earlier for earlier in self._stored_rounds(run) if earlier < round), default=0)
        return lost if lost > stored else None

    def _lose(self, run: str, round: int, *, why: str | None) -> None:
        log.warning("local state lost", extra={"run": run, "round": round, "why": why})
        self.forget(run, [round])
        self.expect(run, round)

    def _delete_old_states(self, run: str) -> None:
        if self._spare_bytes:
            self._trim_spare_states(self._spare_bytes)
        else:
            self.forget(run, sorted(self._stored_rounds(run))[:-STATES_PER_RUN])

    def _trim_spare_states(self, most_bytes: int) -> None:
        """Delete the spare states, except for the newest that fit. An optimizer's large ones never stay."""
        total_bytes = 0
        for place, state in enumerate(sorted(self._spare_states(), reverse=True)):
            if is_large_and_dispensable(state.path):
                state.path.unlink(missing_ok=True)
                continue
            total_bytes += state.size
            if total_bytes > most_bytes or place >= MOST_SPARE_STATES:
                state.path.unlink(missing_ok=True)

    def _spare_states(self) -> list[_Spare]:
        """Return the unused states before each run's last two, or before a last one that is counted and on disk."""
        rounds_by_run: defaultdict[str, list[int]] = defaultdict(list)
        for run, round in sorted(self._all(_STATE)):
            rounds_by_run[run].append(round)

        spare: list[_Spare] = []
        for run, rounds in rounds_by_run.items():
            is_last_counted = rounds[-1] <= self._counted_rounds.get(run, 0)
            is_last_on_disk = not self._path(run, rounds[-1], _UNSYNCED).exists()
            for round in rounds[: -1 if is_last_counted and is_last_on_disk else -STATES_PER_RUN]:
                path = self._path(run, round)
                with suppress(FileNotFoundError):  # another run's thread has deleted it
                    stat = path.stat()
                    spare.append(_Spare(stat.st_mtime_ns, round, stat.st_size, path))
        return [state for state in spare if state.path not in self._held]

    def _path(self, run: str, round: int, suffix: str = _STATE) -> Path:
        return self._folder / f"{run}.{round}{suffix}"

    def _aside_path(self, run: str, round: int, attempt: int) -> Path:
        return self._path(run, round, f".{attempt}.aside")

    def _stored_rounds(self, run: str, suffix: str = _STATE) -> list[int]:
        return [round for file_run, round in self._all(suffix, prefix=run) if file_run == run]

    def _all(self, suffix: str, prefix: str = "") -> list[tuple[str, int]]:
        """Return the run and the round of each file whose name has this suffix and prefix."""
        try:
            names = os.listdir(self._folder)  # not as paths, which are slow
        except FileNotFoundError:
            return []
        stems = (name.removesuffix(suffix) for name in names if name.startswith(prefix) and name.endswith(suffix))
        name_parts = (stem.rpartition(".") for stem in stems)
        return [(run, int(number)) for run, _, number in name_parts if number.isdecimal()]


class IndexedLocalState(LocalState):
    """The files of a simulation, which has those of all its clients in one folder, under their names as runs.

    It lists the folder once, so that a job takes the same time however many clients have trained before.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._index: defaultdict[str, set[int]] | None = None  # rounds by run, also some whose files are gone

    def list_again(self) -> None:
        """Notice the files that another process has added."""
        self._index = None

    def adopt(self, run: str, round: int, path: Path, *, checksum: int | None = None) -> None:
        self._rounds_by_run()[run].add(round)
        super().adopt(run, round, path)

    def sync(self, run: str) -> list[int]:
        """Do nothing, because `adopt` has waited for the disk."""
        return []

    def _stored_rounds(self, run: str, suffix: str = _STATE) -> list[int]:
        if suffix != _STATE:
            return super()._stored_rounds(run, suffix)
        rounds = self._rounds_by_run().get(run, set[int]())
        rounds -= {round for round in rounds if not self._path(run, round).exists()}
        return [*rounds]

    def _rounds_by_run(self) -> defaultdict[str, set[int]]:
        if self._index is None:
            self._index = defaultdict(set)
            for run, round in self._all(_STATE):
                self._index[run].add(round)
        return self._index


def round_of(state: Path | None) -> int:
    """Return the round after which a state was stored; 0 for none."""
    return int(state.stem.rpartition(".")[2]) if state else 0


def is_large_and_dispensable(state: Path) -> bool:
    """Return whether a round may count before this state is on disk, and the state goes once a newer one is safe."""
    try:
        return state.stat().st_size >= LARGE_STATE_BYTES and _is_dispensable(state)
    except FileNotFoundError:
        return False


def _is_dispensable(state: Path) -> bool:
    """Return whether a state has only an optimizer's moments and a correction that fades.

    Nothing replaces personal layers, an algorithm's own state, or the control variates of a task's SCAFFOLD.
    """
    # These import numpy, which an idle agent avoids.
    from murmur.protocol.controls import CONTROL
    from murmur.protocol.tensors import read_layout

    try:
        names = {spec.name for spec in read_layout(state).tensors}
    except BadUpdate, FileNotFoundError:
        return False
    prefixes = (KEPT, SCALER, CONTROL) if CORRECTED_ROUND in names else (KEPT, SCALER)
    return all(name.startswith(prefixes) for name in names)

"""The folder in which one accepted offer runs, and the sandbox around it.

code/   the offer's files                            read-only
in/     a job's model and state, a study's table     read-only
run/    the current folder, with links into code/    untrusted
out/    what the trainer writes                      untrusted
"""

import os
import shutil
import stat
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from tempfile import mkdtemp

from murmur.protocol.errors import OperatorError
from murmur.protocol.offers import Offer
from murmur.protocol.studies import STUDY
from murmur.protocol.system.folders import bases_folder, require_readable_data

from ..launcher.launcher import Launcher
from ..launcher.sandbox import Sandbox
from ..settings import Settings, TaskEntry
from .hub_models import hub_cache, named_model_paths

FOLDER = "offers"  # in the agent's work folder
DATA_OPTION = "data"  # the argument with which an offered class gets its path
_WORKPLACES = "tmp????????"  # as `mkdtemp` names them; the folder may also have the user's own files


def find_sandbox_problem(settings: Settings) -> str:
    """Test this machine's sandbox if offered code would run in it, and return why it does not work, or nothing.

    Each start of a trainer repeats the test, also on the machine that a launcher chooses.
    """
    if not settings.trainer.confine or settings.trainer.launcher:
        return ""
    data = [source for source in settings.open_tasks.values() if not source.startswith(STUDY)]
    try:
        _sandbox_of(settings, readable=data).require_working()
    except OperatorError as error:
        return error.detail
    return ""


def remove_workplaces(settings: Settings) -> None:
    """Delete what a killed agent has left, such as unmasked updates and copies of a study's table."""
    for workplace in (settings.workdir / FOLDER).glob(_WORKPLACES):
        shutil.rmtree(workplace, ignore_errors=True)


def write_files(offer: Offer, folder: Path) -> str:
    """Write an offer's files into a folder, and return the reference of its task there."""
    for name, text in offer.files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text.encode())
    return str(folder / offer.reference)


def _sandbox_of(settings: Settings, *, readable: Sequence[str], writable: Sequence[str] = ()) -> Sandbox:
    """Return a sandbox with these paths, and with the site's algorithms and pretrained models."""
    algorithm_sources = [reference.rpartition(".py")[0] for reference in settings.algorithms.values()]
    algorithm_files = [f"{source}.py" for source in algorithm_sources if source]
    return Sandbox(
        readable=[*readable, *algorithm_files],
        writable=writable,
        hidden=[str(settings.directory), str(settings.workdir)],
        bases=str(bases_folder().resolve()),
        hub_cache=str(hub_cache()),
    )


def _refuse_outward_links(folder: Path) -> None:
    """Raise OperatorError if a link leads out of the data's folder. In the sandbox, its files would just be missing."""
    for parent, folders, files in os.walk(folder):
        for path in (Path(parent, name) for name in (*folders, *files)):
            if os.path.islink(path) and os.path.exists(path) and not path.resolve().is_relative_to(folder):
                raise OperatorError(
                    "a link leads out of the open task's data, and offered code can't follow it: copy its files "
                    f"there, or delete the link ({path})"
                )


class Workplace:
    """A new folder with an offer's code. Call `close` when its processes have ended.

    Attributes:
        entry: The task as a trainer loads it.
    """

    def __init__(self, settings: Settings, offer: Offer) -> None:
        root = settings.workdir.resolve() / FOLDER
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._settings = settings
        self._folder = Path(mkdtemp(dir=root))
        self.inputs = self._folder / "in"
        self.outputs = self._folder / "out"
        self._code = self._folder / "code"
        self._current_folder = self._folder / "run"
        for folder in (self.inputs, self.outputs, self._current_folder):
            folder.mkdir()

        source = settings.open_tasks[offer.task]
        self._study = source.removeprefix(STUDY) if source.startswith(STUDY) else ""
        self._data = self.inputs / "table.csv" if self._study else Path(source).resolve()
        options = settings.tasks[offer.task].options | {DATA_OPTION: str(self._data)}
        self.entry = TaskEntry(reference=write_files(offer, self._code), options=options)
        self._model_paths = named_model_paths(offer.files.values(), map(str, options.values()))

        # As on the author's machine, the code finds these files by relative paths.
        for name in {name.partition("/")[0] for name in offer.files if not name.endswith(".py")}:
            (self._current_folder / name).symlink_to(self._code / name)

    def prepare_data(self) -> None:
        """Write a study's current table, or check that the data is there. Raises OperatorError."""
        if self._study:
            from ..site.study_table import write_study_table

            write_study_table(self._settings, self._study, self._data)
            return

        if not self._settings.trainer.launcher:  # otherwise, only the trainer's machine needs to have it
            require_readable_data(self._data)
        if self._settings.trainer.confine:
            _refuse_outward_links(self._data)

    @property
    def has_lost_data(self) -> bool:
        """Whether the data that the open task's path led to is gone, perhaps because that is a link and has moved."""
        return not self._study and not self._settings.trainer.launcher and not os.path.exists(self._data)

    def launcher(self, while_queued: Callable[[str], AbstractContextManager[object]] = nullcontext) -> Launcher:
        """Return what starts the offer's processes: the site's launcher, if any, and then the sandbox."""
        start = self._settings.trainer
        readable = [str(self._code), str(self.inputs), str(self._data), *self._model_paths]
        writable = [str(self.outputs), str(self._current_folder)]
        return Launcher(
            command=start.launcher,
            queue_s=start.queue_s,
            sandbox=_sandbox_of(self._settings, readable=readable, writable=writable) if start.confine else None,
            data=str(self._data),
            current_folder=str(self._current_folder),
            while_queued=while_queued,
        )

    def bring_in(self, path: Path, folder: Path) -> Path:
        """Put one of the agent's files into a folder below `inputs`, and return its path there."""
        copy = folder / path.name
        try:
            os.link(path, copy)
        except OSError:
            shutil.copyfile(path, copy)
        return copy

    def take_out(self, name: str, destination: Path) -> bool:
        """Copy a file that the trainer has written, and return whether there was one. Raise OSError for a link.

        The trainer could still change the original after the agent has checked it, so the file is not moved.
        """
        try:
            descriptor = os.open(self.outputs / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        except FileNotFoundError:
            return False
        try:
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                raise OSError(f"{name} is not a file")
            with open(descriptor, "rb", closefd=False) as source, destination.open("wb") as copy:
                shutil.copyfileobj(source, copy)
        finally:
            os.close(descriptor)
        return True

    def clear_outputs(self) -> None:
        """Delete what the trainer has written, without following links."""
        for entry in os.scandir(self.outputs):
            if entry.is_dir(follow_symlinks=False):
                shutil.rmtree(entry.path, ignore_errors=True)
            else:
                Path(entry.path).unlink(missing_ok=True)

    def close(self) -> None:
        """Delete the folder."""
        shutil.rmtree(self._folder, ignore_errors=True)

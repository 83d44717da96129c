"""The folder in which one accepted offer runs, and the sandbox around it.

code/   the files of an offered class                read-only
in/     a job's model and state, a study's table     read-only
run/    the current folder, with links to the code   untrusted
out/    what the trainer writes                      untrusted

A script that trains has its run's folder instead of run/. That stays until the run is deleted (`run_folders.py`).
A script's files are within its current folder, because many projects write their logs beside their code.
"""

import os
import shutil
import stat
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from tempfile import mkdtemp

from murmur.protocol.errors import OperatorError
from murmur.protocol.offers import Offer
from murmur.protocol.studies import STUDY
from murmur.protocol.system.declared_arguments import declarations_in_offer
from murmur.protocol.system.folders import bases_folder, require_readable_data
from murmur.protocol.task_references import names_script

from ..launcher.launcher import Launcher
from ..launcher.sandbox import Sandbox
from ..settings import Settings, TaskEntry
from .hub_models import hub_cache, named_model_paths
from .run_folders import create_run_folder, has_other_files, tidy_run_folder

FOLDER = "offers"  # in the agent's work folder
DATA_OPTION = "data"  # the argument with which an offered class gets its path
DATA_FOLDER = "data"  # where an offered script finds its data by a relative path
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
    write_texts(offer.files, folder)
    return str(folder / offer.reference)


def write_texts(texts: Mapping[str, str], folder: Path) -> None:
    for name, text in texts.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text.encode())


def _link(link: Path, target: Path) -> None:
    """Create a link, unless the offer or an earlier start has taken its name."""
    with suppress(FileExistsError):
        link.symlink_to(target)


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

    def __init__(self, settings: Settings, offer: Offer, run: str = "") -> None:
        """`run` is the training in whose folder a script's files stay. Without one, `close` deletes them."""
        root = settings.workdir.resolve() / FOLDER
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._settings = settings
        self._folder = Path(mkdtemp(dir=root))
        self.inputs = self._folder / "in"
        self.outputs = self._folder / "out"
        is_script = names_script(offer.reference)
        self._current_folder = create_run_folder(settings, run) if run and is_script else self._folder / "run"
        for folder in (self.inputs, self.outputs, self._current_folder):
            folder.mkdir(exist_ok=True)
        self._offer = offer
        self._code = Path(mkdtemp(prefix="code-", dir=self._current_folder)) if is_script else self._folder / "code"

        source = settings.open_tasks[offer.task]
        self._study = source.removeprefix(STUDY) if source.startswith(STUDY) else ""
        self._data = self.inputs / "table.csv" if self._study else Path(source).resolve()
        options = {name: value for name, value in settings.tasks[offer.task].options.items() if name != DATA_OPTION}
        declarations = declarations_in_offer(offer)
        if data_option := declarations.data_argument:
            options.pop(data_option, None)  # the last one counts
            options[data_option] = str(self._data)
        self.entry = TaskEntry(reference=write_files(offer, self._code), options=options)
        self._model_paths = named_model_paths(offer.files.values(), map(str, options.values()))

        # As on the author's machine, the code finds these files by relative paths.
        for name in {name.partition("/")[0] for name in offer.files if not name.endswith(".py")}:
            _link(self._current_folder / name, self._code / name)
        if is_script and "--data" not in declarations.flags:  # otherwise it may write into a folder of that name
            self._link_data(self._data.name if self._study else Path(source).name)

    def _link_data(self, name: str) -> None:
        """Let a script read "rows.csv" and "data/rows.csv", or a folder by its name and as "data"."""
        data_folder = named = self.inputs / DATA_FOLDER
        if self._study or os.path.isfile(self._data):
            data_folder.mkdir()
            named = data_folder / name
        named.symlink_to(self._data)
        for folder in (self._current_folder, self._code):  # the latter is for a path from `__file__`
            _link(folder / DATA_FOLDER, data_folder)
            _link(folder / name, named)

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
        # Not a script's folder, which it may have replaced by a link.
        readable = [str(self._folder / "code"), str(self.inputs), str(self._data), *self._model_paths]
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
        """Delete the folder. What a script has saved in its run's folder stays."""
        for folder in (self._current_folder, self._code):
            tidy_run_folder(folder, (self._folder, self._code))
        if not has_other_files(self._code, self._offer.files):
            shutil.rmtree(self._code, ignore_errors=True)
        shutil.rmtree(self._folder, ignore_errors=True)

"""Texts of errors: complete for users at the site, and without data for the coordinator.

An exception's message may contain a table's cell. So by default, one of Murmur's messages leaves the site whole
if it can have no data. Of any other error, only its kind and the line of the task's code do.
"""

import linecache
import sys
import traceback
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path

from murmur.protocol.errors import MurmurError, without_markers
from murmur.protocol.reasons import WITHOUT_VALUES, Reason
from murmur.protocol.site_errors import SEE_SITE

from .loader_errors import loader_error

_ROOT = Path(__file__).resolve().parents[2]
_FOLDERS = "aggregation algorithms clients engine murmur privacy protocol rounds simulation studies tables tasks"
MURMUR_FOLDERS = {_ROOT / name for name in _FOLDERS.split()}
_ALL_FOLDERS = MURMUR_FOLDERS | {_ROOT / "coordinator", _ROOT / "web"}  # a trainer needs only the others
TASK_FAILURE = "task_failure"  # an attribute of an error from another process, with its `task_failure_text`
_MODULE_CALLS = "torch/nn/modules/module.py"
# The parts of torch through which Murmur runs a task's model and criterion, and reads its data.
_TASK_CALLS = (_MODULE_CALLS, "torch/nn/modules/loss.py", "torch/nn/functional.py", "torch/utils/data/")


def headline(error: BaseException) -> str:
    """Return an error as one line for users at the site: its class, its message, the task's line of code, and notes.

    A Murmur error is described by its cause if it has one, and otherwise by its own message alone.
    """
    cause = error.__cause__ if isinstance(error, MurmurError) and error.__cause__ else error
    if isinstance(cause, MurmurError):
        return cause.detail

    origin = _origin(cause)
    frame = _task_frame(origin)
    message = str(origin).rstrip(".")
    line = type(origin).__name__
    if in_loader := loader_error(origin):
        line = in_loader.first_error.rstrip(".")
    elif message:
        line += f": {message}"
    if frame:
        code = frame.line or linecache.getline(frame.filename, frame.lineno or 0)
        line += f" at {_describe_frame(frame)}: `{code.strip()}`"

    one_line_notes = [note for note in getattr(cause, "__notes__", ()) if "\n" not in note]
    return "; ".join([line, *one_line_notes])


def traceback_text(error: BaseException) -> str:
    """Return an error with its traceback, for a log. That of a task's own error begins in the task's code."""
    if in_loader := loader_error(error):
        frames = "".join(traceback.format_list(_shown_frames(in_loader.frames)))
        notes = getattr(error, "__notes__", ())
        return "\n".join([f"Traceback (most recent call last):\n{frames}{in_loader.text}", *notes])

    report = traceback.TracebackException.from_exception(error)
    link: traceback.TracebackException | None = report
    while link is not None:
        link.stack[:] = _shown_frames(link.stack)
        link = link.__cause__ or link.__context__
    return without_markers("".join(report.format()).strip())


def task_failure_text(error: BaseException) -> str | None:
    """Return an error of the user's code, model, criterion or data for a terminal, or None for any other error.

    Its headline comes first. The traceback follows unless the headline already has its only line.
    """
    frames = frames_of(error)
    if _start_of_task(frames) == 0:
        return getattr(error, TASK_FAILURE, None)
    shown_frames = _shown_frames(frames)
    is_one_line = len(shown_frames) == 1 and _task_frame(error) is not None and error.__context__ is None
    return headline(error) if is_one_line else f"{headline(error)}\n{traceback_text(error)}"


def public_text(error: BaseException) -> str:
    """Return the part of an error that a coordinator may read, because it contains none of the site's data.

    That is the whole message if Murmur's own code has marked it as public, or has raised it without any values.
    Otherwise it is the error's `summary` or its type, and where it was raised, preferably in the task's code.
    """
    frames = traceback.extract_tb(error.__traceback__)
    summary = ""
    # A script's process sends some errors without raising them, because the script could catch them.
    if isinstance(error, MurmurError) and (not frames or _is_murmur_file(Path(frames[-1].filename))):
        if message := error.facts.get("public") or _message_without_values(error):
            return message
        summary = error.facts.get("summary", "")

    cause = error.__cause__
    if cause and isinstance(error, MurmurError) and not isinstance(cause, MurmurError):
        return f"{summary or error.title}: {_kind_and_place(cause)}; {SEE_SITE}"
    return f"{summary or _kind_and_place(error)}; {SEE_SITE}"


def _message_without_values(error: MurmurError) -> str:
    """Return a message that is a constant of the function which raised it, or a reason's wording without values."""
    detail = error.detail
    if isinstance(detail, Reason) and detail.code:
        return detail.code() if detail.code in WITHOUT_VALUES or not detail.values else ""
    frames = [frame for frame, _line in traceback.walk_tb(error.__traceback__)]
    return detail if frames and detail in frames[-1].f_code.co_consts else ""


def _kind_and_place(error: BaseException) -> str:
    frames = traceback.extract_tb(error.__traceback__)
    frame = _task_frame(_origin(error)) or next(reversed(frames), None)
    kind = error.title if isinstance(error, MurmurError) else type(error).__name__
    return f"{kind} ({_describe_frame(frame)})" if frame else kind


def _describe_frame(frame: traceback.FrameSummary) -> str:
    return f"{Path(frame.filename).name}, line {frame.lineno}, in {frame.name}"


def _task_frame(error: BaseException) -> traceback.FrameSummary | None:
    """Return the innermost frame in the task's own code, if there is one."""
    if isinstance(error, SyntaxError) and error.filename:
        return traceback.FrameSummary(error.filename, error.lineno, "the file", line=error.text or "")
    frames = reversed(frames_of(error))
    return next((frame for frame in frames if is_task_file(Path(frame.filename))), None)


def frames_of(error: BaseException) -> list[traceback.FrameSummary]:
    """Return an error's frames, followed by those in the loader process in which it was first raised, if any."""
    in_loader = loader_error(error)
    return [*traceback.extract_tb(error.__traceback__), *(in_loader.frames if in_loader else ())]


def _origin(error: BaseException) -> BaseException:
    """Return the cause that torch has wrapped in an error of its own, as a pipeline does, or else the error."""
    frames = traceback.extract_tb(error.__traceback__)
    is_from_torch = bool(frames) and _is_in(frames[-1], "torch/distributed/")
    return _origin(error.__cause__) if is_from_torch and error.__cause__ else error


def _shown_frames(frames: Sequence[traceback.FrameSummary]) -> list[traceback.FrameSummary]:
    """Return the frames from the start of the task on, without those through which torch calls a module."""
    in_task = frames[_start_of_task(frames) :]
    calls = [frame for frame in in_task[:-1] if not _is_in(frame, _MODULE_CALLS)]
    return [*calls, *in_task[-1:]]


def _start_of_task(frames: Sequence[traceback.FrameSummary]) -> int:
    """Return the index of the first frame in the task's code after Murmur's last one, or 0 if there is none.

    A model, a criterion or a data set may consist only of a library's code. The task then starts where it is called.
    """
    paths = [Path(frame.filename) for frame in frames]
    after_murmur = 1 + max((index for index, path in enumerate(paths) if _is_murmur_file(path)), default=-1)
    for index in range(after_murmur, len(frames)):
        if is_task_file(paths[index]):
            return index

    calls_task = any(_is_in(frame, place) for frame in frames[after_murmur:] for place in _TASK_CALLS)
    return after_murmur if calls_task else 0


def _is_in(frame: traceback.FrameSummary, place: str) -> bool:
    return f"/{place}" in Path(frame.filename).as_posix()


def is_task_file(path: Path) -> bool:
    """Return whether a Python file belongs neither to Murmur, nor to Python, nor to an installed package."""
    python_folder = f"python{sys.version_info[0]}.{sys.version_info[1]}"
    if {"site-packages", "dist-packages", python_folder} & set(path.parts):
        return False
    return path.suffix == ".py" and not _is_murmur_file(path)


@lru_cache(maxsize=1024)  # a script asks for each frame of each answer
def _is_murmur_file(path: Path) -> bool:
    return bool(_ALL_FOLDERS & set(path.resolve().parents))

"""The frames of a script's own code on a thread's stack."""

import dis
import inspect
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from types import FrameType

from ...task.error_text import is_task_file

# With these instructions, a frame drops a loop's iterator itself: for `break` or `return`, or at the loop's end.
_LEAVING = ("POP_TOP", "POP_ITER", "END_FOR")


def script_frames() -> Iterator[FrameType]:
    """Yield those of the calling thread, the innermost first."""
    frame = inspect.currentframe()
    while frame is not None:
        if is_script_file(frame.f_code.co_filename):
            yield frame
        frame = frame.f_back


def current_instruction(frame: FrameType | None = None) -> int:
    """Return that of a frame, by default of the script's innermost one."""
    frame = frame or next(script_frames(), None)
    return frame.f_lasti if frame else -1


def is_leaving_loop(fetched_at: int, frame: FrameType | None = None) -> bool:
    """Return whether an iterator is being closed by a loop's frame, and not by an exception or by the collector.

    Args:
        fetched_at: The instruction at which that loop fetches. At an inner loop's, that loop's iterator has failed.
    """
    frame = frame or next(script_frames(), None)
    if frame is None:
        return False
    instruction = dis.opname[frame.f_code.co_code[frame.f_lasti]]
    return instruction in _LEAVING or (instruction == "FOR_ITER" and frame.f_lasti == fetched_at)


@cache
def is_script_file(name: str) -> bool:
    return is_task_file(Path(name))

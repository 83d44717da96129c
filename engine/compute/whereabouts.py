"""Where a thread is, and whether it waits for other processes."""

import sys
import traceback
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch.distributed as dist

from ..task.error_text import is_task_file

LOOK_EVERY_S = 1.0
_COLLECTIVES = str(Path(dist.__file__).parent)


class Whereabouts(NamedTuple):
    """What a look at a thread shows.

    Attributes:
        place: Its line in the user's code, or else its innermost line.
        is_in_collective: Whether it is in a function of torch.distributed, where it may use a core only to wait.
        collectives: How many its process has begun. On a GPU, they return at once, and a later line waits for them.
    """

    place: str = ""
    is_in_collective: bool = False
    collectives: int = 0


def whereabouts(thread: int) -> Whereabouts:
    """Look at a thread of this process."""
    innermost = sys._current_frames().get(thread)  # pyright: ignore[reportPrivateUsage]: documented
    if innermost is None:
        return Whereabouts()

    lines = [(Path(frame.f_code.co_filename), line) for frame, line in traceback.walk_stack(innermost)]
    file, line = next((place for place in lines if is_task_file(place[0])), lines[0])
    is_in_collective = innermost.f_code.co_filename.startswith(_COLLECTIVES)
    return Whereabouts(f"{file.name}, line {line}", is_in_collective, count_collectives())


def count_collectives() -> int:
    """Return how many collectives this process has begun in its default group; 0 if torch doesn't tell."""
    count = 0
    with suppress(AttributeError, RuntimeError):
        group: Any = dist.group.WORLD  # its count is private
        for device in group._device_types if group else ():
            count += group._get_backend(device)._get_sequence_number_for_group()
    return count

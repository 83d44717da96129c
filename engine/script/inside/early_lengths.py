"""Notes the lengths that a script reads before its loop, because only the loop shows which loader is for training."""

import sys
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from types import CodeType
from typing import Any

from torch.utils.data import DataLoader, Sampler

from .frames import is_script_file, script_frames

_MONITOR = 4  # an id of `sys.monitoring` that Python reserves for no tool


@dataclass(frozen=True, kw_only=True, slots=True)
class EarlyLength:
    """The first time that a script has read a loader's length.

    Attributes:
        place: Where that was. It is the same in each start of the script.
        is_of_training: Whether the loader counted as a training loader then.
    """

    loader: Any
    place: str
    is_of_training: bool


class Places:
    """Names the places of a script by the lines of its frames, and counts the visits, as in a loop over splits."""

    def __init__(self) -> None:
        self._visits = Counter[str]()

    def visit(self) -> str:
        lines = " ".join(str(frame.f_lineno) for frame in script_frames())
        self._visits[lines] += 1
        return f"{lines}, visit {self._visits[lines]}"


@contextmanager
def noting_new_objects(on_loader: Callable[[Any], None], on_module: Callable[[], None]) -> Generator[None]:
    """Pass on each DataLoader that the block begins to create, and each loader of the script's own classes.

    `on_module` is called for each new module or optimizer.
    """
    monitoring = sys.monitoring

    def on_call(code: CodeType, _offset: int) -> object:
        if code.co_qualname in ("Module.__init__", "Optimizer.__init__"):
            return on_module()
        is_init = code.co_name == "__init__" and code.co_argcount > 0
        if not is_init or not (code.co_qualname == "DataLoader.__init__" or is_script_file(code.co_filename)):
            return monitoring.DISABLE
        created = sys._getframe(1).f_locals[code.co_varnames[0]]  # pyright: ignore[reportPrivateUsage]: documented
        if _is_loader_class(type(created)):
            on_loader(created)
        return None

    monitoring.use_tool_id(_MONITOR, "murmur")
    monitoring.register_callback(_MONITOR, monitoring.events.PY_START, on_call)
    monitoring.set_events(_MONITOR, monitoring.events.PY_START)
    try:
        yield
    finally:
        monitoring.set_events(_MONITOR, monitoring.events.NO_EVENTS)
        monitoring.free_tool_id(_MONITOR)


def _is_loader_class(kind: type) -> bool:
    if issubclass(kind, DataLoader):
        return True
    is_iterable = hasattr(kind, "__iter__") and hasattr(kind, "__len__")
    return is_iterable and not hasattr(kind, "__getitem__") and not issubclass(kind, Sampler)

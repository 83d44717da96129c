"""Ends the threads of loggers and progress bars, which a fork would lack. Their libraries can do without them."""

import gc
import threading
from typing import Any

_WRITER_THREADS = {"_AsyncWriterThread", "_EventLoggerThread"}  # of TensorBoard and tensorboardX
_ENDING_METHODS = {"TMonitor": "exit", "_RefreshThread": "stop"}  # of tqdm and rich


def end_library_threads() -> None:
    threads = threading.enumerate()
    for thread in threads:
        if method := _ENDING_METHODS.get(type(thread).__name__):
            getattr(thread, method)()
            thread.join()

    if any(type(thread).__name__ in _WRITER_THREADS for thread in threads):
        writers: list[Any] = [value for value in gc.get_objects() if _is_summary_writer(type(value))]
        for writer in writers:
            writer.close()  # it opens a new file when it is used again


def _is_summary_writer(kind: type) -> bool:
    return any(base.__name__ == "SummaryWriter" for base in kind.__mro__)

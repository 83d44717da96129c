"""What is left of a simulation that was interrupted: its finished rounds and their last model."""

import shutil
import weakref
from pathlib import Path
from tempfile import mkdtemp

from murmur.protocol.errors import OperatorError

from .history import History
from .workdir import memory_disk

_interrupted: list[History] = []  # at most one


def keep_interrupted(history: History, error: BaseException) -> None:
    """Keep a history for `interrupted_history`, with a copy of its model, and add a note about it to the error."""
    folder = Path(mkdtemp(prefix="murmur-", dir=memory_disk()))
    try:
        history.model = Path(shutil.copy(history.model, folder))
    except OSError:  # the error itself is of more interest than a full disk
        return shutil.rmtree(folder)

    weakref.finalize(history, shutil.rmtree, folder, ignore_errors=True)  # also at exit
    _interrupted[:] = [history]
    rounds = f"{history.training_rounds[-1]} of {history.recipe.rounds} rounds are finished"
    error.add_note(f"{rounds}: murmur.interrupted_history() returns them")


def forget_interrupted() -> None:
    _interrupted.clear()


def interrupted_history() -> History:
    """Return the finished rounds of the last `simulate` call of this process, if it was interrupted or failed.

    The history's model is the one after the last finished round. It was not evaluated, so `final` is empty.

    Raises:
        OperatorError: If that call was not interrupted, or had not finished a round.
    """
    if not _interrupted:
        raise OperatorError("the last simulation was not interrupted, or had not finished a round")
    return _interrupted[0]

"""Finds out how a script's loop uses its model, in a further start. `inside/loop_trial.py` watches that."""

import logging
from dataclasses import replace

from ..task.error_text import headline
from ..task.task_code import code_digest
from .link import LoopUse
from .rounds import Rounds

log = logging.getLogger(__name__)

_known_uses: dict[tuple[object, ...], LoopUse] = {}  # so that the clients of a simulation need only one trial


def try_loop(rounds: Rounds) -> None:
    """Give the script's command its `use`, unless it has one. That may end its current start."""
    command = rounds.command
    if command.use is not None:
        return

    key = (command.file, command.arguments, command.folder, code_digest(str(command.file)))
    if use := _known_uses.get(key):
        rounds.started().ask("take_use", use=tuple(use))
    else:
        use = _run_trial(rounds)
        if use != LoopUse():  # another client's data may show more
            _known_uses[key] = use
    rounds.command = replace(rounds.command, use=use)


def _run_trial(rounds: Rounds) -> LoopUse:
    if rounds.started().has_loaded_weights:
        rounds.close()
    process = rounds.started()
    try:
        return LoopUse(*process.ask("try_loop"))
    except Exception as error:  # if the trial was not its cause, the first round has it too
        log.info("the trial of the script's loop has failed", extra={"why": headline(error)})
        return LoopUse()
    finally:
        rounds.close()

"""The task's code that sites run: how a site reports it, and how people read it.

Code is named as "SHA256:Class". A recipe's `task_sha256` is the start of such a name.
"""

from typing import Literal

from pydantic import Field, field_validator

from .arguments import MAX_ARGUMENTS, UsedArguments
from .messages import Message
from .script_warnings import MAX_WARNINGS, PLACE, Warn

SHORT_DIGITS = 12  # of a hash that people read


class RanCode(Message):
    """The code that a site's trainer had loaded for a job. An agent sends it before the update, if it is news."""

    code: str = Field(pattern=r"^[0-9a-f]{64}:.{0,200}$")


class ScriptEpsilon(Message):
    """What a script's training with Opacus has spent at a site, in so many rounds. None is infinite."""

    value: float | None = Field(ge=0, allow_inf_nan=False)
    delta: float = Field(gt=0, lt=1)
    rounds: int = Field(ge=0, le=10**9)


class ScriptWarning(Message):
    """What leaves a site of a warning: its name in `Warn`, and the line of the script, if it has one."""

    code: str
    place: str = Field(default="", pattern=PLACE)

    @field_validator("code")
    @classmethod
    def _is_known(cls, code: str) -> str:
        if code not in Warn.__members__:
            raise ValueError("it is not the code of a warning")
        return code


class RanWith(Message):
    """What else a run should know about a site's job. An agent sends it before its first update, and after a change.

    Attributes:
        arguments: The numbers and choices of its script.
        has_shrunk: Whether its training data has less than half the examples that it had recently.
        is_unprotected: Whether it can't compare all of its rows with those of earlier runs, although the run has masks.
        training_data: The name of its training rows; empty without masks, or if it can't read them. See `name_of_data`.
        test_rows: Whether an evaluation has left out training patients, or can't tell if it has any.
        warnings: Those about its script so far.
    """

    arguments: UsedArguments = Field(default={}, max_length=MAX_ARGUMENTS)
    has_shrunk: bool = False
    is_unprotected: bool = False
    training_data: str = Field(default="", pattern=r"^[A-Za-z0-9_.:#-]{0,210}$")
    test_rows: Literal["", "left_out", "unknown"] = ""
    epsilon: ScriptEpsilon | None = None
    warnings: tuple[ScriptWarning, ...] = Field(default=(), max_length=MAX_WARNINGS)


def name_of_data(first_run: str, number: int) -> str:
    """Name a set of rows after the first run that has trained on it. `number` counts that run's sets from 1."""
    return first_run if number == 1 else f"{first_run}#{number}"


def first_run_with(data_name: str) -> str:
    return data_name.partition("#")[0]


def digest_of(code: str) -> str:
    """Return the hash of code without the name of its class."""
    return code.partition(":")[0]


def is_same_code(code: str, other: str) -> bool:
    """Return whether two names agree. One without a class may be just the start of a hash."""
    if ":" in code and ":" in other:
        return code == other
    return code.startswith(other) or other.startswith(code)


def short_hash(code: str) -> str:
    """Return the first digits of the hash of code."""
    return code[:SHORT_DIGITS]

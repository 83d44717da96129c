"""The task's code that sites run: how a site reports it, and how people read it.

Code is named as "SHA256:Class". A recipe's `task_sha256` is the start of such a name.
"""

from typing import Annotated, Literal

from pydantic import Field, field_validator

from .arguments import MAX_ARGUMENTS, UsedArguments
from .messages import Message
from .script_warnings import MAX_WARNINGS, PLACE, Warn
from .training_settings import LIBRARIES, NAMES

SHORT_DIGITS = 12  # of a hash that people read
MAX_LISTED_FILES = 200
UNUSUAL_CHARACTERS = r"[^A-Za-z0-9_./+#:-]"  # in the name of a file, which pages and cards show

_Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9_./+#:-]{1,200}$")]
_Value = Annotated[str, Field(pattern=r"^[A-Za-z0-9_./+#:-]{0,210}$")]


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
        training_data: The name of its training rows; empty without masks, or if they are unread. See `name_after_run`.
        is_first_data: Whether its earlier runs of the task have failed, so that it can't tell if these rows are new.
        test_rows: Whether an evaluation has left out training patients, or can't tell if it has any.
        warnings: Those about its script so far.
        settings: Those that have taken effect, as in `shown_settings`.
        libraries: The versions of the main ones.
        files: The name of the content of each file that a script has loaded, unless the hash of its code covers that.
        modules: The short hash of each module among these. A settings file has none, because it may hold a password.
    """

    arguments: UsedArguments = Field(default={}, max_length=MAX_ARGUMENTS)
    has_shrunk: bool = False
    is_unprotected: bool = False
    training_data: str = Field(default="", pattern=r"^[A-Za-z0-9_.:#-]{0,210}$")
    is_first_data: bool = False
    test_rows: Literal["", "left_out", "unknown"] = ""
    epsilon: ScriptEpsilon | None = None
    warnings: tuple[ScriptWarning, ...] = Field(default=(), max_length=MAX_WARNINGS)
    settings: dict[_Name, _Value] = Field(default={}, max_length=len(NAMES))
    libraries: dict[_Name, _Value] = Field(default={}, max_length=len(LIBRARIES))
    files: dict[_Name, _Value] = Field(default={}, max_length=MAX_LISTED_FILES)
    modules: dict[_Name, _Value] = Field(default={}, max_length=MAX_LISTED_FILES)


def name_after_run(first_run: str, number: int) -> str:
    """Name a set of rows, or a file's content, after the first run that had it. Later ones of that run get a number."""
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

"""Where each setting of a run came from. A run stores this beside its recipe."""

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Any

from pydantic import BaseModel

from .inputs import InputKind
from .profile import TaskProfile

_PREFIXES = r"(\w+\.)*((num|number|nb|no|n|of|max|total|train|training)_?)*"
_NAMES = {"epoch": re.compile(_PREFIXES + "epochs?"), "step": re.compile(_PREFIXES + "(step|iter|iteration)s?")}


class Source(StrEnum):
    """Who has decided a setting. One without a source has Murmur's default, or a value that Murmur has computed."""

    USER = "user"
    TASK = "task"  # the recipe has the value of the task, script or app
    CODE = "code"  # the code decides at each site, and the recipe's value has no effect
    CODE_IF_ANY = "code-if-any"  # the same if the code has such a setting, which is unknown


class Provenance(BaseModel, frozen=True):
    """How a run's recipe came about.

    Attributes:
        sources: By dotted key, such as "train.lr".
        profile: What was known about the run's code.
        notes: Sentences about what the run has taken from that code.
        preparation: Sentences about what it has learned since its start: its shared values, first model and rounds.
        warnings: Sentences about what the user may not expect.
        request: The nested values with which the user has asked for a real training. A clone asks for them again.
        epochs_argument: The script's argument that was raised for further rounds, if any.
    """

    sources: dict[str, Source] = {}
    profile: TaskProfile = TaskProfile()
    notes: tuple[str, ...] = ()
    preparation: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    request: dict[str, Any] = {}
    epochs_argument: str = ""

    @property
    def has_open_rounds(self) -> bool:
        """Whether the rounds follow from a script's epochs, which no site has reported yet."""
        is_unknown_script = self.profile.kind is InputKind.SCRIPT and not self.profile.is_loaded
        return is_unknown_script and "rounds" not in self.sources

    def argument_for_length(self, arguments: Mapping[str, object]) -> str:
        """Return the one of a script's arguments that has a usual name and the length of its loop, or else ""."""
        loop = self.profile.loop
        if loop is None:
            return ""
        if self.epochs_argument in arguments:  # an extension has raised it
            return self.epochs_argument
        pattern = _NAMES[loop.unit]
        names = [name for name, value in arguments.items() if value == loop.length and pattern.fullmatch(name)]
        return names[0] if len(names) == 1 else ""

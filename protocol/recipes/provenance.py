"""Where each setting of a run came from. A run stores this beside its recipe."""

from __future__ import annotations

from enum import StrEnum

from pydantic import BaseModel

from .profile import TaskProfile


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
        warnings: Sentences about what the user may not expect.
    """

    sources: dict[str, Source] = {}
    profile: TaskProfile = TaskProfile()
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()

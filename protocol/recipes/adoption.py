"""What a run takes from its code, with the words that tell the user."""

from dataclasses import dataclass, field
from typing import Any


@dataclass(kw_only=True)
class Adoption:
    """What a run takes from a task, a script or an app.

    Attributes:
        defaults: The values for the keys that the user has not set, by dotted name, such as "train.lr".
        lines: What was adopted and what the recipe has replaced, for the user.
        differences: Where the run will differ from what the code would do, although the user has not asked for it.
    """

    defaults: dict[str, Any] = field(default_factory=dict[str, Any])
    lines: list[str] = field(default_factory=list[str])
    differences: list[str] = field(default_factory=list[str])

    def add(self, other: Adoption) -> None:
        self.defaults |= other.defaults
        self.lines += [line for line in other.lines if line not in self.lines]
        self.differences += [text for text in other.differences if text not in self.differences]

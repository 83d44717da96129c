"""The result of a server's step, whether it is built in or comes from an installed algorithm."""

from dataclasses import dataclass

from murmur.protocol.algorithms import RoundPlan
from murmur.protocol.messages import ModelChange


@dataclass(frozen=True, kw_only=True, slots=True)
class NewVersion:
    """What a server's step has stored. The defaults stand for a round without a step, such as an evaluation.

    Attributes:
        sha256: The blob of the new version.
        size: Its bytes.
        optimizer: The blob of the server's new state, if it has one.
        next_plan: What an installed algorithm asks of the next round.
        change: What turns the previous version into this one, if that is smaller.
    """

    sha256: str | None = None
    size: int = 0
    optimizer: str | None = None
    next_plan: RoundPlan | None = None
    change: ModelChange | None = None

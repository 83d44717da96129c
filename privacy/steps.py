"""The state table of a client in a masked round, used by `client`."""

from enum import StrEnum


class State(StrEnum):
    """State of a client. REVEALED is success, ENDED a refusal or an interrupted upload."""

    NEW = "new"
    ADVERTISED = "advertised"
    SHARED = "shared"
    OPENED = "opened"
    MASKING = "masking"
    MASKED = "masked"
    AGREED = "agreed"
    REVEALED = "revealed"
    ENDED = "ended"


class Step(StrEnum):
    """An event that advances a client's state, see `NEXT`."""

    ADVERTISE = "advertise"
    SHARE = "share"
    OPEN = "open"
    MASK = "mask"
    MASKED = "masked"  # the last piece of the upload was read
    AGREE = "agree"
    REVEAL = "reveal"


NEXT: dict[tuple[State, Step], State] = {
    (State.NEW, Step.ADVERTISE): State.ADVERTISED,
    (State.ADVERTISED, Step.SHARE): State.SHARED,
    (State.SHARED, Step.OPEN): State.OPENED,
    (State.OPENED, Step.MASK): State.MASKING,
    (State.MASKING, Step.MASKED): State.MASKED,
    (State.MASKED, Step.AGREE): State.AGREED,
    (State.AGREED, Step.REVEAL): State.REVEALED,
}

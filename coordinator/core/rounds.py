"""The state machine of a round: the states of an attempt, and the transitions between them.

The durable data of a round is the state of its newest attempt, plus rows that are only added: answers and updates. The
conductor reads the rows, finds the event that has occurred, gets the next state from `advance`, and writes it with
compare-and-set. So a killed coordinator can continue from the rows.

The states in brackets belong to secure aggregation and run while clients are already training:

    selecting → [keys → shares →] collecting → [agreeing → revealing →] aggregating → committed
    any of them but the last → failed
"""

from dataclasses import dataclass
from enum import StrEnum

from murmur.protocol.errors import IllegalTransition


class State(StrEnum):
    SELECTING = "selecting"  # waiting until enough clients are online
    KEYS = "keys"  # clients sign and send this round's public keys
    SHARES = "shares"  # clients exchange encrypted shares of their mask seeds through the coordinator
    COLLECTING = "collecting"  # clients train and upload
    AGREEING = "agreeing"  # clients that uploaded sign the list of updates in the sum
    REVEALING = "revealing"  # these clients send the shares that remove the masks from the sum
    AGGREGATING = "aggregating"  # the cohort is frozen; the next version is a pure function of rows and blobs
    COMMITTED = "committed"
    FAILED = "failed"

    def after(self, other: State) -> bool:
        """Return whether an attempt in this state has left or skipped the other one."""
        return _POSITION[self] > _POSITION[other]


_POSITION = {state: position for position, state in enumerate(State)}
TERMINAL = frozenset({State.COMMITTED, State.FAILED})


@dataclass(frozen=True, slots=True)
class Event:
    """An event that has occurred in an attempt."""


class SecureCohortChosen(Event):
    """The clients of a masked attempt were chosen."""


class PlainCohortChosen(Event):
    """The clients of a plain attempt were chosen."""


class KeysIn(Event):
    """All remaining clients have sent keys, and there are enough."""


class SharesIn(Event):
    """All remaining clients that sent keys have sent shares, and there are enough."""


class UpdatesIn(Event):
    """All plain updates that can be expected have arrived, and there are enough."""


class MaskedUpdatesIn(Event):
    """All masked updates that can be expected have arrived, and there are enough."""


class SignaturesIn(Event):
    """Enough clients that uploaded have signed the list of updates in the sum."""


class SharesRevealed(Event):
    """Enough clients that uploaded have sent the shares that unmask the sum."""


class ResultPublished(Event):
    """The round's version (or, after an evaluation, its metrics) was written."""


@dataclass(frozen=True, slots=True)
class Abandoned(Event):
    """The attempt can't succeed; `reason` is shown unchanged."""

    reason: str


NEXT: dict[tuple[State, type[Event]], State] = {
    (State.SELECTING, PlainCohortChosen): State.COLLECTING,
    (State.SELECTING, SecureCohortChosen): State.KEYS,
    (State.KEYS, KeysIn): State.SHARES,
    (State.SHARES, SharesIn): State.COLLECTING,
    (State.COLLECTING, UpdatesIn): State.AGGREGATING,
    (State.COLLECTING, MaskedUpdatesIn): State.AGREEING,
    (State.AGREEING, SignaturesIn): State.REVEALING,
    (State.REVEALING, SharesRevealed): State.AGGREGATING,
    (State.AGGREGATING, ResultPublished): State.COMMITTED,
    **{(state, Abandoned): State.FAILED for state in State if state not in TERMINAL},
}


def advance(state: State, event: Event) -> State:
    """Return the state after `event`; raise IllegalTransition if the table has no such transition."""
    try:
        return NEXT[state, type(event)]
    except KeyError:
        raise IllegalTransition(f"{type(event).__name__} cannot happen to an attempt that is {state}") from None


def diagram() -> str:
    """Return the table as text for `docs/reference/rounds.md`: a line for each kind of round, and one for failures."""
    plain = _path(PlainCohortChosen, UpdatesIn, ResultPublished)
    masked = _path(SecureCohortChosen, KeysIn, SharesIn, MaskedUpdatesIn, SignaturesIn, SharesRevealed, ResultPublished)
    can_fail = ", ".join(state for state, event in NEXT if event is Abandoned)
    return f"plain:   {plain}\nmasked:  {masked}\nfailure: {can_fail} → {State.FAILED}\n"


def _path(*events: type[Event]) -> str:
    """Return the states that these events lead a new attempt through, joined by arrows."""
    states = [State.SELECTING]
    for event in events:
        states.append(NEXT[states[-1], event])
    return " → ".join(states)

"""How a site and its coordinator find out that one of them has lost a part of its memory, as after a restore.

Both know what the site has worked on. They compare that when the agent starts, and whenever it has lost its connection:

    GET  ROUTE        what the coordinator knows of the site: `CoordinatorMemory`
    GET  ROUTE/ID     one assignment that the site has forgotten: `PastAssignment`
    POST ROUTE        what the site knows of itself: `SiteMemory`, answered by `Forgotten`
    POST ROUTE/ID     one assignment that the coordinator has forgotten and that spent the site's own privacy

A restore loses the newest entries. So both lists come in pages, newest first, and the agent stops at the first page
that ends with an entry that both sides have.
"""

from enum import IntEnum

from pydantic import Field

from .messages import Assignment, Count, LateUpdate, Message, Ref
from .recipes.base import Name

ROUTE = "/v1/catch-up"
LOST_STATE_ROUTE = "/v1/lost-state"
PAGE_ENTRIES = 100
MOST_MEMBERS = 100  # a larger sum is not reported by its members' names, so that a page stays small


class Stage(IntEnum):
    """How far a site came with an assignment."""

    JOINED = 1  # it had the assignment
    SENT = 2  # its update may have left the site
    DELIVERED = 3  # the coordinator accepted the update
    SUMMED = 4  # the coordinator could read a sum with it


class Entry(Message):
    """A site's part in one attempt at a round.

    Attributes:
        id: The id of its assignment.
        noisy: Whether the attempt's sum spends client-level differential privacy.
        members: The clients in the masked sum that the site helped to unmask; otherwise empty.
        late: The late updates in that sum, by client.
    """

    id: Ref
    run: Ref = Field(max_length=32)
    round: int = Field(ge=1, lt=1 << 31)
    attempt: int = Field(ge=1, lt=1 << 31)
    stage: Stage
    noisy: bool = False
    members: tuple[Name, ...] = Field(default=(), max_length=MOST_MEMBERS)
    late: dict[Name, LateUpdate] = Field(default={}, max_length=MOST_MEMBERS)


class SiteMemory(Message):
    """A page of what a site has worked on, newest first.

    Attributes:
        was_refused: Whether a coordinator has refused the site's current key since the last comparison.
    """

    entries: tuple[Entry, ...] = Field(default=(), max_length=PAGE_ENTRIES)
    was_refused: bool = False


class Forgotten(Message):
    """The entries of a `SiteMemory` whose attempts the coordinator has lost, by id."""

    ids: tuple[Ref, ...] = ()


class CoordinatorMemory(Message):
    """A page of what the coordinator knows of a site's work, newest first, and the refusals of the site's staff.

    Attributes:
        inherited: The ids of the entries that the site's folder can't be expected to have. They are from before its
            enrollment, or before its first comparison.
        report: The number of the site's newest report of its refusals.
        denied: The runs that the site has denied.
        stopped: Whether its staff have stopped it.
    """

    entries: tuple[Entry, ...] = Field(default=(), max_length=PAGE_ENTRIES)
    inherited: tuple[Ref, ...] = ()
    report: Count = 0
    denied: tuple[Ref, ...] = ()
    stopped: bool = False


class PastAssignment(Message):
    """An earlier assignment of a site, with the members of its masked sum if the site helped to unmask that."""

    assignment: Assignment
    members: tuple[Name, ...] = ()


class LostState(Message):
    """A site continues a run without the local state that it had after a round."""

    run: Ref
    round: int = Field(ge=1, lt=1 << 31)


def has_next_page(entries: tuple[Entry, ...], unknown_ids: set[str]) -> bool:
    """Return whether a comparison needs the next page. `unknown_ids` are the entries that one side lacks."""
    return len(entries) == PAGE_ENTRIES and entries[-1].id in unknown_ids

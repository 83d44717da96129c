"""Views of clients and their invitations."""

# Pydantic copies mutable defaults, but ruff sees base classes only within a file.
# ruff: noqa: RUF012

from datetime import datetime
from typing import Any, Literal

from ..joining import is_loopback, parse_join
from ..reasons import Reason
from ..version import needed_upgrade, protocol_of
from .base import Explained, View


class Track(View):
    """Statistics of a client's assignments.

    Attributes:
        done: The number of updates that arrived.
        lost: The number of assignments that failed or were dropped, except for being late.
        upload_bytes_s: The median speed of its newest uploads that took at least two seconds; None if there are none.
    """

    done: int = 0
    lost: int = 0
    upload_bytes_s: float | None = None


class SiteWait(Explained):
    """A site that is not working, and why.

    Attributes:
        client: The site.
        contact: Whom to call there.
        run: In a client's list, the run that is affected.
    """

    client: str
    contact: str = ""
    run: str = ""


MoveState = Literal["uninformed", "informed", "moved"]


class ClientView(View):
    """A client.

    Attributes:
        online_at: The start of its current or last period online without an absence.
        waits: What it reports about why it is not working.
        outdated: Whether its agent must be upgraded before it can work with this coordinator.
        move: How far it is with the coordinator's announced move; None if there is none.
    """

    id: str
    state: Literal["pending", "active", "revoked"]
    fingerprint: str
    online: bool
    seen_at: datetime | None
    online_at: datetime | None = None
    created_at: datetime
    info: dict[str, Any] = {}
    track: Track | None = None
    display_name: str = ""
    contact: str = ""
    suspended_by: str | None = None
    waits: tuple[SiteWait, ...] = ()
    outdated: bool = False
    move: MoveState | None = None

    @property
    def needed_upgrade(self) -> Reason | None:
        """Which side must be upgraded before its agent can work; None if neither."""
        return None if self.state == "revoked" else needed_upgrade(protocol_of(self.info))

    @property
    def title(self) -> str:
        """The name of its organization, or else its id."""
        return self.display_name or self.id

    @property
    def full_name(self) -> str:
        """Its title with its id, by which rounds and events name it."""
        return f"{self.display_name} ({self.id})" if self.display_name else self.id


class InvitationView(View):
    """An invitation to enroll. Its join string, `join`, is only set in the response that creates it."""

    name: str
    expires_at: datetime
    used: bool
    join: str = ""

    @property
    def only_here(self) -> bool:
        """Whether the join string names this machine's own address, so that it works nowhere else."""
        return bool(self.join) and is_loopback(parse_join(self.join).host)

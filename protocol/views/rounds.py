"""Views of a round and of each client's part in it."""

from datetime import datetime
from typing import Literal, cast

from ..reasons import EXCUSES, SLOWNESS, Why, reason_fields
from .base import Explained, View

LATE = Why.LATE()


class Phase(View):
    """What a client did from a time on: waiting, downloading, training or uploading; "sent" after its upload."""

    name: str
    at: datetime


class AssignmentView(Explained):
    """One client in one attempt.

    Attributes:
        phase: The activity that it reported.
        reason: Why it failed.
        group: The number of the client's group in the run, from 1; 0 without groups.
        phases: Its activities with their times; only for a run's newest attempt.
        heard_at: The time of its last heartbeat; only for a run's newest attempt.
        lost_at: When the coordinator stopped waiting for it.
        step_at: When it last reported a further step; only for a run's newest attempt. With masks, a site only reports
            each hundredth or thousandth of its steps.
        device: Where it takes these steps; empty before the first.
        answered: Whether it has answered the current step of secure aggregation; None if no answer is expected.
        size: The bytes of the update that it uploads now; 0 if it uploads none.
    """

    client: str
    state: Literal["offered", "working", "uploaded", "counted", "failed", "dropped"]
    phase: str = ""
    step: int = 0
    steps: int = 0
    bytes: int = 0
    started_at: datetime | None = None
    updated_at: datetime | None = None
    group: int = 0
    phases: tuple[Phase, ...] = ()
    heard_at: datetime | None = None
    lost_at: datetime | None = None
    answered: bool | None = None
    size: int = 0
    step_at: datetime | None = None
    device: Literal["", "cpu", "gpu"] = ""

    @property
    def lost(self) -> bool:
        """Whether it failed or was dropped."""
        return self.state in ("failed", "dropped")

    @property
    def late(self) -> bool:
        """Whether the round closed with enough updates before this one came, which is no failure."""
        return self.state == "dropped" and self.why.code in SLOWNESS

    @property
    def kept_training(self) -> bool:
        """Whether it continued to train for a later round after this one had closed."""
        return self.late and self.why.code is not Why.LATE

    @property
    def excused(self) -> bool:
        """Whether it left for a reason that is no failure either, such as the end of its hours."""
        return self.state == "dropped" and self.why.code in EXCUSES


class GroupView(Explained):
    """A group of a round's clients: its size, how many are left, and why it was dropped if it was."""

    n: int
    clients: int
    left: int


class WorldRound(View):
    """Simulated time and bytes of a round, including failed attempts.

    Attributes:
        begins_s: The round's start, in simulated time since the run began.
        ends_s: Its end, on the same clock.
        partial: The number of updates that were sent after only part of the work.
        staleness: The mean age of its updates, in versions.
        down_bytes: The bytes of the downloaded models.
        up_bytes: The bytes of the uploaded updates.
    """

    begins_s: float
    ends_s: float
    attempts: int = 1
    partial: int = 0
    staleness: float = 0.0
    down_bytes: int
    up_bytes: int

    @property
    def seconds(self) -> float:
        return self.ends_s - self.begins_s


class RoundView(Explained):
    """The latest attempt of a round.

    Attributes:
        n: The round's number. In round 0, one client creates the first model; it is in no list of rounds.
        excused: How many earlier attempts do not count against `cohort.attempts`; only for a run's newest round.
        state: A value of `coordinator.core.rounds.State`.
        world: Only set in a simulated world. The clients' times are then simulated, counted from `opened_at`.
        simulated_bytes: What the clients of a simulated round would upload and download in a real run, if it is known.
        client_metrics: For a simulation's final evaluation with `by_client`, each metric's values at the clients that
            have it, without their names. A value that is not finite is None.
    """

    n: int
    kind: Literal["train", "evaluate"]
    attempt: int
    excused: int = 0
    state: str
    opened_at: datetime
    closed_at: datetime | None
    version: int | None = None
    threshold: int = 0
    assignments: tuple[AssignmentView, ...] = ()
    world: WorldRound | None = None
    simulated_bytes: int | None = None
    client_metrics: dict[str, tuple[float | None, ...]] | None = None

    @property
    def groups(self) -> tuple[GroupView, ...]:
        """The groups that are summed separately; empty if the cohort is one sum."""
        groups: list[GroupView] = []
        group_numbers = {assignment.group for assignment in self.assignments} - {0}
        for n in sorted(group_numbers):
            members = [assignment for assignment in self.assignments if assignment.group == n]
            remaining = sum(not member.lost for member in members)

            # If the group was dropped, its members' reasons contain the group's own.
            causes = (member.why.values["why"] for member in members if member.why.code is Why.GROUP_LOST)
            cause = cast("str", next(causes, ""))
            groups.append(GroupView(n=n, clients=len(members), left=remaining, **reason_fields(cause)))
        return tuple(groups)

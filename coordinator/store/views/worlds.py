"""Views of a simulated round: its simulated time, and the clients' activities."""

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Literal

from murmur.protocol.reasons import Why, reason_fields
from murmur.protocol.views import AssignmentView, Phase, WorldRound

Fate = Literal["heard", "late", "partial", "stale", "left", "hours", "crashed"]
REASONS: dict[str, str] = {
    "heard": "",
    "late": Why.LATE(),
    "partial": Why.PARTIAL_WORK(),
    "stale": Why.STALE_UPDATE(),
    "left": Why.LEFT(),
    "hours": Why.WENT_OFFLINE(),
    "crashed": Why.CRASHED(),
}
PHASES = ("downloading", "training", "uploading", "sent")


def world_round(world: Mapping[str, Any]) -> WorldRound:
    """Return the simulated time and bytes of a round, from its stored record."""
    return WorldRound(**{name: value for name, value in world.items() if name != "clients"})


def assignment_views(world: Mapping[str, Any], opened_at: datetime) -> tuple[AssignmentView, ...]:
    """Return the activities of each selected client, as if the simulated round had started at `opened_at`."""
    begins_s = world["begins_s"]
    views: list[AssignmentView] = []
    for client, record in sorted(world["clients"].items()):
        fate, sent_bytes, *simulated_times_s = record
        times = [opened_at + timedelta(seconds=time_s - begins_s) for time_s in simulated_times_s]
        views.append(_assignment_view(client, fate, sent_bytes, times))
    return tuple(views)


def _assignment_view(client: str, fate: str, sent_bytes: int, times: Sequence[datetime]) -> AssignmentView:
    """Return a simulated client's part in a round, as if it were a real client's.

    Args:
        client: Its name.
        fate: "heard" if its update counts, and otherwise why it does not, as a key of `REASONS`. An update may arrive
            and still not count.
        sent_bytes: The bytes that it sent.
        times: The start of each phase that it began, then the end of the last one; empty if they were not stored.
    """
    counted = fate == "heard"
    late = fate == "late"
    phase_starts = times if counted else times[:-1]  # the end of a complete upload starts the phase "sent"
    begun = zip(PHASES, phase_starts, strict=False)
    ended = times[-1] if times else None
    return AssignmentView(
        client=client,
        state="counted" if counted else "dropped",
        **reason_fields(REASONS.get(fate, "")),
        bytes=sent_bytes,
        started_at=times[0] if times else None,
        phases=tuple(Phase(name=name, at=at) for name, at in begun),
        heard_at=ended,  # the last heartbeat
        lost_at=None if counted or late else ended,  # when the coordinator stopped waiting for it
    )

"""Views of a simulated round: its simulated time, and the clients' activities."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Literal

from murmur.protocol.reasons import Why, stored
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


def lived(saved: Mapping[str, Any]) -> WorldRound:
    """Simulated time and bytes of a round."""
    return WorldRound(**{name: value for name, value in saved.items() if name != "clients"})


def parts(saved: Mapping[str, Any], opened_at: datetime) -> tuple[AssignmentView, ...]:
    """The activities of each selected client, with times as if the simulated round had started at `opened_at`."""
    begins_s = saved["begins_s"]
    return tuple(
        _part(client, record, [opened_at + timedelta(seconds=s - begins_s) for s in record[2:]])
        for client, record in sorted(saved["clients"].items())
    )


def _part(client: str, record: Sequence[Any], times: Sequence[datetime]) -> AssignmentView:
    """times: start of each phase and end of the last one; empty if they were not stored."""
    delivered = record[0] == "heard"
    late = record[0] == "late"
    begun = zip(PHASES, times if delivered else times[:-1], strict=False)
    ended = times[-1] if times else None
    return AssignmentView(
        client=client,
        state="counted" if delivered else "dropped",
        **stored(REASONS.get(record[0], "")),
        bytes=record[1],
        started_at=times[0] if times else None,
        phases=tuple(Phase(name=name, at=at) for name, at in begun),
        heard_at=ended,
        lost_at=None if delivered or late else ended,
    )

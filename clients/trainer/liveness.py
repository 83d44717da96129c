"""Decides from the reports of a job's ranks whether it works or hangs."""

from collections.abc import Iterator

from murmur.engine.task.job import JobProgress, RankState


class Liveness:
    """The newest states of the ranks. The job works as long as one of them does, and doesn't only wait for another."""

    def __init__(self) -> None:
        self._states: dict[int, RankState] = {}

    def note(self, state: RankState) -> JobProgress:
        """Return the report for the agent that follows from a rank's state."""
        previous = self._states.get(state.rank)
        self._states[state.rank] = state
        # A process uses a whole core while it waits for a collective on a GPU.
        stands_still = previous is not None and previous.collectives == state.collectives
        is_working = state.is_working and not (stands_still and self._is_ahead(state))

        waits_at = "" if is_working else "; ".join(self._places())
        return JobProgress(step=0, steps=0, loss=0.0, examples_per_s=0.0, waits_at=waits_at)

    def _is_ahead(self, state: RankState) -> bool:
        """Return whether a rank has begun a collective that another has not."""
        pairs = (
            pair for other in self._states.values() for pair in zip(state.collectives, other.collectives, strict=True)
        )
        return any(own > others for own, others in pairs)

    def _places(self) -> Iterator[str]:
        for rank, state in sorted(self._states.items()):
            place = state.place or "its start"
            yield f"rank {rank} at {place}" if len(self._states) > 1 else place

"""Waiting for the clients of an attempt: who has delivered, who is dropped, and when a state is complete."""

import logging
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from murmur.protocol.messages import AnswerKind, Kind
from murmur.protocol.reasons import EXCUSES, Reason, Why, listed

from ..store import Store
from ..store.attempts import Attempt, Key, Participation
from ..store.sites import Site
from . import masked_round
from .cleanup import Janitor
from .cohort_draw import Cohort
from .cohorts import Candidates
from .earlier_sums import EarlierSums
from .early_sums import EarlySums
from .interruptions import may_drop_silent, may_readmit, returned_sites, silent_trainers, waits_only_for
from .rounds import (
    Abandoned,
    Event,
    KeysIn,
    MaskedUpdatesIn,
    SharesIn,
    SharesRevealed,
    SignaturesIn,
    State,
    UpdatesIn,
)
from .slow_sites import allows_late_updates, close_or_explain
from .unresponsive_clients import why_lost
from .waits import during_round
from .wakeups import Hub

log = logging.getLogger(__name__)

SIGNATURE_SHARE = 1 / 12  # share of the patience: how long a sum with enough signatures waits for another one

# For each state of secure aggregation: the answer that clients owe in it, and the event when they have all answered.
ANSWER_AND_EVENT: dict[State, tuple[AnswerKind, Event]] = {
    State.KEYS: (AnswerKind.ADVERT, KeysIn()),
    State.SHARES: (AnswerKind.SHARES, SharesIn()),
    State.AGREEING: (AnswerKind.AGREE, SignaturesIn()),
    State.REVEALING: (AnswerKind.REVEAL, SharesRevealed()),
}


class _Deliveries(NamedTuple):
    """How far the clients of an attempt are with what its current state needs."""

    missing: list[Participation]  # those that the attempt still waits for
    delivered: list[str]
    completion: Event  # occurs when the state has all it needs


class DeliveryWatch:
    """Looks at the attempts that wait for their clients, during one tick of the conductor."""

    def __init__(self, store: Store, hub: Hub, janitor: Janitor, *, now: float, reporting_sites: list[Site]) -> None:
        """Create the watch of one tick.

        Args:
            store: The coordinator's database.
            hub: Wakes the conductor, and the requests of clients.
            janitor: Checks the storage before clients are blamed for missing uploads.
            now: The start of the tick, so that clients are not blamed if the process is suspended during it.
            reporting_sites: The sites that say why they are not working.
        """
        self._store = store
        self._hub = hub
        self._janitor = janitor
        self._now = now
        self._reporting_sites = reporting_sites

    def is_still_collecting(self, key: Key, early_sums: EarlySums) -> bool:
        """Return whether an attempt certainly has to keep waiting for updates, without loading its clients.

        There may be thousands of clients, so a few counts decide. That is only possible without groups. The hub learns
        how many updates are missing, and `early_sums` how many have arrived.
        """
        attempt = self._store.rounds.head_of(key)  # without its clients
        if attempt.state != State.COLLECTING or attempt.recipe.secure.groups:  # a single lost client may end its group
            return False

        counts = self._store.rounds.waiting(key)
        goal = attempt.recipe.cohort.goal  # if set, this many updates are enough
        if not counts.missing or (goal and counts.uploaded >= goal):
            return False
        early_sums.add_arrived(attempt, counts.uploaded)
        if counts.uploaded and allows_late_updates(attempt):
            return False
        if (counts.dropped or key.attempt > 1) and may_readmit(attempt):
            return False
        self._hub.expect(min(counts.missing, goal - counts.uploaded) if goal else counts.missing)

        # An attempt that can't succeed ends now if a client left with an excuse. After a failure, it keeps waiting,
        # because the other clients' errors are of interest, too.
        updates_needed = max(attempt.recipe.min_updates_per_sum, attempt.threshold)
        is_doomed = counts.missing + counts.uploaded < updates_needed
        if is_doomed and self._store.rounds.lost_excused(key):
            return False

        # Sites that report not to be working matter in a masked attempt, or if they may be all that are missing.
        not_working = sum(site.availability.why(key.run) is not None for site in self._reporting_sites)
        if not_working and (attempt.threshold or not_working >= counts.missing):
            return False

        # No missing client may have been without a heartbeat or progress for longer than the patience.
        oldest_activity_at = min(counts.heard_at, counts.progress_at)
        longest_wait_s = self._now - max(oldest_activity_at, attempt.state_at)
        return longest_wait_s <= attempt.recipe.cohort.patience_s

    def detect_event(self, attempt: Attempt) -> Event | None:
        """Return the event that has occurred in an attempt that waits for its clients; None if it must keep waiting.

        Clients that are no longer waited for are dropped on the way. With groups, a group that can't continue is
        dropped, too. The attempt moves on when all other groups are ready, and is abandoned if too few are left.
        """
        if returned := returned_sites(self._store, attempt, self._now):
            return Abandoned(Why.SITES_RETURNED(clients=listed(returned)))

        spared = self._spared_clients(attempt)
        if attempt.kind == Kind.CREATE:  # round 0
            event = self._detect_event_of_sum(attempt, spared)
            if not isinstance(event, Abandoned):
                return event
            if not attempt.counts:
                return Abandoned(Why.NOT_CREATED())
            # The other sites finish starting their code, which the next attempt then needn't repeat.
            return None if self._store.rounds.waiting(attempt.key).missing else Abandoned(Why.NOT_COUNTED())
        if not attempt.recipe.secure.groups:
            return self._detect_event_of_sum(attempt, spared)

        group_events: list[Event | None] = []  # of the groups that continue
        summed: list[list[str]] = []
        for group in attempt.groups():
            event = self._detect_event_of_sum(group, spared)
            if isinstance(event, Abandoned):
                self._drop_group(group, event.reason)
            else:
                group_events.append(event)
                summed.append([part.client for part in group.uploaded])

        needed = attempt.recipe.secure.min_groups
        if len(group_events) < needed:
            return Abandoned(Why.GROUPS_LEFT(n=len(group_events), state=attempt.state.value, needed=needed))
        if None in group_events:
            return None
        # After a dropout, the groups' sums may together reveal a site, although none does alone.
        if attempt.state == State.AGREEING and (why_refused := why_sums_refused(self._store, attempt, *summed)):
            return Abandoned(why_refused)
        return group_events[0]  # all groups are in the same state, so their events are the same

    def _spared_clients(self, attempt: Attempt) -> set[str]:
        """Return the silent clients that an attempt keeps, because it could not close without them yet anyway."""
        silent = set(silent_trainers(attempt, self._now))
        excused = _excusable(during_round(attempt, self._reporting_sites))
        if may_drop_silent(attempt, silent | excused.keys(), self._now):
            return set()
        return silent - excused.keys()

    def drop_excused_if_faster(self, attempt: Attempt) -> Reason | None:
        """Drop the sites with an excuse for not working, if the attempt depends on them and others could start now.

        If no site works or has delivered, silence is such an excuse, unless the coordinator's own network was away.

        Returns:
            The reason with which the caller must then fail the attempt; None if it continues.
        """
        excused = _excusable(during_round(attempt, self._reporting_sites))
        silent = silent_trainers(attempt, self._now)
        patience_s = attempt.recipe.cohort.patience_s
        is_idle = silent and not attempt.uploaded and waits_only_for(attempt, [*silent, *excused])
        if is_idle and self._store.sites.is_any_online_since(self._now - patience_s, but=silent):
            no_contact = Why.NO_CONTACT(s=patience_s, state=attempt.state.value)
            excused = dict.fromkeys(silent, no_contact) | excused
        if not excused:
            return None

        # Keep the attempt if it can finish without them. An attempt without groups counts as one group.
        contributing = [part.client for part in attempt.parts if part.update or not part.lost]
        working = [name for name in contributing if name not in excused]
        viable_groups = 0
        for group in attempt.groups():
            if _can_continue(group, [name for name in working if name in group.cohort]):
                viable_groups += 1
        needed_groups = attempt.recipe.secure.min_groups if attempt.recipe.secure.groups else 1
        if viable_groups >= needed_groups:
            return None

        # Keep it, too, unless a new attempt could start at once and would not ask the same sites again.
        candidates = Candidates(self._store, attempt)
        if attempt.creates_model and self._store.clients.with_policy("create_models").isdisjoint(candidates.ready):
            return None
        could_start = isinstance(candidates.cohort(ready_only=True), Cohort)
        if not could_start or not excused.keys().isdisjoint(candidates.ready):
            return None

        for name, why in excused.items():
            self._store.rounds.drop(attempt.key, [name], why)
        return Why.OTHERS_READY(clients=", ".join(excused))

    def _drop_group(self, group: Attempt, reason: str) -> None:
        number = group.parts[0].group
        self._store.rounds.drop_group(group.key, number, Why.GROUP_LOST(n=number, why=Why.DROPPED(why=reason)))
        self._hub.wake(group.cohort)
        log.warning("group dropped", extra={"run": group.key.run, "group": number, "why": reason})

    def _detect_event_of_sum(self, attempt: Attempt, spared: set[str]) -> Event | None:
        """Drop the clients that are no longer waited for, and decide whether the others have completed the state.

        Args:
            attempt: Clients that are summed together: a whole attempt, or one of its groups.
            spared: The clients that stay although they are silent.

        Returns:
            The state's event if it is complete; `Abandoned` if the remaining clients are too few, or hold too few
            shares to unmask the sum; None if the attempt must keep waiting.
        """
        missing, delivered, completion = _deliveries(attempt)
        goal = attempt.recipe.cohort.goal if attempt.key.round else 0  # if set, this many updates are enough
        has_reached_goal = goal and attempt.state == State.COLLECTING and len(delivered) >= goal
        can_close_early = has_reached_goal and not _lost_secrets(attempt, delivered)
        if can_close_early and not why_sums_refused(self._store, attempt, delivered):
            return completion

        lost = self._clients_to_drop(attempt, [part for part in missing if part.client not in spared], delivered)
        still_expected = [part.client for part in missing if part.client not in lost]
        remaining = [*delivered, *still_expected]
        # If unmasking needs the lost clients, keep waiting and record why: a new attempt would need them, too.
        if self._must_wait_for_unmaskers(attempt, remaining, lost):
            why = Why.UNMASKERS_OFFLINE(clients=", ".join(sorted(lost)))
            self._store.rounds.explain(attempt.key, why, State.REVEALING)
            return None
        if lost and attempt.state == State.COLLECTING:  # storage that denies their uploads pauses the run instead
            self._janitor.require_access()
        self._drop_clients(attempt.key, lost)

        # Unmasking does not wait for more shares than it needs.
        if attempt.state == State.REVEALING and _can_continue(attempt, delivered):
            return completion

        needed = _clients_needed(attempt)
        if len(remaining) < needed:
            return Abandoned(Why.CLIENTS_LEFT(n=len(remaining), state=attempt.state.value, needed=needed))
        if unrecoverable := _lost_secrets(attempt, remaining):
            names = listed(unrecoverable)
            return Abandoned(Why.SHARES_LEFT(clients=names, state=attempt.state.value, threshold=attempt.threshold))
        on_time = sum(name not in attempt.late for name in remaining)
        min_updates = attempt.recipe.min_updates_per_sum
        if attempt.late and on_time < min_updates and not attempt.state.after(State.COLLECTING):
            return Abandoned(Why.CLIENTS_LEFT(n=on_time, state=attempt.state.value, needed=min_updates))
        if still_expected and not self._leaves_behind(attempt, still_expected):
            return None

        summed = [part.client for part in attempt.uploaded] if attempt.state == State.AGREEING else delivered
        why_refused = why_sums_refused(self._store, attempt, summed)
        return Abandoned(why_refused) if why_refused else completion

    def _leaves_behind(self, attempt: Attempt, slow: list[str]) -> bool:
        """Let an attempt continue without its slow clients if the recipe and the time allow it; return whether so."""
        if attempt.state != State.COLLECTING or not allows_late_updates(attempt):
            return False
        if not close_or_explain(self._store, attempt, slow, self._now):
            return False
        log.info("clients keep training for a later round", extra={"run": attempt.key.run, "clients": slow})
        return True

    def _clients_to_drop(self, attempt: Attempt, missing: list[Participation], delivered: list[str]) -> dict[str, str]:
        """Return the clients that an attempt should stop waiting for, each with the reason.

        These are the unresponsive ones. If those that have delivered are enough, they are also the clients with an
        excuse for not working, and those that are slow to sign the list of updates.
        """
        # The reasons that missing clients report for not working. Some are excuses, such as being outside their hours.
        waits = during_round(attempt, self._reporting_sites)
        lost: dict[str, str] = {}
        for part in missing:
            if why := why_lost(attempt, part, self._now, self._store.rounds.gaps_s, waits.get(part.client)):
                lost[part.client] = why

        # Excused clients have until the others are done.
        excused = _excusable(waits)
        others_done = all(part.client in excused or part.client in lost for part in missing)
        can_finish_without_them = excused and others_done and _can_continue(attempt, delivered)
        if can_finish_without_them and not why_sums_refused(self._store, attempt, delivered):
            lost |= excused

        if attempt.state == State.AGREEING and _can_continue(attempt, delivered):
            last_signed_at = max(part.progress_at for part in attempt.parts if part.client in delivered)
            waited_s = self._now - max(last_signed_at, attempt.state_at)
            if waited_s > attempt.recipe.cohort.patience_s * SIGNATURE_SHARE:
                lost |= {part.client: Why.UNSIGNED() for part in missing if part.client not in lost}
        return lost

    def _must_wait_for_unmaskers(self, attempt: Attempt, remaining: list[str], lost: Mapping[str, str]) -> bool:
        """Return whether a sum can only be unmasked if `lost` clients come back, and they still may.

        Giving up would not help: clients that have helped to unmask refuse another sum, so a new attempt would need the
        same clients. With groups, the round continues without the group instead.
        """
        if attempt.state != State.REVEALING or not lost or attempt.recipe.secure.groups:
            return False

        active = self._store.clients.active()
        may_return = [name for name in lost if name in active]
        return not _can_continue(attempt, remaining) and _can_continue(attempt, [*remaining, *may_return])

    def _drop_clients(self, key: Key, reasons: Mapping[str, str]) -> None:
        """Drop these clients from an attempt, in one transaction for each reason."""
        for reason in sorted(set(reasons.values())):
            names = [name for name, why in reasons.items() if why == reason]
            self._store.rounds.drop(key, names, reason)
            self._hub.expect(1)  # fewer messages are missing now
            log.warning("clients dropped", extra={"run": key.run, "clients": names, "why": reason})


def why_sums_refused(store: Store, attempt: Attempt, *groups: Sequence[str]) -> Reason | None:
    """Return why an earlier sum forbids those over these groups of clients; None if none does."""
    if not attempt.threshold or attempt.state.after(State.AGREEING):
        return None
    refusal = EarlierSums(store, attempt).refusal(*groups)
    return Why.SUM_NOT_ACCEPTED(run=refusal.earlier.attempt.key.run) if refusal else None


def messages_awaited(attempt: Attempt) -> int:
    """Return the fewest further messages that can end an attempt's state."""
    if attempt.recipe.secure.groups:  # each has its own threshold
        return 1

    missing, delivered, _ = _deliveries(attempt)
    goal = attempt.recipe.cohort.goal
    if attempt.state == State.COLLECTING and goal:
        return min(len(missing), goal - len(delivered))
    if attempt.state == State.REVEALING and attempt.threshold:
        return min(len(missing), attempt.threshold - len(delivered))
    return len(missing)


def _excusable(waits: Mapping[str, Reason]) -> dict[str, Reason]:
    """Return the waits that a round may continue without. It keeps waiting for sites that are only busy."""
    return {name: why for name, why in waits.items() if why.code in EXCUSES}


def _clients_needed(attempt: Attempt) -> int:
    """Return the minimum number of clients for an attempt to continue from its state."""
    return attempt.threshold if attempt.state == State.REVEALING else masked_round.needed(attempt)


def _can_continue(attempt: Attempt, clients: list[str]) -> bool:
    """Return whether these clients are enough for an attempt, and hold enough shares if it is masked."""
    return len(clients) >= _clients_needed(attempt) and not _lost_secrets(attempt, clients)


def _lost_secrets(attempt: Attempt, remaining: list[str]) -> list[str]:
    """Return the clients whose masks could not be removed if only the `remaining` clients continued."""
    if attempt.threshold and len(remaining) < len(attempt.cohort):
        return masked_round.lost_secrets(attempt, remaining)
    return []


def _deliveries(attempt: Attempt) -> _Deliveries:
    """Return who has delivered what the attempt's state needs (an update or an answer), and who is still expected."""
    if attempt.state == State.COLLECTING:
        missing = attempt.expected
        delivered = [part.client for part in attempt.uploaded]
        return _Deliveries(missing, delivered, MaskedUpdatesIn() if attempt.threshold else UpdatesIn())

    # After the updates were collected, only the clients that uploaded take part.
    kind, completion = ANSWER_AND_EVENT[attempt.state]
    asked = attempt.uploaded if attempt.state in (State.AGREEING, State.REVEALING) else attempt.parts
    missing = [part for part in asked if kind not in part.answers and not part.lost]
    delivered = [part.client for part in asked if kind in part.answers and part.state in ("working", "uploaded")]
    return _Deliveries(missing, delivered, completion)

"""Finds the runs that have waited for 15 minutes, and queues messages for admins and for the sites' contacts."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta

from murmur.protocol.reasons import Reason, Why
from murmur.protocol.system.delivery import Email, Notice, addresses_in
from murmur.protocol.views import RunDetail, SiteWait
from murmur.protocol.views.notifications import TOPICS, NotificationView, QueuedMessage, RunWait
from murmur.web.run.summary import only_awaits_turn, waits_for
from murmur.web.text import labels, refusals
from murmur.web.text.events import COORDINATOR
from murmur.web.text.language import _, use_language
from murmur.web.text.reasons import translate_reason
from murmur.web.text.waits import wait_lines

from ..store import Store
from ..store.sql.times import utc
from .following import Source

LONG_WAIT_MINUTES = 15
_NOT_ADMITTED = {Why.NOT_APPROVED, Why.REVOKED}  # such a site can't end the wait, and must not learn of runs


class LongWaits:
    """Reports each cause of a wait once. What was reported is stored with each subscription, and survives restarts."""

    def __init__(self, store: Store, source: Source) -> None:
        self._store = store
        self._source = source

    def queue_messages(self) -> None:
        """Note which runs wait now, and queue messages about those that have waited long enough."""
        subscriptions = [stored for stored in self._store.notifications.all() if "waiting" in stored.settings.topics]
        if not subscriptions:
            return

        details = [self._source.run(key.run, rounds=1) for key in self._store.sites.open_attempts()]
        waiting_runs = [detail for detail in details if _causes(detail)]
        # Contacts get one message, however many subscriptions there are.
        mailer = next(filter(_can_mail, subscriptions), None)
        for subscription in subscriptions:
            with use_language(subscription.settings.language):
                self._update(subscription, waiting_runs, mailer)

    def _update(
        self, subscription: NotificationView, waiting_runs: Sequence[RunDetail], contact_mailer: NotificationView | None
    ) -> None:
        """Store a subscription's waits and new messages together."""
        now = utc(self._store.db.clock())
        waits: dict[str, RunWait] = {}
        messages: list[QueuedMessage] = []
        for detail in waiting_runs:
            wait, due_sites = _advance(subscription.waits.get(detail.run.id), detail, now)
            waits[detail.run.id] = wait
            if not due_sites:
                continue

            notice_id = f"{_id_prefix(detail.run.id)}{int(now.timestamp())}"
            notice = _notice_for_admins(
                notice_id, detail, subscription.settings.dashboard, can_mail=contact_mailer is not None
            )
            messages.append(QueuedMessage(notice=notice, queued_at=now))
            if subscription is contact_mailer:
                messages.extend(_messages_for_contacts(notice_id, detail, due_sites, now))

        if waits != subscription.waits:
            # A mail server may have deferred a message until its run no longer waits.
            outdated = tuple(_id_prefix(run) for run in subscription.waits.keys() - waits.keys())
            kept = [message for message in subscription.queue if not message.notice.id.startswith(outdated)]
            self._store.notifications.record(subscription.id, waits=waits, queue=(*kept, *messages))


def _can_mail(subscription: NotificationView) -> bool:
    return subscription.readable and isinstance(subscription.settings.destination, Email)


def _id_prefix(run: str) -> str:
    return f"waits-{run}-"


def _advance(earlier: RunWait | None, detail: RunDetail, now: datetime) -> tuple[RunWait, set[str]]:
    """Return the new state of a run that waits, and the sites whose causes are to be reported now.

    A cause that appears after a message starts another 15 minutes. Each round starts from scratch.
    """
    round_number = detail.current.n if detail.current else 0
    wait = earlier if earlier and earlier.round == round_number else RunWait(round=round_number)

    # Codes are compared, because the values in a reason change while the cause stays the same.
    causes = {(site, why.code.name.lower() if why.code else "") for site, why in _causes(detail).items()}
    unreported = causes.difference(wait.reported)
    since = wait.since or now
    if unreported and now - since < timedelta(minutes=LONG_WAIT_MINUTES):
        return RunWait(round=round_number, since=since, reported=wait.reported), set()

    reported = (*wait.reported, *sorted(unreported))
    return RunWait(round=round_number, reported=reported), {site for site, _code in unreported}


def _causes(detail: RunDetail) -> Mapping[str, Reason]:
    """Return why a run waits, by site; the site is "" if none is named. A run that a person has paused doesn't wait."""
    run = detail.run
    if run.state == "paused":
        return {"": run.why} if run.paused_by in ("", COORDINATOR) else {}
    if waits := _awaited_sites(detail):
        return {wait.client: wait.why for wait in waits}
    if run.state == "running" and detail.current and waits_for(detail.current) and not only_awaits_turn(detail):
        return {"": detail.current.why}
    return {}


def _awaited_sites(detail: RunDetail) -> Sequence[SiteWait]:
    """Return a run's waits without the sites that lack its task and may never take part, unless there are no others."""
    named_sites = detail.run.recipe.cohort.clients
    members = [wait for wait in detail.waits if wait.why.code is not Why.TASK_MISSING or wait.client in named_sites]
    return members or detail.waits


def _notice_for_admins(id: str, detail: RunDetail, dashboard: str, *, can_mail: bool) -> Notice:
    """Return a message with all causes of a run's wait. It says which sites Murmur can't notify."""
    run = detail.run
    waits = _awaited_sites(detail)
    cause = labels.reason_of(run) if run.state == "paused" else waits_for(detail.current)
    lines = [_("The run {run} has waited for {n} minutes or more.", run=run.id, n=LONG_WAIT_MINUTES)]
    lines.extend(filter(None, (cause, *wait_lines(waits))))

    admitted = [wait for wait in waits if wait.why.code not in _NOT_ADMITTED]
    unnotified = refusals.names([wait.client for wait in admitted if not (can_mail and addresses_in(wait.contact))])
    if unnotified and can_mail:
        lines.append(_("Not notified, because the contact has no e-mail address: {sites}", sites=unnotified))
    elif unnotified:
        lines.append(_("Not notified, because no e-mail is set up for this event: {sites}", sites=unnotified))

    link = f"{dashboard}/runs/{run.id}"
    facts = {  # further keys for a webhook's JSON
        "topic": "waiting",
        "level": "warn",
        "run": run.id,
        "events": [],
        "waits": [wait.model_dump(mode="json", exclude={"run"}) for wait in waits],
    }
    return Notice(id, f"[Murmur] {_(TOPICS['waiting'])}: {run.id}", "\n".join([*lines, link]), facts, link)


def _messages_for_contacts(id: str, detail: RunDetail, sites: set[str], now: datetime) -> Iterator[QueuedMessage]:
    """Yield an e-mail for each of these sites whose contact has an address. It says nothing about other sites."""
    run = detail.run
    for wait in detail.waits:
        recipients = addresses_in(wait.contact)
        if wait.client not in sites or wait.why.code in _NOT_ADMITTED or not recipients:
            continue

        headline = _("The run {run} waits for {sites}", run=run.id, sites=wait.client)
        lines = [
            _("The run {run} has waited for {n} minutes or more.", run=run.id, n=LONG_WAIT_MINUTES),
            _("{names}: {reason}", names=wait.client, reason=translate_reason(wait.why)),
            _("You get this message as the contact of {site}.", site=wait.client),
        ]
        notice = Notice(f"{id}-{wait.client}", f"[Murmur] {headline}", "\n".join(lines), {})
        yield QueuedMessage(notice=notice, queued_at=now, recipients=recipients)

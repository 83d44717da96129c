"""Subscriptions to e-mails and webhooks, with their positions in the event log."""

import json
from typing import Any

from pydantic_core import to_jsonable_python
from sqlalchemy import delete, func, insert, select, update

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import NotFound, Unavailable
from murmur.protocol.views.notifications import TOPICS, NotificationView, Subscription

from .access.audit import append_audit_entry
from .access.vault import Vault
from .sql.database import Database, Transaction
from .tables import client, event, notification

_SECRET_FIELDS = {"destination": {"password", "secret"}}
# Subscriptions from before the topic "waiting" get it if they have one of these, which are about sites too.
_TOPICS_LIKE_WAITING = {"offline", "approval"}


class Notifications:
    """The subscriptions, and the events about absent clients that they may report.

    Next to the fields of a `Subscription`, the column `settings` has the keys "encrypted" (its destination), "offered"
    (the topics that it could choose from) and "state" (the fields of `NotificationView` that have no column).
    """

    def __init__(self, db: Database, vault: Vault) -> None:
        self._db = db
        self._vault = vault

    def all(self) -> list[NotificationView]:
        with self._db.read() as connection:
            rows = connection.execute(select(notification).order_by(notification.c.id)).mappings()
            return [self._decrypted_view({**row}) for row in rows]

    def _decrypted_view(self, row: dict[str, Any]) -> NotificationView:
        """Return a subscription with its decrypted destination, or marked as unreadable if the key is missing."""
        settings = row["settings"]
        if "offered" not in settings and _TOPICS_LIKE_WAITING.intersection(settings["topics"]):
            settings["topics"] = [topic for topic in TOPICS if topic in (*settings["topics"], "waiting")]

        try:
            if encrypted := settings.get("encrypted"):  # earlier releases stored the destination as it is
                settings["destination"] = json.loads(self._vault.decrypt(encrypted))
        except Unavailable as error:
            row |= {"readable": False, "error": error.detail}
        return NotificationView.model_validate(row | settings.get("state", {}))

    def add(self, subscription: Subscription, *, by: str) -> None:
        """Subscribe to the events from now on. Its destination must have accepted a message just now.

        A subscription that differs at most in its secrets is replaced, and its unsent messages are kept. All
        subscriptions with the same login may use it again.

        The complete destination is stored only through the vault. The readable settings have no secrets.
        """
        id = _id_of(subscription)
        settings = subscription.model_dump(mode="json", exclude=_SECRET_FIELDS)
        settings["encrypted"] = self._vault.encrypt(subscription.destination.model_dump_json())
        settings["offered"] = list(TOPICS)
        if "url" in settings["destination"]:  # its path is a secret
            settings["destination"]["url"] = f"https://{subscription.destination.target}"

        with self._db.write() as transaction:
            after = transaction.scalar(select(func.max(event.c.id))) or 0
            for row in transaction.execute(select(notification)).mappings().all():
                stored = self._decrypted_view({**row})
                if id in (stored.id, _id_of(stored.settings)):  # these differ if it has gained a topic
                    transaction.execute(delete(notification).where(notification.c.id == stored.id))
                    after = stored.after
                    settings["state"] = stored.model_dump(mode="json", include={"queue", "rejected", "waits"})
                elif stored.login_refused_at and stored.settings.shares_login(subscription):
                    _update_state(transaction, stored.id, {"login_refused_at": None})

            transaction.execute(insert(notification).values(id=id, settings=settings, error="", after=after))
            append_audit_entry(transaction, "notification added", subscription.destination.target[:200], by=by)

    def remove(self, id: str, *, by: str) -> None:
        """Delete a subscription. Raises NotFound."""
        with self._db.write() as transaction:
            deletion = delete(notification).where(notification.c.id == id).returning(notification.c.settings)
            settings = transaction.scalar(deletion)
            if settings is None:
                raise NotFound("there is no such notification")
            target = Subscription.model_validate(settings).destination.target
            append_audit_entry(transaction, "notification removed", target[:200], by=by)

    def record(self, id: str, **values: object) -> None:
        """Store the given fields of a subscription's `NotificationView`, such as `after`, `error` and `queue`."""
        columns = {name: value for name, value in values.items() if name in notification.c}
        state = {name: value for name, value in values.items() if name not in columns}
        with self._db.write() as transaction:
            if columns:
                transaction.execute(update(notification).where(notification.c.id == id).values(**columns))
            if state:
                _update_state(transaction, id, state)

    def log_absences(self) -> None:
        """Log each approved client that has gone offline, once per absence, unless its staff stopped it."""
        unlogged = func.coalesce(client.c.offline_at, 0) < client.c.expected_at
        newly_offline = (client.c.state == "active", client.c.expected_at < self._db.clock(), unlogged)
        with self._db.read() as connection:  # usually there is none, and then the write lock is not needed
            if connection.scalar(select(client.c.id).where(*newly_offline).limit(1)) is None:
                return

        not_stopped = client.c.availability[("site", "code")].as_string().is_distinct_from("stopped")
        with self._db.write() as transaction:
            names = transaction.execute(select(client.c.id).where(*newly_offline, not_stopped)).scalars().all()
            transaction.execute(update(client).where(*newly_offline).values(offline_at=transaction.now))
            for name in sorted(names):
                transaction.append_event("client", client=name, state="offline")


def _id_of(subscription: Subscription) -> str:
    return sha256_hex(subscription.model_dump_json(exclude=_SECRET_FIELDS).encode())[:16]


def _update_state(transaction: Transaction, id: str, changes: dict[str, object]) -> None:
    settings = transaction.scalar(select(notification.c.settings).where(notification.c.id == id))
    if settings is not None:  # it may have been removed meanwhile
        settings["state"] = settings.get("state", {}) | to_jsonable_python(changes)
        transaction.execute(update(notification).where(notification.c.id == id).values(settings=settings))

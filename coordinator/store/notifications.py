"""Subscriptions to e-mails and webhooks, with their positions in the event log."""

from __future__ import annotations

import json
from typing import Any

from sqlalchemy import delete, func, insert, select, update

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import NotFound, Unavailable
from murmur.protocol.views.notifications import NotificationView, Subscription

from .access.audit import append_audit_entry
from .access.vault import Vault
from .sql.database import Database
from .tables import client, event, notification


class Notifications:
    """The subscriptions, and the events about absent clients that they may report."""

    def __init__(self, db: Database, vault: Vault) -> None:
        self._db = db
        self._vault = vault

    def all(self) -> list[NotificationView]:
        with self._db.read() as connection:
            rows = connection.execute(select(notification).order_by(notification.c.id)).mappings()
            return [self._decrypted_view({**row}) for row in rows]

    def _decrypted_view(self, row: dict[str, Any]) -> NotificationView:
        """Return a subscription with its decrypted destination, or marked as unreadable if the key is missing."""
        try:
            if encrypted := row["settings"].get("encrypted"):  # earlier releases stored the destination as it is
                row["settings"]["destination"] = json.loads(self._vault.decrypt(encrypted))
        except Unavailable as error:
            row |= {"readable": False, "error": error.detail}
        return NotificationView.model_validate(row)

    def add(self, subscription: Subscription, *, by: str) -> None:
        """Subscribe to the events from now on, replacing a subscription that differs at most in its secrets.

        The complete destination is stored only through the vault. The readable settings have no secrets.
        """
        secret_fields = {"destination": {"password", "secret"}}
        id = sha256_hex(subscription.model_dump_json(exclude=secret_fields).encode())[:16]
        settings = subscription.model_dump(mode="json", exclude=secret_fields)
        settings["encrypted"] = self._vault.encrypt(subscription.destination.model_dump_json())
        if "url" in settings["destination"]:  # its path is a secret
            settings["destination"]["url"] = f"https://{subscription.destination.target}"

        with self._db.write() as transaction:
            transaction.execute(delete(notification).where(notification.c.id == id))
            newest_event = transaction.scalar(select(func.max(event.c.id))) or 0
            transaction.execute(insert(notification).values(id=id, settings=settings, error="", after=newest_event))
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

    def record(self, id: str, **values: int | str) -> None:
        """Store a subscription's last handled event (`after`), or why its last message was not delivered (`error`)."""
        with self._db.write() as transaction:
            transaction.execute(update(notification).where(notification.c.id == id).values(**values))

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
                transaction.append("client", client=name, state="offline")

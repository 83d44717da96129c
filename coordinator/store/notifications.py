"""Subscriptions to e-mails and webhooks, with their positions in the event log."""

from __future__ import annotations

import json
from typing import Any

from sqlalchemy import delete, func, insert, select, update

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import NotFound, Unavailable
from murmur.protocol.views.notifications import NotificationView, Subscription

from .access.audit import note
from .access.vault import Vault
from .sql.database import Database
from .tables import client, event, notification


class Notifications:
    def __init__(self, db: Database, vault: Vault) -> None:
        self._db = db
        self._vault = vault

    def all(self) -> list[NotificationView]:
        with self._db.read() as c:
            rows = c.execute(select(notification).order_by(notification.c.id)).mappings()
            return [self._view({**row}) for row in rows]

    def _view(self, row: dict[str, Any]) -> NotificationView:
        try:
            if encrypted := row["settings"].get("encrypted"):  # earlier releases stored the destination as it is
                row["settings"]["destination"] = json.loads(self._vault.decrypt(encrypted))
        except Unavailable as error:
            row |= {"readable": False, "error": error.detail}
        return NotificationView.model_validate(row)

    def add(self, wanted: Subscription, *, by: str) -> None:
        """Subscribe to the events from now on. Replaces a subscription that differs at most in its secrets."""
        id = sha256_hex(wanted.model_dump_json(exclude={"destination": {"password", "secret"}}).encode())[:16]
        settings = wanted.model_dump(mode="json", exclude={"destination": {"password", "secret"}})
        settings["encrypted"] = self._vault.encrypt(wanted.destination.model_dump_json())
        if "url" in settings["destination"]:  # its path is a secret
            settings["destination"]["url"] = f"https://{wanted.destination.target}"
        with self._db.write() as t:
            t.execute(delete(notification).where(notification.c.id == id))
            row = {"id": id, "settings": settings, "error": ""}
            t.execute(insert(notification).values(**row, after=t.scalar(select(func.max(event.c.id))) or 0))
            note(t, "notification added", wanted.destination.target[:200], by=by)

    def remove(self, id: str, *, by: str) -> None:
        with self._db.write() as t:
            settings = t.scalar(delete(notification).where(notification.c.id == id).returning(notification.c.settings))
            if settings is None:
                raise NotFound("there is no such notification")
            note(t, "notification removed", Subscription.model_validate(settings).destination.target[:200], by=by)

    def record(self, id: str, **values: int | str) -> None:
        """Set `after` or `error`."""
        with self._db.write() as t:
            t.execute(update(notification).where(notification.c.id == id).values(**values))

    def log_absences(self) -> None:
        """Log each approved client that has gone offline, once per absence, unless its staff stopped it."""
        unlogged = func.coalesce(client.c.offline_at, 0) < client.c.expected_at
        gone = (client.c.state == "active", client.c.expected_at < self._db.clock(), unlogged)
        with self._db.read() as c:
            if c.scalar(select(client.c.id).where(*gone).limit(1)) is None:
                return
        with self._db.write() as t:
            cause = client.c.availability[("site", "code")].as_string()
            names = t.execute(select(client.c.id).where(*gone, cause.is_distinct_from("stopped"))).scalars().all()
            t.execute(update(client).where(*gone).values(offline_at=t.now))
            for name in sorted(names):
                t.append("client", client=name, state="offline")

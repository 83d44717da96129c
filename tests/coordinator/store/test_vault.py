"""Secrets in the database are encrypted with a key outside it, and rows of earlier releases keep working."""

import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import create_engine, insert, text

from murmur.coordinator.data_folder import secret_keys
from murmur.coordinator.settings import Settings
from murmur.coordinator.sinks.notifier import Notifier
from murmur.coordinator.store import Store, tables
from murmur.coordinator.store.sql.migrate import migrate
from murmur.protocol.errors import Unavailable
from murmur.protocol.system.delivery import Email, Webhook
from murmur.protocol.views.notifications import Subscription

HOOK = Webhook(url="https://chat.example/hidden-path", secret="whsec_" + "hidden00" * 4)
MAIL = Email(to=("a@b.example",), sender="c@b.example", host="b.example", user="c", password="hidden-password")
WANTED = [Subscription(topics=("failed",), destination=to, dashboard="") for to in (HOOK, MAIL)]


def opened(folder: Path, *keys: bytes) -> closing[Store]:
    return closing(Store(f"sqlite:///{folder / 'murmur.db'}", clock=time.time, keys=keys))


def test_the_database_alone_reveals_no_secret(tmp_path: Path):
    with opened(tmp_path, b"key") as store:
        for wanted in WANTED:
            store.notifications.add(wanted, by="ada")
        store.accounts.add("ada", "admin", None, by="ada")
        store.credentials.sign_in("ada", "session", lifetime_s=60)
        store.second_factors.add("ada", "hidden-totp", 0, ["recovery"], session="session")
    with closing(sqlite3.connect(tmp_path / "murmur.db")) as database:
        assert "hidden" not in "".join(database.iterdump())
    with opened(tmp_path, b"newer key", b"key") as store:
        assert {one.settings for one in store.notifications.all()} == set(WANTED)
        assert store.second_factors.use("ada", "", {"hidden-totp": 1}.get, "") and not store.second_factors.unreadable()
    with opened(tmp_path, b"other key") as store:
        assert store.second_factors.unreadable() == ["ada"]
        with pytest.raises(Unavailable, match="another key"):
            store.second_factors.use("ada", "", lambda secret: 2, "")
        assert store.second_factors.use("ada", "recovery", lambda secret: None, "")
        for one in store.notifications.all():
            with pytest.raises(Unavailable, match="another key"):
                Notifier(store)._deliver(one)
            store.notifications.remove(one.id, by="ada")


def test_tokens_and_notifications_of_the_previous_schema_still_work(tmp_path: Path):
    engine = create_engine(f"sqlite:///{tmp_path / 'murmur.db'}")
    migrate(engine, "0023")
    with engine.begin() as c:
        c.execute(insert(tables.notification).values(id="1", settings=WANTED[1].model_dump(), after=0, error=""))
        c.execute(text("INSERT INTO account (name, role, created_at) VALUES ('ada', 'admin', 0)"))
        columns = "token_hash, kind, account, created_at, expires_at"
        c.execute(text(f"INSERT INTO credential ({columns}) VALUES ('t', 'api', 'ada', 0, 1e10)"))
    engine.dispose()
    with opened(tmp_path, b"key") as store:
        assert [one.settings for one in store.notifications.all()] == [WANTED[1]]
        assert store.credentials.holder("api", "t")


def test_coordinators_of_one_database_never_invent_different_keys(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    shared = {"data": tmp_path, "database": "postgresql://db.example/murmur"}
    assert secret_keys(Settings(**shared)) == [] and "set MURMUR_SECRET_KEY" in caplog.text
    (tmp_path / "tls").mkdir()
    (tmp_path / "tls" / "ca-key.pem").write_bytes(b"ca")
    assert secret_keys(Settings(**shared, secret_key="set")) == [b"set", b"ca"]
    (tmp_path / "alone").mkdir()
    alone = Settings(data=tmp_path / "alone")
    assert secret_keys(alone) == secret_keys(alone) != []
    assert (alone.data / "tls" / "secrets.key").stat().st_mode & 0o777 == 0o600

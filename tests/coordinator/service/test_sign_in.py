"""Users, sessions, API tokens and the audit log in the store, and their migration."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from alembic import command
from sqlalchemy import create_engine, event, text

from murmur.coordinator.service.sign_in import People
from murmur.coordinator.service.sign_in_limits import FailedSignIns
from murmur.coordinator.store import Store
from murmur.coordinator.store.access.audit import append_audit_entry
from murmur.coordinator.store.sql.migrate import _config, migrate
from murmur.protocol.errors import Conflict, NotAuthenticated, NotFound, OperatorError, TooManyTries, Unavailable
from murmur.protocol.views.audit import verify_log

from ...waiting import at_once
from ..harness import World

pytestmark = pytest.mark.slow

DAY_S = 86_400.0


class Clock:
    now = 1_000_000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def store(tmp_path: Path, clock: Clock) -> Iterator[Store]:
    store = Store(f"sqlite:///{tmp_path / 'murmur.db'}", clock=clock)
    yield store
    store.close()


@pytest.fixture
def people(store: Store) -> People:
    people = People(store, session_s=DAY_S)
    people.add("ada", "admin", None)
    return people


def said(store: Store) -> list[tuple[str, str, str]]:
    return [(e.by, e.action, e.subject) for e in store.audit.entries()]


def test_entries_of_many_connections_make_one_chain_without_a_gap(world: World):
    def write() -> None:
        for _ in range(5):
            with world.store.db.write() as t:
                append_audit_entry(t, "run stopped", "run", by="ada")

    at_once(4, write)
    entries = list(world.store.audit.entries())
    assert [e.n for e in entries] == list(range(1, 21))
    assert verify_log(entries).ok


def test_an_entry_is_there_only_if_its_transaction_is(store: Store):
    with pytest.raises(ZeroDivisionError), store.db.write() as t:
        append_audit_entry(t, "run stopped", "run", by="ada")
        _ = 1 / 0
    assert said(store) == []


def test_a_row_changed_in_the_database_is_found(store: Store, people: People):
    people.add("rhea", "researcher", None, by="ada")
    with store.db.engine.begin() as c:
        c.execute(text("UPDATE audit SET subject = 'eve' WHERE n = 2"))
    assert verify_log(store.audit.entries()).wrong == ("entry 2 was changed: its hash does not match",)


def test_the_log_is_filtered_and_read_in_pages(store: Store, people: People):
    for name in ("r_1", "r_2", "rx3"):
        people.add(name, "viewer", None, by="ada")
    rows, total = store.audit.newest(by="ada", what="R_", limit=1)
    assert ([r.subject for r in rows], total) == (["r_2"], 2)  # "_" is no wildcard
    assert [e.subject for e in store.audit.entries(what="user", after=2)] == ["r_2", "rx3"]


def test_whatever_is_done_to_people_and_their_keys_is_in_the_log(store: Store, people: People):
    people.add("rhea", "viewer", by="ada")
    people.set_role("rhea", "researcher", by="ada")
    token = people.api_token("rhea", lifetime_s=DAY_S, label="notebook", by="rhea")
    session = people.redeem(people.link("rhea"))
    assert session
    people.withdraw(token.id, by="ada")
    people.remove("rhea", by="ada")
    assert said(store) == [
        ("operator", "user added", "ada"),
        ("ada", "user added", "rhea"),
        ("ada", "user changed", "rhea"),
        ("rhea", "token made", token.id),
        ("operator", "sign-in link created", "rhea"),
        ("rhea", "signed in", "rhea"),
        ("ada", "token taken back", token.id),
        ("ada", "user removed", "rhea"),
    ]
    assert verify_log(store.audit.entries()).ok
    assert token.token not in "".join(e.model_dump_json() for e in store.audit.entries())


def test_a_token_may_no_more_than_its_account_and_less_if_it_was_made_so(people: People, store: Store):
    less = people.api_token("ada", lifetime_s=DAY_S, role="viewer")
    same = people.api_token("ada", lifetime_s=DAY_S)
    people.add("bob", "admin", None)
    assert [people.holder("api", t.token).role for t in (less, same)] == ["viewer", "admin"]  # pyright: ignore
    store.accounts.set_role("ada", "viewer", by="bob")
    assert people.holder("api", same.token).role == "viewer"  # pyright: ignore


def test_a_token_says_when_it_was_last_used_and_holds_until_its_day(people: People, clock: Clock):
    token = people.api_token("ada", lifetime_s=DAY_S, label="export")
    assert people.credentials()[0].used_at is None
    clock.now += 100
    assert people.holder("api", token.token)
    people.link("ada")  # recording the last use is asynchronous; this is not, and comes after it
    (listed,) = people.credentials("ada")
    assert (listed.name, listed.role, listed.used_at.timestamp()) == ("export", "admin", 1_000_100)  # pyright: ignore
    clock.now += DAY_S
    assert people.holder("api", token.token) is None
    assert people.credentials() == []


def test_a_session_that_is_ended_in_the_list_is_over(people: People):
    session = people.redeem(people.link("ada")) or ""
    (listed,) = people.credentials()
    assert (listed.kind, listed.account) == ("session", "ada")
    people.withdraw(listed.id)
    assert people.holder("session", session) is None
    with pytest.raises(NotFound):
        people.withdraw(listed.id)


def test_a_one_time_link_is_in_no_list_and_cannot_be_named(people: People, store: Store):
    people.link("ada")
    assert people.credentials() == []


@pytest.mark.parametrize("lose", ["demote", "remove"])
def test_there_is_always_an_admin(people: People, store: Store, lose: str):
    with pytest.raises(Conflict, match="last admin"):
        if lose == "demote":
            store.accounts.set_role("ada", "researcher", by="ada")
        else:
            people.remove("ada")
    assert store.accounts.role("ada") == "admin"


def test_a_name_that_is_taken_is_not_given_away(people: People):
    with pytest.raises(Conflict, match="already"):
        people.add("ada", "viewer")


def change(people: People, password: str, before: str, session: str = "") -> None:
    people.change_password("ada", password, before=before, session=session)


def test_a_password_is_changed_by_who_knows_the_one_before(people: People):
    change(people, "a long enough one", before="")
    with pytest.raises(NotAuthenticated):
        change(people, "another long one", before="wrong")
    with pytest.raises(OperatorError, match="12"):
        change(people, "short", before="a long enough one")
    assert people.login("ada", "a long enough one")


def test_accounts_sessions_and_tokens_of_the_previous_schema_still_work(tmp_path: Path):
    engine = create_engine(f"sqlite:///{tmp_path / 'old.db'}")

    @event.listens_for(engine, "connect")
    def _keys(connection, _record) -> None:
        connection.execute("PRAGMA foreign_keys=ON")

    with engine.begin() as c:
        config = _config()
        config.attributes["connection"] = c
        command.upgrade(config, "0006")
        c.execute(text("INSERT INTO account VALUES ('ada', 'admin', NULL, 1), ('vera', 'viewer', 'phc', 2)"))
        c.execute(text("INSERT INTO credential VALUES ('hash', 'api', 'vera', 3, 9e9)"))
    migrate(engine)
    with engine.begin() as c:
        assert c.execute(text("SELECT name, role, password FROM account ORDER BY name")).all() == [
            ("ada", "admin", None),
            ("vera", "viewer", "phc"),
        ]
        assert c.execute(text("SELECT token_hash, account, name, role FROM credential")).all() == [
            ("hash", "vera", "", None)
        ]
        c.execute(text("UPDATE account SET role = 'researcher' WHERE name = 'vera'"))
        assert c.execute(text("PRAGMA foreign_key_check")).all() == []
        (made,) = c.execute(text("SELECT sql FROM sqlite_master WHERE name = 'credential'")).scalars()
        assert "account_new" not in made
    engine.dispose()


class Tried:
    """Failed sign-ins and their entries in the audit log: address, number, and accounts."""

    def __init__(self, store: Store) -> None:
        self.now, self.store = 0.0, store
        self.failed = FailedSignIns(store, clock=lambda: self.now)

    @property
    def entries(self) -> list[tuple[str, str, str]]:
        found = (e for e in self.store.audit.entries(what="sign-in failed"))
        return [(e.subject, e.details["tries"], e.details["accounts"]) for e in found]


@pytest.fixture
def tried(store: Store, people: People) -> Tried:
    return Tried(store)


def test_failed_sign_ins_are_one_entry_for_each_address_with_how_many_and_whose(tried: Tried):
    for name in ("ada", "ada", "correct horse battery"):  # the last one is a password in the wrong field
        tried.failed.failed("192.0.2.1", name)
    tried.failed.failed("192.0.2.2")  # a used one-time link
    assert tried.entries == []
    tried.failed.write()
    tried.failed.write()  # no failures since the last call
    assert tried.entries == [("192.0.2.1", "3", "ada"), ("192.0.2.2", "1", "")]
    assert verify_log(tried.store.audit.entries()).ok
    assert "correct horse" not in "".join(e.model_dump_json() for e in tried.store.audit.entries())


def test_whoever_has_a_thousand_addresses_makes_65_entries(tried: Tried):
    for n in range(1000):
        tried.failed.failed(f"2001:db8::{n:x}")
    tried.failed.write()
    assert len(tried.entries) == 65
    assert tried.entries[-1] == ("other addresses", "936", "")


def test_five_wrong_passwords_are_checked_a_minute_however_many_come_at_once(tried: Tried):
    """Each request waits for the others inside the check, like forty simultaneous ones."""
    inside, checked, refused = threading.Barrier(5), list[int](), list[int | None]()

    def guess() -> None:
        try:
            with tried.failed.counted("ada", "192.0.2.1"):
                checked.append(inside.wait(10))
                raise NotAuthenticated()
        except TooManyTries as error:
            refused.append(error.retry_after_s)
        except NotAuthenticated:
            pass

    at_once(12, guess)
    assert (len(checked), refused) == (5, [60] * 7)


def test_a_blocked_name_gets_the_waiting_time_even_with_the_right_password(tried: Tried):
    def sign_in(name: str = "ada", *, right: bool = False) -> None:
        with tried.failed.counted(name, "192.0.2.1"):
            if not right:
                raise NotAuthenticated()

    for _ in range(10):
        sign_in(right=True)
    for tried.now in (0.0, 1.0, 2.0, 3.0, 4.0):
        with pytest.raises(NotAuthenticated):
            sign_in()
    tried.now = 20.5
    with pytest.raises(TooManyTries, match="try again in 40 s") as refused:
        sign_in(right=True)
    assert refused.value.retry_after_s == 40  # until the first of them is a minute old
    sign_in("bob", right=True)
    tried.now = 60.0
    sign_in(right=True)
    tried.failed.write()
    assert tried.entries == [("192.0.2.1", "6", "ada")]


def test_a_failed_entry_is_written_with_the_next_one(tried: Tried, monkeypatch: pytest.MonkeyPatch):
    tried.failed.failed("192.0.2.1", "ada")

    def busy(*_: object) -> None:
        raise Unavailable("the database is locked")

    with monkeypatch.context() as m:
        m.setattr(tried.store.audit, "failed_sign_ins", busy)
        tried.failed.write()
    tried.failed.failed("192.0.2.1")
    tried.failed.write()
    assert tried.entries == [("192.0.2.1", "2", "ada")]

"""Sessions, one-time links and API tokens: when they end, and what ends with them."""

import pytest
from alembic import command
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError

from murmur.coordinator.service.sign_in import People
from murmur.coordinator.store.sql.database import Database
from murmur.coordinator.store.sql.migrate import _config, migrate
from murmur.protocol.errors import NotFound
from murmur.protocol.views.accounts import CredentialView

from ..harness import World

pytestmark = pytest.mark.slow

DAY_S = 86_400.0


@pytest.fixture
def people(world: World) -> People:
    people = People(world.store, session_s=DAY_S)
    people.add("ada", "admin")
    people.add("vera", "viewer")
    return people


def token(people: People, parent: CredentialView | None = None, days: float = 30, name: str | None = "vera"):
    return people.api_token(name, lifetime_s=days * DAY_S, parent=parent.id if parent else "")


def valid(people: People, *tokens: CredentialView) -> list[bool]:
    return [people.holder("api", t.token) is not None for t in tokens]


def test_a_token_ends_with_the_one_that_made_it(people: People, world: World):
    other, first = token(people), token(people, days=1)
    second = token(people, parent=first, days=3650)
    third = token(people, parent=second, days=0.5)
    assert second.expires_at == first.expires_at > third.expires_at
    assert {c.id for c in people.credentials(made_by=second.id)} == {second.id, third.id}
    people.withdraw(first.id, by="ada")
    assert valid(people, other, first, second, third) == [True, False, False, False]
    withdrawn = {e.subject for e in world.store.audit.entries(what="token taken back")}
    assert withdrawn == {first.id, second.id, third.id}
    with pytest.raises(NotFound):
        token(people, parent=first)


def test_the_operators_new_token_takes_over_what_the_old_one_made(people: People):
    old = token(people, name=None)
    made, new = token(people, parent=old, name=None), token(people, name=None)
    people.replace(old.token, new.token)
    assert valid(people, old, new, made) == [False, True, True]
    people.end(new.token)
    assert valid(people, made) == [False]


def test_the_operator_is_an_admin_without_an_account(people: People):
    session = people.redeem(people.link(None))
    assert session
    holder = people.holder("session", session)
    assert holder and (holder.id, holder.name, holder.role) == ("operator", "operator", "admin")
    assert [c.account for c in people.credentials()] == ["operator"]
    assert [u.name for u in people.all()] == ["ada", "vera"]


def test_a_new_password_ends_other_sessions_and_links_and_leaves_tokens(people: People):
    kept, other, hers = (people.redeem(people.link(name)) or "" for name in ("vera", "vera", "ada"))
    link, api = people.link("vera"), token(people)
    mine = people.holder("session", kept)
    assert mine
    people.change_password("vera", "a long enough one", before="", session=mine.credential)
    assert [people.holder("session", s) is not None for s in (kept, other, hers)] == [True, False, True]
    assert people.redeem(link) is None and valid(people, api) == [True]
    people.reset_password("vera", "another long one")
    assert people.holder("session", kept) is None and valid(people, api) == [True]


def test_a_new_link_replaces_the_accounts_earlier_ones(people: People):
    first, operators, second = people.link("vera"), people.link(None), people.link("vera")
    people.link(None)
    assert people.redeem(first) is None
    assert people.redeem(second) and people.redeem(operators)


def test_an_account_of_the_same_name_has_another_id(people: People):
    before = people.holder("link", people.link("vera"))
    people.remove("vera")
    people.add("vera", "viewer")
    after = people.holder("link", people.link("vera"))
    assert before and after and before.id != after.id and len(after.id) == 16


def test_all_tokens_of_one_account_are_revoked_together(people: People, world: World):
    first, hers = token(people), token(people, name="ada")
    second = token(people, parent=first)
    assert world.store.credentials.withdraw_tokens("vera", by="vera") == 2
    assert valid(people, first, second, hers) == [False, False, True]


def test_runs_of_the_schema_before_belong_to_the_accounts_that_started_them(database: str):
    """Unless the account is newer than the run, because the name then belongs to someone else."""
    store = Database(database, clock=lambda: 0.0)
    engine = store.engine
    with engine.begin() as c:
        if engine.dialect.name == "postgresql":  # added by the newest schema
            c.exec_driver_sql("DROP SCHEMA public CASCADE")
            c.exec_driver_sql("CREATE SCHEMA public")
        config = _config()
        config.attributes["connection"] = c
        command.upgrade(config, "0008")
        c.execute(text("INSERT INTO account VALUES ('rhea', 'researcher', NULL, 10), ('operator', 'admin', NULL, 1)"))
        c.execute(text("INSERT INTO credential VALUES ('hash', 'api', 'operator', 3, 9e9, 'x', NULL, NULL)"))
        columns, values = (
            "id, name, state, reason, recipe, created_at, created_by",
            ":id, 'r', 'failed', '', '{}', :at, :by",
        )
        for id, at, by in (("old", 5, "rhea"), ("hers", 15, "rhea"), ("gone", 15, "lea")):
            c.execute(text(f"INSERT INTO run ({columns}) VALUES ({values})"), {"id": id, "at": at, "by": by})
    migrate(engine)
    held = "INSERT INTO credential (token_hash, kind, created_at, expires_at, role) VALUES"
    with engine.begin() as c:
        ids = dict(c.execute(text("SELECT name, id FROM account")).all())
        assert len(set(ids.values())) == 2 and all(len(id) == 16 for id in ids.values())
        owners = dict(c.execute(text("SELECT id, owner FROM run")).all())
        assert owners == {"old": None, "hers": ids["rhea"], "gone": None}
        c.execute(text(f"{held} ('local', 'api', 1, 2, NULL)"))
        assert c.execute(text("SELECT token_hash, account FROM credential ORDER BY token_hash")).all() == [
            ("hash", "operator"),
            ("local", None),
        ]
    for wrong in ("('a', 'x', 1, 2, NULL)", "('a', 'api', 1, 2, 'king')"):  # the checks still exist
        with pytest.raises(IntegrityError), engine.begin() as c:
            c.execute(text(f"{held} {wrong}"))
    store.close()

"""Invitations: one at a time for each name, and how they end."""

import pytest

from murmur.coordinator.store.heartbeats import ClientSeen
from murmur.protocol.errors import Conflict, NotAuthenticated, NotFound

from ..harness import World


def invite(world: World, token: str, name: str = "north") -> None:
    world.store.clients.invite(name, token, by="ada", lifetime_s=60)


def enrols(world: World, token: str, name: str = "north") -> bool:
    try:
        world.store.clients.enrol(name, token, token.encode().ljust(32), {})
    except NotAuthenticated:
        return False
    return True


def test_a_client_is_online_only_after_its_agent_has_polled(world: World):
    invite(world, "first")
    assert enrols(world, "first")
    world.store.clients.decide("north", "active", by="ada")
    assert not world.store.clients.all()[0].online and not world.store.clients.eligible()
    world.store.heartbeats.note([ClientSeen("north", {})], [])
    assert world.store.clients.all()[0].online and world.store.clients.eligible() == ["north"]


def test_a_new_invitation_replaces_the_unused_one(world: World):
    for token in ("first", "second"):
        invite(world, token)
    invite(world, "other", name="south")
    assert [i.name for i in world.store.clients.invitations()].count("north") == 1
    assert [enrols(world, token) for token in ("first", "second")] == [False, True]
    assert enrols(world, "other", name="south")


@pytest.mark.parametrize(("age_s", "is_valid"), [(59, True), (61, False)])
def test_an_invitation_expires(world: World, age_s: int, is_valid: bool):
    invite(world, "sent")
    world.now += age_s
    assert enrols(world, "sent") == is_valid


def test_a_revoked_invitation_is_refused(world: World):
    invite(world, "sent")
    world.store.clients.withdraw("north", by="ada")
    assert world.store.clients.invitations() == [] and not enrols(world, "sent")
    with pytest.raises(NotFound):
        world.store.clients.withdraw("north", by="ada")
    assert [(e.by, e.action, e.subject) for e in world.store.audit.entries()] == [
        ("ada", "client invited", "north"),
        ("ada", "invitation withdrawn", "north"),
    ]


def test_an_unused_invitation_ends_with_the_client_and_a_later_one_admits_it_again(world: World):
    invite(world, "first")
    assert enrols(world, "first")
    with world.store.db.engine.begin() as c:  # releases up to 0.1.0 kept several for one name
        c.exec_driver_sql("INSERT INTO invitation VALUES ('left', 'north', 'ada', 0, 9e9, NULL)")
    world.store.clients.decide("north", "revoked", by="ada")
    assert not enrols(world, "left")
    invite(world, "again")
    assert enrols(world, "again")


@pytest.mark.parametrize("name", ["operator", "coordinator", "ada"])
def test_a_client_is_not_named_like_a_user_or_murmur_itself(world: World, name: str):
    world.store.accounts.add("Ada", "admin", None, by="operator")
    with pytest.raises(Conflict, match="choose another name"):
        invite(world, "token", name=name)


def test_a_user_is_not_named_like_a_client_or_one_that_is_invited(world: World):
    invite(world, "first")
    assert enrols(world, "first")
    invite(world, "second", name="south")
    for name in ("north", "South"):
        with pytest.raises(Conflict, match="site"):
            world.store.accounts.add(name, "viewer", None, by="ada")
    world.now += 61
    world.store.accounts.add("South", "viewer", None, by="ada")  # the invitation has expired


def test_a_client_that_has_the_name_of_a_user_already_may_enrol_again(world: World):
    invite(world, "first")
    assert enrols(world, "first")
    with world.store.db.engine.begin() as c:
        c.exec_driver_sql("INSERT INTO account (name, role, created_at) VALUES ('north', 'viewer', 0)")
    world.store.clients.decide("north", "revoked", by="ada")
    invite(world, "again")
    assert enrols(world, "again")

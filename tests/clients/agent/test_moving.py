"""A site follows only those moves that its coordinator has signed, and only once they work."""

import datetime as dt
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from murmur.clients.agent import requests
from murmur.clients.agent.moving import Moving
from murmur.clients.identity import create_identity
from murmur.clients.settings import load_settings
from murmur.coordinator import tls
from murmur.coordinator.announcer import Announcer
from murmur.coordinator.settings import Settings
from murmur.protocol.errors import OperatorError
from murmur.protocol.moves import AskMove, Move, Whereabouts
from murmur.protocol.version import PROTOCOL_HEADER, PROTOCOL_VERSION

OLD = "https://old.example"
NEW = "https://new.example"


def make_ca(folder: Path) -> tuple[Path, bytes]:
    """Return the certificate and the key of a coordinator's own CA."""
    tls.ensure(folder, ("old.example",), now=dt.datetime.now(dt.UTC))
    return folder / "ca.pem", (folder / "ca-key.pem").read_bytes()


class World:
    """A site with a pinned CA, and whatever answers it."""

    def __init__(self, folder: Path) -> None:
        ca, self.key = make_ca(folder / "tls")
        self.folder = folder
        (folder / "work").mkdir()
        (folder / "ca.pem").write_text(ca.read_text())
        (folder / "client.toml").write_text(f'name = "a"\ncoordinator = "{OLD}"\n')
        create_identity(folder / "identity.pem")
        self.reachable = {"old.example", "new.example"}
        self.announce()

    def announce(self, *keys: bytes, **settings: str) -> None:
        self.announcer = Announcer(Settings(**settings), keys or [self.key])
        self.answer = lambda question: self.announcer.answer("a", question)

    def respond(self, request: httpx.Request) -> httpx.Response:
        headers = {PROTOCOL_HEADER: str(PROTOCOL_VERSION)} if request.url.host in self.reachable else {}
        body = self.answer(AskMove.model_validate_json(request.content)).model_dump_json() if headers else ""
        return httpx.Response(200, headers=headers, content=iter([body.encode()]))

    def run_agent(self) -> str:
        """Start the agent for a while, and return the address that it has stored."""
        settings = load_settings(self.folder)
        with closing(requests.Channel.of_site(settings)) as link:
            moving = Moving(settings, link)
            for _ in range(3):
                moving.step()
        return load_settings(self.folder).coordinator


@pytest.fixture
def world(tmp_path, monkeypatch) -> World:
    world = World(tmp_path)
    monkeypatch.setattr(requests, "make_transport", lambda *_, **__: httpx.MockTransport(world.respond))
    return world


def test_a_site_that_was_off_during_the_move_follows_it_afterwards(world):
    world.announce(next_url=NEW, next_ca="system")
    world.reachable = {"old.example"}
    assert world.announcer.state_of("a") == "uninformed"
    assert world.run_agent() == OLD
    assert world.announcer.state_of("a") == "informed"
    assert (world.folder / "ca.pem").exists()

    world.reachable = {"new.example"}
    world.announce(next_url=NEW, next_ca="system", tls_cert="public.pem")
    assert world.run_agent() == NEW
    assert world.announcer.state_of("a") == "moved"
    assert not (world.folder / "ca.pem").exists()

    world.reachable.add("old.example")
    world.announce(b"a proxy's key", next_url=OLD)
    assert world.run_agent() == NEW
    world.announce(next_url=OLD)
    assert world.run_agent() == OLD


def test_a_withdrawn_move_is_forgotten(world):
    world.announce(next_url=NEW)
    world.reachable = {"old.example"}
    world.run_agent()
    world.announce()
    world.reachable.add("new.example")
    assert world.run_agent() == OLD


@pytest.mark.parametrize("move", [{"next_url": NEW}, {"next_url": NEW, "next_ca": "system"}])
def test_a_proxy_that_withholds_a_withdrawal_does_not_make_the_move_happen(world, move):
    world.announce(**move)
    world.reachable = {"old.example"}
    world.run_agent()
    world.announce(public_host="old.example")
    world.reachable = {"new.example"}
    assert world.run_agent() == OLD
    assert (world.folder / "ca.pem").exists()


def test_behind_inspection_a_site_follows_a_move_whose_announcement_has_ended(world):
    world.announce(next_url=NEW)
    world.reachable = {"old.example"}
    world.run_agent()
    world.announce(public_host="new.example")
    world.reachable.add("new.example")
    assert world.run_agent() == NEW


@pytest.mark.parametrize("forgery", ["other key", "changed", "repeated"])
def test_a_forged_announcement_is_ignored(world, forgery, caplog):
    genuine = world.answer
    forged = Whereabouts(hosts=(), has_own_ca=True, move=Move(url=NEW))
    if forgery == "other key":
        world.announce(b"a proxy's key", next_url=NEW)
    elif forgery == "changed":
        world.answer = lambda question: genuine(question).model_copy(update={"whereabouts": forged})
    else:
        world.announce(next_url=NEW)
        world.answer = lambda _: genuine(AskMove(nonce="0" * 32))
    assert world.run_agent() == OLD
    assert "an announced move is ignored" in caplog.text


def test_a_site_without_a_pinned_ca_keeps_the_first_key_until_its_staff_delete_it(world):
    (world.folder / "ca.pem").unlink()
    world.announce(b"first secret")
    world.run_agent()
    world.announce(b"second secret", next_url=NEW)
    assert world.run_agent() == OLD
    (world.folder / "announcement.json").unlink()
    assert world.run_agent() == NEW


def test_a_replaced_ca_announces_nothing_more_and_no_private_key_is_sent(world):
    next_ca, next_key = make_ca(world.folder / "next")
    bundle = world.folder / "bundle.pem"
    bundle.write_bytes(next_key + next_ca.read_bytes())
    world.announce(next_ca=str(bundle))
    world.run_agent()
    assert world.announcer.state_of("a") == "informed"
    world.announce(next_key)
    world.run_agent()
    assert (world.folder / "ca.pem").read_text() == next_ca.read_text()

    world.announce(next_url=NEW)
    assert world.run_agent() == OLD
    world.announce(next_key, next_url=NEW)
    assert world.run_agent() == NEW


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"next_url": "new.example"}, "next_url must be an address"),
        ({"next_url": "http://localhost"}, "need HTTPS"),
        ({"next_ca": "missing.pem"}, "nor a readable certificate"),
        ({"next_url": NEW}, "set MURMUR_SECRET_KEY"),
    ],
)
def test_a_coordinator_refuses_a_move_that_it_cannot_announce(settings, message):
    with pytest.raises(OperatorError, match=message):
        Announcer(Settings(**settings), [])

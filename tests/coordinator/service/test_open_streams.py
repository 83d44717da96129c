"""Event streams end with the session or API token that opened them."""

import asyncio
from collections.abc import AsyncGenerator, Callable

import pytest

from murmur.coordinator.service.open_streams import OpenStreams
from murmur.coordinator.service.sign_in import People
from murmur.coordinator.store import Store
from murmur.protocol.errors import Unavailable

from ..harness import World

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


class Listener:
    """Reads a test stream until it ends."""

    def __init__(self, streams: OpenStreams, token: str) -> None:
        self.said: asyncio.Queue[str] = asyncio.Queue()
        self.heard: list[str] = []
        self.closed = False
        self.task = asyncio.create_task(self._listen(streams, token))

    async def _source(self) -> AsyncGenerator[str]:
        try:
            while True:
                yield await self.said.get()
        finally:
            self.closed = True

    async def _listen(self, streams: OpenStreams, token: str) -> None:
        async for word in streams.while_valid(token, self._source(), "the end"):
            self.heard.append(word)

    async def hears(self, word: str) -> None:
        self.said.put_nowait(word)
        async with asyncio.timeout(10):
            while word not in self.heard:
                await asyncio.sleep(0.005)


@pytest.fixture
def people(world: World) -> People:
    people = People(world.store, session_s=60)
    people.add("ada", "admin")
    people.add("vera", "viewer")
    return people


def remove(people: People, token: str) -> None:
    people.remove("vera")


def sign_out(people: People, token: str) -> None:
    people.end(token)


def new_password(people: People, token: str) -> None:
    people.reset_password("vera", "a long enough one")


@pytest.mark.parametrize("end", [remove, sign_out, new_password])
async def test_a_stream_ends_at_once_with_its_session(
    people: People, world: World, end: Callable[[People, str], None], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("murmur.coordinator.service.open_streams.CHECK_S", 3600.0)
    streams = OpenStreams(world.store.credentials)
    mine, other = (people.redeem(people.link(name)) or "" for name in ("vera", "ada"))
    ended, stays = Listener(streams, mine), Listener(streams, other)
    await ended.hears("hello")
    await stays.hears("hello")
    await asyncio.to_thread(end, people, mine)
    ended.said.put_nowait("too late")
    await asyncio.wait_for(ended.task, 10)
    assert ended.heard == ["hello", "the end"] and ended.closed
    await stays.hears("still here")
    stays.task.cancel()
    await asyncio.wait({stays.task})
    assert streams._open == {} and streams._checking is None


@pytest.mark.parametrize("how", ["expired", "ended by another process"])
async def test_a_stream_ends_soon_after_what_this_process_does_not_hear(
    people: People, world: World, how: str, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("murmur.coordinator.service.open_streams.CHECK_S", 0.02)
    session = people.redeem(people.link("vera")) or ""
    listener = Listener(OpenStreams(world.store.credentials), session)
    await listener.hears("hello")
    if how == "expired":
        world.now += 61
    else:
        other = Store(world.url, clock=lambda: world.now)
        await asyncio.to_thread(People(other, session_s=60).end, session)
        other.close()
    await asyncio.wait_for(listener.task, 10)
    assert listener.heard == ["hello", "the end"]


async def test_a_stream_that_is_over_says_no_more(people: People, world: World):
    async def short() -> AsyncGenerator[str]:
        yield "all"

    session = people.redeem(people.link("vera")) or ""
    streams = OpenStreams(world.store.credentials)
    assert [word async for word in streams.while_valid(session, short(), "the end")] == ["all"]


async def test_an_outage_of_the_database_ends_a_stream_without_signing_out(world: World, people: People):
    async def source() -> AsyncGenerator[str]:
        yield "before"
        raise Unavailable("the database is unavailable")

    stream = OpenStreams(world.store.credentials).while_valid(
        people.api_token("ada", lifetime_s=60).token, source(), "out"
    )
    assert [word async for word in stream] == ["before"]

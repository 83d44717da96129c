"""Live updates: one stream of server-sent events per open page, which replaces stale fragments.

Viewers of the same page, run and language share a channel, which renders a fragment once per burst of events. A viewer
only stores which version of each fragment it has, so a slow one skips versions without delaying others.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache

from fastapi.sse import format_sse_event
from starlette.concurrency import run_in_threadpool

from murmur.protocol.errors import Unavailable
from murmur.protocol.views import EventView

from ..console import Console
from ..text.language import ENGLISH
from .content import PAGES

log = logging.getLogger(__name__)

COALESCE_S = 0.5  # events within this time are shown together; agents report about once a second
PING_S = 15.0  # proxies close connections that are silent for 30 to 60 s
RETRY_MS = 2000
MOST_EVENTS = 200  # after more events, everything is considered stale

Render = Callable[[str, str, list[str], str], dict[str, str]]
"""(page, run, names of fragments, language) -> HTML by name; may touch SQL, called in a worker thread."""


@dataclass(slots=True)
class Fragment:
    """The last rendering of a fragment: the newest event when its HTML changed, and when it was last rendered."""

    version: int
    checked: int
    drawn_at: float
    html: str


@dataclass(slots=True)
class Audience:
    """The viewers of one page of one run (or of none), in one language."""

    page: str
    run: str
    language: str
    viewers: int = 0
    parts: dict[str, Fragment] = field(default_factory=dict)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def wake(self) -> None:
        before = self.changed
        self.changed = asyncio.Event()
        before.set()


class Live:
    """Streams for all pages of one console.

    Belongs to one event loop; follows the console only while there are viewers.
    """

    def __init__(self, console: Console, render: Render) -> None:
        self._console = console
        self._render = render
        self._channels: dict[tuple[str, str, str], Audience] = {}
        self._follower: asyncio.Task[None] | None = None
        self._starting = asyncio.Lock()
        self._at = 0  # the newest event known to the channels

    async def stream(self, page: str, run: str, after: int, language: str = ENGLISH) -> AsyncGenerator[bytes]:
        """Server-sent events for one viewer, whose page has the state of event `after`.

        Each message has a fragment's name and HTML; `id` is for resuming after a disconnect. The stream ends when the
        console's changes end.
        """
        loop = asyncio.get_running_loop()
        async with self._join(page, run, language) as channel:
            yield format_sse_event(comment="murmur", retry=RETRY_MS)
            after = await self._catch_up(channel, after)
            sent = {name: part.html for name, part in channel.parts.items() if part.version <= after}
            ping_at = loop.time() + PING_S
            while self._follower is not None and not self._follower.done():
                changed = channel.changed  # read before the fragments, so that no change is missed
                fresh = {name: part for name, part in channel.parts.items() if sent.get(name) != part.html}
                messages: list[bytes] = []
                for i, (name, part) in enumerate(fresh.items(), start=1):
                    sent[name] = part.html
                    after = max(after, part.version)
                    # Only the last message has the id, so that a viewer disconnected in between gets all of them again.
                    messages.append(_message(name, part.html, str(after) if i == len(fresh) else None))
                if messages:
                    yield b"".join(messages)  # one write to the socket
                # wait_for in Python 3.11 can swallow the cancellation of a viewer's stream
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(max(0.0, ping_at - loop.time())):
                        await changed.wait()
                if loop.time() >= ping_at:
                    ping_at = loop.time() + PING_S
                    yield format_sse_event(comment="ping")
                    await self._refresh_timed(channel)

    @contextlib.asynccontextmanager
    async def _join(self, page: str, run: str, language: str) -> AsyncGenerator[Audience, None]:
        key = (page, run, language)
        channel = self._channels.setdefault(key, Audience(*key))
        channel.viewers += 1
        try:
            async with self._starting:
                if self._follower is None or self._follower.done():
                    newest = await run_in_threadpool(self._newest)
                    self._follower = asyncio.create_task(self._follow(newest))
            yield channel
        finally:
            channel.viewers -= 1
            if not channel.viewers:
                self._channels.pop(key, None)
            if not self._channels and self._follower is not None:
                self._follower.cancel()
                self._follower = None

    def _newest(self) -> int:
        last = self._console.recent_events(None, 1)
        return last[-1].id if last else 0

    async def _catch_up(self, channel: Audience, after: int) -> int:
        """Render what changed since the viewer's page (all if `after` is unknown); returns the new position."""
        only = channel.run if PAGES[channel.page].one_run else None
        missed = await run_in_threadpool(self._console.events, after, only, MOST_EVENTS)
        newest = await run_in_threadpool(self._newest)
        if after > newest:
            await self._refresh(channel, None, newest)
            return -1
        if len(missed) >= MOST_EVENTS:
            await self._refresh(channel, None, newest)
        elif missed:
            await self._refresh(channel, missed, missed[-1].id)
        return after

    async def _follow(self, after: int) -> None:
        self._at = after
        try:
            async for newest in self._console.changes(after):
                await asyncio.sleep(COALESCE_S)
                events = await run_in_threadpool(self._console.events, after, None, MOST_EVENTS)
                too_many = len(events) >= MOST_EVENTS
                if too_many:
                    after = max(newest, await run_in_threadpool(self._newest))
                elif events:
                    after = events[-1].id
                self._at = after
                for channel in list(self._channels.values()):
                    try:
                        await self._refresh(channel, None if too_many else events, after)
                    except Unavailable:
                        raise
                    except Exception:  # an error in one page must not stop the others
                        log.exception("fragments not rendered", extra={"page": channel.page, "run": channel.run})
        except Unavailable:  # the conductor logs an outage
            return
        except Exception:  # the viewers' streams end with this one and reconnect
            log.exception("the event log cannot be followed")
        finally:
            for channel in self._channels.values():
                channel.wake()

    async def _refresh(self, channel: Audience, events: Iterable[EventView] | None, newest: int) -> None:
        """Render what the events made stale (None: everything), unless it was already done for `newest`."""
        page = PAGES[channel.page]
        if events is None:
            stale = list(page.fragments)
        else:
            stale = page.stale(e for e in events if not page.one_run or e.run == channel.run)
        async with channel.lock:
            await self._draw(channel, [n for n in stale if not self._knows(channel, n, newest)], newest)

    async def _refresh_timed(self, channel: Audience) -> None:
        """Render fragments that change with time, unless another viewer's ping has just done so."""
        async with channel.lock:
            since = asyncio.get_running_loop().time() - PING_S / 2
            names = [
                n for n in PAGES[channel.page].timed if n not in channel.parts or channel.parts[n].drawn_at < since
            ]
            await self._draw(channel, names, self._at)

    @staticmethod
    def _knows(channel: Audience, name: str, newest: int) -> bool:
        return name in channel.parts and channel.parts[name].checked >= newest

    async def _draw(self, channel: Audience, names: list[str], newest: int) -> None:
        if not names:
            return
        drawn = await run_in_threadpool(self._render, channel.page, channel.run, names, channel.language)
        now = asyncio.get_running_loop().time()
        for name, html in drawn.items():
            old = channel.parts.get(name)
            version = old.version if old and old.html == html else newest
            channel.parts[name] = Fragment(version, newest, now, html)
        channel.wake()


@lru_cache(maxsize=64)
def _message(name: str, html: str, id: str | None) -> bytes:
    """A fragment as an event, encoded once for all its viewers."""
    return format_sse_event(event=name, data_str=html, id=id)

"""Live updates: one stream of server-sent events per open page, which replaces stale fragments.

Viewers of the same page, run and language share a channel, which renders a fragment once per burst of events. A viewer
only stores which version of each fragment it has, so a slow one skips versions without delaying others.
"""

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
MAX_EVENTS = 200  # after more events, everything is considered stale

Render = Callable[[str, str, list[str], str], dict[str, str]]
"""Takes a page, a run, names of fragments and a language, and returns HTML by name. It may use SQL, so it runs in a
worker thread."""


@dataclass(slots=True)
class Fragment:
    """The last rendering of a fragment.

    Attributes:
        changed_id: The id of the newest event when its HTML last changed.
        checked_id: The id of the newest event when it was last rendered.
        rendered_at: The event loop's time when it was last rendered.
    """

    changed_id: int
    checked_id: int
    rendered_at: float
    html: str


@dataclass(slots=True)
class Channel:
    """A channel: the viewers of one page of one run (or of none), in one language, and the fragments they share."""

    page: str
    run: str
    language: str
    viewers: int = 0
    fragments: dict[str, Fragment] = field(default_factory=dict)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def wake(self) -> None:
        """Wake the viewers that wait for a change, and make a new event for the next one."""
        before = self.changed
        self.changed = asyncio.Event()
        before.set()


class Live:
    """The streams of all pages of one console.

    It belongs to one event loop. A task, the follower, reads the console's events only while there are viewers.
    """

    def __init__(self, console: Console, render: Render) -> None:
        self._console = console
        self._render = render
        self._channels: dict[tuple[str, str, str], Channel] = {}
        self._follower: asyncio.Task[None] | None = None
        self._starting = asyncio.Lock()
        self._followed_id = 0  # the newest event known to the channels

    async def stream(self, page: str, run: str, after: int, language: str = ENGLISH) -> AsyncGenerator[bytes]:
        """Yield the server-sent events for one viewer, until the console's changes end.

        Each message has a fragment's name and HTML. Its `id` is for resuming after a disconnect.

        Args:
            page: A key of `PAGES`.
            run: What the page is about: a run's id, a study's name, a query string, or nothing.
            after: The id of the newest event that the viewer's page reflects.
            language: The viewer's language.
        """
        loop = asyncio.get_running_loop()
        async with self._join(page, run, language) as channel:
            yield format_sse_event(comment="murmur", retry=RETRY_MS)

            after = await self._catch_up(channel, after)
            viewer_html = {
                name: fragment.html for name, fragment in channel.fragments.items() if fragment.changed_id <= after
            }
            ping_at = loop.time() + PING_S
            while self._follower is not None and not self._follower.done():
                changed = channel.changed  # read before the fragments, so that no change is missed
                unsent = {
                    name: fragment
                    for name, fragment in channel.fragments.items()
                    if viewer_html.get(name) != fragment.html
                }

                messages: list[bytes] = []
                for i, (name, fragment) in enumerate(unsent.items(), start=1):
                    viewer_html[name] = fragment.html
                    after = max(after, fragment.changed_id)
                    # Only the last message has the id, so that a viewer disconnected in between gets all of them again.
                    message_id = str(after) if i == len(unsent) else None
                    messages.append(_encode_message(name, fragment.html, message_id))
                if messages:
                    yield b"".join(messages)  # one write to the socket

                # Wait for a change or the next ping.
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(max(0.0, ping_at - loop.time())):
                        await changed.wait()

                if loop.time() >= ping_at:
                    ping_at = loop.time() + PING_S
                    yield format_sse_event(comment="ping")
                    await self._refresh_timed(channel)

    @contextlib.asynccontextmanager
    async def _join(self, page: str, subject: str, language: str) -> AsyncGenerator[Channel]:
        """Count a viewer in the channel of its page during the block, and make sure that the follower runs.

        A channel is removed when its last viewer leaves, and the follower is cancelled when no channel remains.
        """
        key = (page, subject, language)
        channel = self._channels.setdefault(key, Channel(*key))
        channel.viewers += 1

        try:
            async with self._starting:
                if self._follower is None or self._follower.done():
                    newest_id = await run_in_threadpool(self._newest_event_id)
                    self._follower = asyncio.create_task(self._follow(newest_id))
            yield channel
        finally:
            channel.viewers -= 1
            if not channel.viewers:
                self._channels.pop(key, None)
            if not self._channels and self._follower is not None:
                self._follower.cancel()
                self._follower = None

    def _newest_event_id(self) -> int:
        events = self._console.recent_events(run=None, limit=1)
        return events[-1].id if events else 0

    async def _catch_up(self, channel: Channel, after: int) -> int:
        """Render what has changed since event `after`, which a new viewer's page reflects.

        Everything is rendered if the viewer has missed too many events, or if `after` is beyond the end of the log.

        Returns:
            `after`, or -1 if the log has no such event, so that the viewer gets every fragment.
        """
        run_filter = channel.run if PAGES[channel.page].one_run else None
        missed = await run_in_threadpool(self._console.events, after, run_filter, MAX_EVENTS)
        newest_id = await run_in_threadpool(self._newest_event_id)

        if after > newest_id:
            await self._refresh(channel, events=None, newest_id=newest_id)
            return -1

        if len(missed) >= MAX_EVENTS:
            await self._refresh(channel, events=None, newest_id=newest_id)
        elif missed:
            await self._refresh(channel, missed, missed[-1].id)
        return after

    async def _follow(self, after: int) -> None:
        """Follow the event log from event `after` on, and refresh all channels after each burst of events.

        This is the follower's task. However it ends, it wakes all viewers, whose streams then end too.
        """
        self._followed_id = after
        try:
            # `changes` yields the newest event's id whenever the log grows, until the coordinator stops.
            async for announced_id in self._console.changes(after):
                await asyncio.sleep(COALESCE_S)
                events = await run_in_threadpool(self._console.events, after, None, MAX_EVENTS)

                too_many = len(events) >= MAX_EVENTS
                if too_many:
                    after = max(announced_id, await run_in_threadpool(self._newest_event_id))
                elif events:
                    after = events[-1].id
                self._followed_id = after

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

    async def _refresh(self, channel: Channel, events: Iterable[EventView] | None, newest_id: int) -> None:
        """Render the fragments that the events make stale, or all if `events` is None.

        Fragments that were already rendered for the event `newest_id` are skipped.
        """
        page = PAGES[channel.page]
        if events is None:
            stale = list(page.fragments)
        else:
            stale = page.stale(event for event in events if not page.one_run or event.run == channel.run)

        async with channel.lock:
            names = [name for name in stale if not self._is_current(channel, name, newest_id)]
            await self._render_fragments(channel, names, newest_id)

    async def _refresh_timed(self, channel: Channel) -> None:
        """Render fragments that change with time, unless another viewer's ping has just done so."""
        async with channel.lock:
            cutoff = asyncio.get_running_loop().time() - PING_S / 2
            names = [
                name
                for name in PAGES[channel.page].timed
                if name not in channel.fragments or channel.fragments[name].rendered_at < cutoff
            ]
            await self._render_fragments(channel, names, self._followed_id)

    @staticmethod
    def _is_current(channel: Channel, name: str, newest_id: int) -> bool:
        return name in channel.fragments and channel.fragments[name].checked_id >= newest_id

    async def _render_fragments(self, channel: Channel, names: list[str], newest_id: int) -> None:
        """Render these fragments as of the event `newest_id`, store them in the channel and wake its viewers."""
        if not names:
            return

        html_by_name = await run_in_threadpool(self._render, channel.page, channel.run, names, channel.language)
        now = asyncio.get_running_loop().time()
        for name, html in html_by_name.items():
            previous = channel.fragments.get(name)
            changed_id = previous.changed_id if previous and previous.html == html else newest_id
            channel.fragments[name] = Fragment(changed_id=changed_id, checked_id=newest_id, rendered_at=now, html=html)
        channel.wake()


@lru_cache(maxsize=64)
def _encode_message(name: str, html: str, id: str | None) -> bytes:
    """Encode a fragment as a server-sent event, once for all its viewers."""
    # Browsers ignore an event without data, so a fragment that has become empty would stay on the page.
    return format_sse_event(event=name, data_str=html or " ", id=id)

"""Event streams end with the session or API token that opened them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection
from contextlib import aclosing, suppress
from typing import TypeVar

from murmur.protocol.errors import Unavailable

from ..store.access.credentials import Credentials
from .sign_in import hash_token

CHECK_S = 1.0  # maximum delay until a stream ends after its credential expired or was revoked by another process

T = TypeVar("T")


class _Open:
    """An open stream: whether its credential has ended, and the wait for its next item."""

    def __init__(self) -> None:
        self.ended = False
        self.wait: asyncio.Timeout | None = None

    def end(self) -> None:
        self.ended = True
        if self.wait is not None:
            self.wait.reschedule(asyncio.get_running_loop().time())


class OpenStreams:
    """The open streams of one event loop, by the credential that opened them.

    Changes by this process take effect immediately. For others, all credentials are checked together once a second.
    """

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._open: dict[str, set[_Open]] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._checking: asyncio.Task[None] | None = None
        credentials.on_end = self._on_end

    async def while_valid(self, token: str, stream: AsyncGenerator[T], last: T | None = None) -> AsyncGenerator[T]:
        """Forward a stream until the session or API token `token` ends; then yield `last`, if given."""
        key = hash_token(token)
        own = _Open()
        self._loop = asyncio.get_running_loop()
        self._open.setdefault(key, set()).add(own)
        if self._checking is None:
            self._checking = asyncio.create_task(self._check())
        try:
            async with aclosing(stream):
                while (item := await self._next(own, stream)) is not None:
                    yield item
            if own.ended and last is not None:
                yield last
        except Unavailable:
            return  # too late for a 503: the reader reconnects and gets one then
        finally:
            self._open[key].discard(own)
            if not self._open[key]:
                del self._open[key]
            if not self._open:
                self._checking.cancel()
                self._checking = None

    @staticmethod
    async def _next(own: _Open, stream: AsyncGenerator[T]) -> T | None:
        """The stream's next item; None if it is over, or its credential has ended."""
        item = None
        try:
            async with asyncio.timeout(None) as own.wait:
                item = await anext(stream, None)
        except TimeoutError:
            if not own.ended:
                raise
        finally:
            own.wait = None
        return None if own.ended else item

    async def _check(self) -> None:
        while True:
            await asyncio.sleep(CHECK_S)
            asked = tuple(self._open)
            with suppress(Unavailable):  # checked again after a second
                valid = await asyncio.to_thread(self._credentials.valid, asked)
                self._end([key for key in asked if key not in valid])

    def _on_end(self, hashes: Collection[str]) -> None:
        """Can be called by any thread."""
        if self._open and self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._end, hashes)

    def _end(self, hashes: Collection[str]) -> None:
        for key in hashes:
            for stream in self._open.get(key, ()):
                stream.end()

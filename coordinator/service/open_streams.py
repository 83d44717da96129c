"""Event streams end with the session or API token that opened them."""

import asyncio
from collections.abc import AsyncGenerator, Collection
from contextlib import aclosing, suppress

from murmur.protocol.errors import Unavailable

from ..store.access.credentials import Credentials
from .sign_in import hash_token

CHECK_S = 1.0  # maximum delay until a stream ends after its credential expired or was revoked by another process


class _OpenStream:
    """An open stream: whether its credential has ended, and the wait for its next item."""

    def __init__(self) -> None:
        self.ended = False
        self.wait: asyncio.Timeout | None = None  # set while the stream waits for an item

    def end(self) -> None:
        """Mark the credential as ended, and interrupt the wait for the next item."""
        self.ended = True
        if self.wait is not None:
            self.wait.reschedule(asyncio.get_running_loop().time())


class OpenStreams:
    """The open streams of one event loop, by the credential that opened them.

    Changes by this process take effect immediately. For others, all credentials are checked together once a second.
    """

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._open: dict[str, set[_OpenStream]] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._checking: asyncio.Task[None] | None = None
        credentials.on_end = self._on_end

    async def while_valid[T](self, token: str, stream: AsyncGenerator[T], last: T | None = None) -> AsyncGenerator[T]:
        """Forward a stream until the session or API token `token` ends; then yield `last`, if given.

        The first open stream starts the periodic check of credentials, and the last one to close cancels it.
        """
        token_hash = hash_token(token)
        open_stream = _OpenStream()
        self._loop = asyncio.get_running_loop()
        self._open.setdefault(token_hash, set()).add(open_stream)
        if self._checking is None:
            self._checking = asyncio.create_task(self._keep_checking())

        try:
            async with aclosing(stream):
                while (item := await self._next_item(open_stream, stream)) is not None:
                    yield item
            if open_stream.ended and last is not None:
                yield last
        except Unavailable:
            return  # too late for a 503: the reader reconnects and gets one then
        finally:
            self._open[token_hash].discard(open_stream)
            if not self._open[token_hash]:
                del self._open[token_hash]
            if not self._open:
                self._checking.cancel()
                self._checking = None

    @staticmethod
    async def _next_item[T](open_stream: _OpenStream, stream: AsyncGenerator[T]) -> T | None:
        """Return the stream's next item, or None if the stream is exhausted or its credential has ended."""
        item = None
        try:
            # The timeout has no deadline. `end` makes it expire, to interrupt the wait.
            async with asyncio.timeout(None) as open_stream.wait:
                item = await anext(stream, None)
        except TimeoutError:
            if not open_stream.ended:
                raise
        finally:
            open_stream.wait = None
        return None if open_stream.ended else item

    async def _keep_checking(self) -> None:
        """End the streams whose credentials are no longer valid, once a second until cancelled."""
        while True:
            await asyncio.sleep(CHECK_S)
            token_hashes = tuple(self._open)
            with suppress(Unavailable):  # checked again after a second
                valid = await asyncio.to_thread(self._credentials.valid, token_hashes)
                self._end_streams([token_hash for token_hash in token_hashes if token_hash not in valid])

    def _on_end(self, hashes: Collection[str]) -> None:
        """End the streams of credentials that this process has ended. Any thread may call this."""
        if self._open and self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._end_streams, hashes)

    def _end_streams(self, hashes: Collection[str]) -> None:
        for token_hash in hashes:
            for stream in self._open.get(token_hash, ()):
                stream.end()

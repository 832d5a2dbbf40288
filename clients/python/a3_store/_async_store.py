"""The client for asyncio."""

import math
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence

from ._calls import Calls
from ._io import Coro, Signal, T
from ._lock_contexts import AsyncLockContext
from ._locks import Campaign, Lock, LockOptions
from ._reads import Listing, ListOptions
from ._redirects import environment
from ._requests import Consistency, Duration
from ._responses import Entry
from ._settings import Settings, find_addresses
from ._transport import Transport
from ._watches import Change, Watch


async def _flatten(
    next_page: Callable[[], Coro[Iterable[T] | None]], stop: Signal | None = None
) -> AsyncGenerator[T, None]:
    try:
        while (page := await next_page()) is not None:
            for item in page:
                yield item
    finally:
        if stop:
            stop.set()


class AsyncElection(Campaign):
    """A candidate that campaigns until it is closed, or until its event loop ends."""

    async def close(self) -> None:
        """Resigns and stops campaigning."""
        await self._close()

    async def __aenter__(self) -> "AsyncElection":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncStore(Calls):
    """The async counterpart of `Store`, returned by `connect_async()`. Tasks may share it."""

    def __repr__(self) -> str:
        return f"<AsyncStore of {self._transport}>"

    async def __aenter__(self) -> "AsyncStore":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def list(
        self,
        prefix: str = "",
        *,
        after: str | None = None,
        before: str | None = None,
        reverse: bool = False,
        delimiter: str | None = None,
        limit: int | None = None,
        consistency: Consistency | None = None,
    ) -> AsyncIterator[Entry]:
        """Yields the entries whose keys begin with the prefix, in byte order or in `reverse`.

        `after` and `before` are exclusive bounds in either direction. They are full keys, which
        need not exist. Keys that contain the `delimiter` after the prefix are skipped.

        A listing is not a snapshot. It reads at `quorum` whatever the client's level, unless you
        pass `consistency="one"`.
        """
        options = ListOptions(after, before, reverse, delimiter, limit, consistency)
        return _flatten(Listing(self._transport, prefix, options).entries)

    def keys(
        self,
        prefix: str = "",
        *,
        after: str | None = None,
        before: str | None = None,
        reverse: bool = False,
        delimiter: str | None = None,
        limit: int | None = None,
        consistency: Consistency | None = None,
    ) -> AsyncIterator[str]:
        """Like `list`, without the values.

        With a `delimiter`, it also yields each folder of skipped keys, such as `users/`.
        """
        options = ListOptions(after, before, reverse, delimiter, limit, consistency)
        return _flatten(Listing(self._transport, prefix, options).keys)

    def watch(
        self,
        prefix: str = "",
        *,
        cursor: str | None = None,
        from_now: bool = False,
        consistency: Consistency | None = None,
    ) -> AsyncGenerator[Change, None]:
        """Yields the current keys, `synced`, and then the changes.

        If it misses events, it catches up by yielding what changed, followed by `synced` again.

        Given the `cursor` of an earlier change, it yields only the changes since then. If it
        cannot, it raises a `StoreError` with the code `watch-gone`.

        With `from_now`, it skips the current keys, and yields `synced` as soon as it is open. If it
        misses events, it raises the same error.
        """
        watch = Watch(self._transport, prefix, consistency, cursor, from_now=from_now)
        return _flatten(watch.changes, watch.stop)

    def lock(
        self,
        key: str,
        *,
        ttl: Duration = 30,
        wait: Duration = math.inf,
        holder: str = "locked",
        consistency: Consistency | None = None,
    ) -> AsyncLockContext:
        """Waits for a lock, and renews it until the block ends. Locks are not reentrant.

        Raises `TimeoutError` after `wait`, or `LockLost` on exit if the lock was lost.
        """
        return AsyncLockContext(self._transport, LockOptions(key, ttl, holder, consistency, wait))

    def elect(
        self,
        key: str,
        work: Callable[[Lock], Awaitable[object]] | None = None,
        *,
        ttl: Duration = 15,
        holder: str = "leader",
        consistency: Consistency | None = None,
    ) -> AsyncElection:
        """Campaigns in the running event loop.

        A task runs `work(lock)` for each term, and is cancelled when the term ends.
        """
        return AsyncElection(self._transport, LockOptions(key, ttl, holder, consistency), work)


def connect_async(
    addresses: str | Sequence[str] | None = None,
    *,
    token: str | None = None,
    ca_file: str | None = None,
    timeout: Duration = 4,
    attempt_timeout: Duration | None = None,
    consistency: Consistency | None = None,
    fail_fast: bool = True,
    cancel_on_close: bool = True,
) -> AsyncStore:
    """Like `connect()`, but for asyncio. It is not a coroutine and needs no running event loop."""
    from ._aiohttp import AsyncIo  # Imported lazily, so that blocking clients never load aiohttp.

    nodes = find_addresses(
        addresses, token, ca_file, environment() if addresses is None else os.environ
    )
    settings = Settings(nodes, timeout, attempt_timeout, consistency, fail_fast, cancel_on_close)
    return AsyncStore(Transport(settings, AsyncIo(), follows_tests=addresses is None))

"""The blocking client."""

import atexit
import functools
import inspect
import math
import os
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Concatenate, ParamSpec

from ._calls import Calls
from ._io import Coro, Signal, T, run_sync
from ._lock_contexts import LockContext
from ._locks import Campaign, Lock, LockOptions
from ._reads import Listing, ListOptions
from ._redirects import environment
from ._requests import Consistency, Duration
from ._responses import Entry
from ._settings import Settings, find_addresses
from ._transport import Transport
from ._watches import Change, Watch

P = ParamSpec("P")


def _blocking(
    call: Callable[Concatenate[Calls, P], Coro[T]],
) -> Callable[Concatenate["Store", P], T]:
    @functools.wraps(call)
    def method(self: "Store", /, *arguments: P.args, **options: P.kwargs) -> T:
        return run_sync(call(self._calls, *arguments, **options))

    # `unittest.mock` would follow `__wrapped__` and mistake the method for a coroutine.
    vars(method)["__signature__"] = inspect.signature(vars(method).pop("__wrapped__"))
    # Python shows this name in the TypeError for a bad argument.
    call.__qualname__ = call.__name__
    return method


def _flatten(
    next_page: Callable[[], Coro[Iterable[T] | None]], stop: Signal | None = None
) -> Generator[T, None, None]:
    try:
        while (page := run_sync(next_page())) is not None:
            yield from page
    finally:
        if stop:
            stop.set()


class Election(Campaign):
    """A candidate that campaigns until it is closed, or until the program exits."""

    def __init__(
        self, transport: Transport, options: LockOptions, work: Callable[[Lock], object] | None
    ) -> None:
        if inspect.iscoroutinefunction(work):
            raise TypeError("async work needs connect_async()")
        super().__init__(transport, options, work)
        atexit.register(self.close)
        self._stop.listen(lambda: atexit.unregister(self.close))

    def close(self) -> None:
        """Resigns and stops campaigning."""
        run_sync(self._close())

    def __enter__(self) -> "Election":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Store:
    """A thread-safe client for one cluster. Durations are in seconds, or a `timedelta`.

    Prefer `connect()`. This constructor has different defaults and ignores the environment.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        token: str | None = None,
        ca_file: str | None = None,
        timeout: Duration = 30,
        attempt_timeout: Duration | None = None,
        consistency: Consistency | None = "linearizable",
        fail_fast: bool = False,
        cancel_on_close: bool = False,
    ) -> None:
        if addresses is None:
            raise TypeError("Store needs addresses. Use connect() to find them automatically")
        nodes = find_addresses(addresses, token, ca_file, {})
        self._open(
            Settings(nodes, timeout, attempt_timeout, consistency, fail_fast, cancel_on_close)
        )

    def _open(self, settings: Settings, *, follows_tests: bool = False) -> None:
        from ._urllib3 import BlockingIo  # Imported lazily, so async clients never load urllib3.

        self._transport = Transport(settings, BlockingIo(), follows_tests=follows_tests)
        self._calls: Calls = Calls(self._transport)

    def __repr__(self) -> str:
        return f"<Store of {self._transport}>"

    def __enter__(self) -> "Store":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    close = _blocking(Calls.close)
    get = _blocking(Calls.get)
    exists = _blocking(Calls.exists)
    put = _blocking(Calls.put)
    delete = _blocking(Calls.delete)
    touch = _blocking(Calls.touch)
    add = _blocking(Calls.add)
    merge = _blocking(Calls.merge)
    swap = _blocking(Calls.swap)
    update = _blocking(Calls.update)
    get_many = _blocking(Calls.get_many)
    put_many = _blocking(Calls.put_many)
    delete_many = _blocking(Calls.delete_many)
    delete_prefix = _blocking(Calls.delete_prefix)
    mirror = _blocking(Calls.mirror)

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
    ) -> Iterator[Entry]:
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
    ) -> Iterator[str]:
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
    ) -> Generator[Change, None, None]:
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
    ) -> LockContext:
        """Waits for a lock, and renews it until the block ends. Locks are not reentrant.

        Raises `TimeoutError` after `wait`, or `LockLost` on exit if the lock was lost.
        """
        return LockContext(self._transport, LockOptions(key, ttl, holder, consistency, wait))

    def elect(
        self,
        key: str,
        work: Callable[[Lock], object] | None = None,
        *,
        ttl: Duration = 15,
        holder: str = "leader",
        consistency: Consistency | None = None,
    ) -> Election:
        """Campaigns in the background.

        A thread runs `work(lock)` for each term. It must return once `lock.held` is false.
        """
        return Election(self._transport, LockOptions(key, ttl, holder, consistency), work)


def connect(
    addresses: str | Sequence[str] | None = None,
    *,
    token: str | None = None,
    ca_file: str | None = None,
    timeout: Duration = 4,
    attempt_timeout: Duration | None = None,
    consistency: Consistency | None = None,
    fail_fast: bool = True,
    cancel_on_close: bool = True,
) -> Store:
    """Returns a client for the nodes in `A3_HOST`, or for `a3 dev` if that is not set.

    The client uses the nodes' default consistency level, and connects on first use.
    """
    nodes = find_addresses(
        addresses, token, ca_file, environment() if addresses is None else os.environ
    )
    settings = Settings(nodes, timeout, attempt_timeout, consistency, fail_fast, cancel_on_close)

    store = Store.__new__(Store)
    store._open(settings, follows_tests=addresses is None)
    return store

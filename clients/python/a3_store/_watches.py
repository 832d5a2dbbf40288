"""Watches, and the maps that follow them."""

import json
import math
import os
import time
from collections.abc import Callable, Generator, ItemsView, Iterator, Mapping, ValuesView
from dataclasses import dataclass
from typing import Literal

from . import _redirects
from ._clock import monotonic
from ._errors import StoreError, closed, log
from ._io import SILENCE_MAX, Job, Signal
from ._reads import Listing, read, read_many
from ._requests import LISTED, Consistency, Request, expect, level_of, target
from ._responses import Entry, Found, Response, Stream, key_of, sortable, split_events
from ._retries import backoff
from ._transport import Transport

# An event may come before a majority has its write. If the write fails, no read ever returns it.
# Reads end after these seconds.
ANNOUNCED_TIMEOUT = 10
# How many seconds a watch may take to reconnect before it counts as stale.
RECONNECT_TIME = 2
# More keys than these are read in a batch.
SINGLE_READS_MAX = 8


@dataclass(frozen=True)
class Change:
    """An event of a watch.

    `synced` has no key: it follows the events that report the current state.
    """

    kind: Literal["put", "delete", "synced"]
    key: str = ""
    value: bytes = b""
    version: str = ""


Updates = list[tuple[Change, Entry | None]]


@dataclass
class Announced:
    """An event whose version no read has returned yet."""

    version: str
    is_put: bool
    received_at: float
    read_at: float = 0


class Watch:
    def __init__(self, transport: Transport, prefix: str, level: Consistency | None = None) -> None:
        expect("the prefix", prefix, str)
        level_of(level, LISTED)
        self.transport, self.io, self.prefix, self.stop = (
            transport,
            transport.io,
            prefix,
            Signal(transport.closing),
        )
        self.fresh_until = -math.inf
        self.routes = self._first_routes = transport.routes
        """The cluster that is being watched."""
        self.known: dict[str, tuple[str, int]] = {}
        """The version of each reported key, and the hash of its value: after a restore, a version
        can repeat.
        """
        self._announced: dict[str, Announced] = {}
        self._cursor: str | None = None
        self._has_begun, self._failures, self._node = False, 0, transport.routes.usual
        # The connection.
        self._stream: Stream | None = None
        self._reading: Job[bytes] | None = None
        self._hang_up, self._received = Signal(), b""
        # The listing in progress, and the known keys that it has not had.
        self._listing: Listing | None = None
        self._missing: set[str] = set()

    async def changes(self) -> Iterator[Change] | None:
        """Waits for changes. Returns None once the watch is stopped."""
        updates = await self.updates()
        if self.transport.has_left_test(self._first_routes):
            self.stop.set()
        return (
            None if updates is None else (change for change, _ in updates if not self.stop.is_set)
        )

    async def current(self) -> dict[str, Entry]:
        """Returns the entries up to the first `synced`."""
        entries: dict[str, Entry] = {}
        try:
            while not self._has_begun:
                if (updates := await self.updates()) is None:
                    raise closed()
                _apply(updates, entries)
        except BaseException:
            self.stop.set()
            raise
        return entries

    async def updates(self) -> Updates | None:
        # A job, so that a silent node cannot delay the stop.
        job = self.io.spawn(self._advance(), self.stop)
        await self.io.wait(job, self.stop)
        return None if self.stop.is_set else job.result()

    async def _advance(self) -> Updates:
        updates: Updates = []
        while not (updates or self.stop.is_set):
            redirected = _redirects.next_change()
            if self.routes is not self.transport.routes:
                self._disconnect()
                self.routes, self._cursor, self._failures = self.transport.routes, None, 0
            try:
                if not self._stream:
                    await self._connect()
                elif self._listing:
                    updates = await self._list(self._listing)
                elif not (updates := await self._read_announced()):
                    await self._receive(self._stream, redirected)
            except StoreError as error:
                self.fresh_until = -math.inf
                self._disconnect()
                if error.status == 410:
                    self._cursor = None
                elif self.routes is self.transport.routes and not (
                    error.is_transient and self._has_begun
                ):
                    raise
        return updates

    async def _connect(self) -> None:
        if self._failures:
            await self.io.wait(self.stop, timeout=backoff(self._failures))
        path = target("/watch", prefix=self.prefix or None, cursor=self._cursor)
        request = Request(
            "GET",
            path,
            None,
            {"Accept": "text/event-stream", "Accept-Encoding": "identity"},
            is_stream=True,
        )
        self._stream = await self.transport.request(
            request, Response.events, stop=self.stop, node=self._node
        )
        self._hang_up, self._node = Signal(self.stop), request.answered_by or 0
        self._hang_up.listen(self._stream.close)
        if self._cursor is None:  # The watch has begun, so it reports all that the listing misses.
            self._listing, self._missing, self._announced = (
                Listing(self.transport, self.prefix, stop=self.stop),
                set(self.known),
                {},
            )

    def _disconnect(self) -> None:
        self._hang_up.set()
        self._stream, self._reading, self._received = None, None, b""
        self._node, self._failures = self.transport.routes.after(self._node), self._failures + 1
        self.fresh_until = min(self.fresh_until, monotonic() + RECONNECT_TIME)

    async def _list(self, listing: Listing) -> Updates:
        """Believes the listing even if its versions are older than the known ones: the cluster may
        be restored, or new.
        """
        if (entries := await listing.entries()) is not None:
            self._missing.difference_update(entry.key for entry in entries)
            return self._record({entry.key: (entry, entry.version) for entry in entries})
        updates = self._record(await self._read(sorted(self._missing)))
        self._listing, self._has_begun, self.fresh_until = (
            None,
            True,
            monotonic() + SILENCE_MAX,
        )
        return [*updates, (Change("synced"), None)]

    async def _receive(self, stream: Stream, redirected: Signal) -> None:
        """Waits for events, but only until the next read is due."""
        reading = self._reading = self._reading or self.io.spawn(stream.read(), self._hang_up)
        due = min((event.read_at for event in self._announced.values()), default=math.inf)
        await self.io.wait(reading, self.stop, redirected, timeout=due - monotonic())
        if not reading.is_set:
            return
        if reading.error or not reading.value:
            self._disconnect()
            return
        events, self._received = split_events(self._received + reading.value)
        for event in events:
            if event.get("event") == "gone":
                raise StoreError("the watch cannot continue", 410, "watch-gone")
            if event.get("event") in ("put", "delete", "expire"):
                data = json.loads(event["data"])
                key, version = key_of(data), sortable(data["version"])
                if self._is_news(key, version):
                    new = Announced(version, event["event"] == "put", monotonic())
                    newest = self._announced[key] = max(
                        new, self._announced.get(key, new), key=lambda event: event.version
                    )
                    newest.received_at, newest.read_at = new.received_at, 0
            self._cursor = event.get("id") or self._cursor
        self._reading, self._failures, self.fresh_until = (
            None,
            0,
            monotonic() + SILENCE_MAX + RECONNECT_TIME,
        )

    async def _read_announced(self) -> Updates:
        now = monotonic()
        found = await self._read(
            [key for key, event in self._announced.items() if event.read_at <= now]
        )
        for key, (entry, version) in found.items():
            event = self._announced[key]
            age = now - event.received_at
            if (
                sortable(version) >= event.version
                or not (event.is_put or entry)
                or age > ANNOUNCED_TIMEOUT
            ):
                del self._announced[key]
            event.read_at = monotonic() + min(0.005 + age / 2, 1)
        return self._record(
            {
                key: result
                for key, result in found.items()
                if not result[1] or self._is_news(key, sortable(result[1]))
            }
        )

    async def _read(self, keys: list[str]) -> dict[str, Found]:
        if len(keys) > SINGLE_READS_MAX:
            return await read_many(self.transport, keys, "quorum", self.stop)
        return {key: await read(self.transport, key, "quorum", stop=self.stop) for key in keys}

    def _is_news(self, key: str, version: str) -> bool:
        return key not in self.known or version > self.known[key][0]

    def _record(self, found: dict[str, Found]) -> Updates:
        """Returns the differences from the known state, and records them."""
        updates: Updates = []
        for key, (entry, version) in found.items():
            if entry and self.known.get(key) != (state := _state_of(entry)):
                self.known[key] = state
                updates.append((Change("put", key, entry.value, version), entry))
            elif not entry and key in self.known:
                del self.known[key]
                updates.append((Change("delete", key, version=version), None))
        return updates


def _state_of(entry: Entry) -> tuple[str, int]:
    return sortable(entry.version), hash(entry.value)


def _apply(updates: Updates, entries: dict[str, Entry]) -> None:
    for change, entry in updates:
        if entry:
            entries[change.key] = entry
        else:
            entries.pop(change.key, None)


class Done:
    """The result of a call that has nothing to wait for. Async code may await it nevertheless."""

    def __repr__(self) -> str:
        return "<done>"

    def __await__(self) -> Generator[None, None, None]:
        yield from ()


class Mirror(Mapping[str, Entry]):
    """A read-only map of whole keys to entries, which follows a prefix. A read sends no request."""

    def __init__(
        self, watch: Watch, entries: dict[str, Entry], on_change: Callable[[Change], object] | None
    ) -> None:
        self._entries, self._is_closed = entries, False
        self._on_change = on_change
        self._unreported: list[Change] = []
        # The cluster and the process of the last complete listing.
        self._routes, self._pid = watch.routes, os.getpid()
        # Until when the reads of a forked process wait for its first listing.
        self._fork_deadlines: dict[int, float] = {}
        self._start(watch)

    def __repr__(self) -> str:
        return f"<Mirror {self._watch.prefix!r} keys={len(self)} stale={self.stale}>"

    @property
    def stale(self) -> bool:
        """Whether the map is closed or has lost contact with the cluster.

        It then keeps its last entries.
        """
        is_hidden = self._current() is not self._entries
        return is_hidden or self._is_closed or monotonic() >= self._watch.fresh_until

    def close(self) -> Done:
        self._is_closed = True
        self._watch.stop.set()
        return Done()

    def __enter__(self) -> "Mirror":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __getitem__(self, key: str) -> Entry:
        return self._current()[key]

    def __len__(self) -> int:
        return len(self._current())

    # Loops get a copy, as the map changes in the background.
    def __iter__(self) -> Iterator[str]:
        return iter(self._current().copy())

    def items(self) -> ItemsView[str, Entry]:
        return self._current().copy().items()

    def values(self) -> ValuesView[Entry]:
        return self._current().copy().values()

    def _current(self) -> dict[str, Entry]:
        if self._is_closed:
            return self._entries
        if self._pid != os.getpid():
            self._catch_up_after_fork()
        # A test must not see the entries of another cluster.
        return self._entries if self._routes is self._watch.transport.routes else {}

    def _catch_up_after_fork(self) -> None:
        """A server may fork its workers long before they first read the mirror."""
        old, pid = self._watch, os.getpid()
        # Of a worker's threads, only one gets True from `forget`.
        if old.stop.is_inherited and old.stop.forget(self._end):
            watch = Watch(old.transport, old.prefix)
            watch.known = {key: _state_of(entry) for key, entry in self._entries.items()}
            self._start(watch)
        timeout = old.transport.settings.timeout if old.io.is_blocking else 0
        deadline = self._fork_deadlines.setdefault(pid, monotonic() + timeout)
        while self._pid != pid and monotonic() < deadline:
            time.sleep(0.002)

    def _start(self, watch: Watch) -> None:
        self._watch = watch
        watch.stop.listen(self._end)
        watch.io.spawn(self._follow(watch), watch.stop).listen(watch.stop.set)

    def _end(self) -> None:
        self._is_closed = True

    async def _follow(self, watch: Watch) -> None:
        last_code = None
        while not watch.stop.is_set:
            try:
                self._update(watch, await watch.updates() or [])
                last_code = None
            except StoreError as error:
                if error.code != last_code:
                    log.error("the mirror of %r is stale, and tries again: %s", watch.prefix, error)
                last_code = error.code
                await watch.io.wait(watch.stop, timeout=1)

    def _update(self, watch: Watch, updates: Updates) -> None:
        _apply(updates, self._entries)
        for change, _ in updates:
            if change.kind == "synced":
                self._routes, self._pid = watch.routes, os.getpid()
            elif self._on_change:
                self._unreported.append(change)
        # The callback may read the map, so it runs only once the map is readable.
        if self._on_change and (self._routes, self._pid) == (watch.routes, os.getpid()):
            changes, self._unreported = self._unreported, []
            for change in changes:
                try:
                    self._on_change(change)
                except Exception:  # noqa: BLE001 (It is logged.)
                    log.exception("on_change of the mirror of %r has failed", watch.prefix)

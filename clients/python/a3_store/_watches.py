"""Watches, and the mirrors built on them."""

import json
import math
import os
import time
from collections.abc import Callable, Generator, ItemsView, Iterator, Mapping, ValuesView
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from . import _redirects
from ._clock import monotonic
from ._errors import StoreError, closed_error, log
from ._io import STREAM_IDLE_TIMEOUT, Job, Signal
from ._reads import Listing, read, read_many
from ._requests import WATCH_LEVELS, Consistency, Request, check_level, check_type, target
from ._responses import Entry, ReadResult, Response, Stream, key_of, sortable, split_events
from ._retries import backoff
from ._transport import Transport

# An event can arrive before its write reaches a majority. If that write fails, no read will ever
# return it, so we stop trying after this many seconds.
PENDING_EVENT_TIMEOUT = 10
# How many seconds a watch may take to reconnect before it counts as stale.
RECONNECT_TIMEOUT = 2
# How many seconds `synced` waits for the stream's first cursor, which a proxy may be buffering.
FIRST_CURSOR_TIMEOUT = 1
# Above this many keys, one batch replaces the individual reads.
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
    expires_at: float | None = field(default=None, compare=False)
    """The expiry time of a `put`, like `time.time()`."""
    expired: bool = field(default=False, compare=False)
    """Whether a `delete` reports that the value has expired."""
    cursor: str | None = field(default=None, compare=False, repr=False)
    """Where another watch can resume after this event. None while the keys are being listed."""

    def text(self) -> str:
        return self.value.decode()

    def json(self) -> Any:
        return json.loads(self.value)


Updates = list[tuple[Change, Entry | None]]


@dataclass
class PendingEvent:
    """An event whose version no read has returned yet."""

    version: str
    is_put: bool
    received_at: float
    cursor_before: str | None
    """The stream's cursor before the first unreported event of this key."""
    read_at: float = 0


class Watch:
    def __init__(
        self,
        transport: Transport,
        prefix: str,
        level: Consistency | None = None,
        cursor: str | None = None,
        *,
        from_now: bool = False,
    ) -> None:
        check_type("the prefix", prefix, str)
        if cursor is not None:
            check_type("cursor", cursor, str)
        check_type("from_now", from_now, bool)
        check_level(level, WATCH_LEVELS)

        self.transport = transport
        self.io = transport.io
        self.prefix = prefix
        self.stop = Signal(transport.closing)
        self.fresh_until = -math.inf
        self.routes = transport.routes
        """The cluster that is being watched."""
        self._test = transport.current_test()
        self.known: dict[str, tuple[str, int]] = {}
        """The version and value hash of each reported key. A restore can reuse a version."""
        self._pending_events: dict[str, PendingEvent] = {}
        self._cursor = cursor or None
        self._is_resumed = bool(cursor)
        """Whether the watch continues from a cursor, and does not know the keys before it."""
        self._from_now = from_now
        self._is_opening = from_now
        """Whether a watch that lists no keys has yet to report `synced`."""
        self._has_synced = False

        # The current connection.
        self._node = transport.routes.default_node
        self._failures = 0
        self._stream: Stream | None = None
        self._read_job: Job[bytes] | None = None
        self._stop_stream = Signal()
        self._buffer = b""

        # The listing in progress, and the known keys that it has not returned yet.
        self._listing: Listing | None = None
        self._missing: set[str] = set()

    async def changes(self) -> Iterator[Change] | None:
        """Waits for changes. Returns None once the watch is stopped."""
        updates = await self.updates()
        if updates is None:
            return None
        return (change for change, _ in updates if not self.stop.is_set)

    async def current(self) -> dict[str, Entry]:
        """Returns the entries up to the first `synced`."""
        entries: dict[str, Entry] = {}
        try:
            while not self._has_synced:
                if (updates := await self.updates()) is None:
                    raise closed_error()
                _apply(updates, entries)
        except BaseException:
            self.stop.set()
            raise
        return entries

    async def updates(self) -> Updates | None:
        # Run this as a job, so that an unresponsive node cannot delay stopping the watch.
        job = self.io.spawn(self._advance(), self.stop)
        await self.io.wait(job, self.stop)
        if _redirects.has_ended(self._test):
            self.stop.set()
        return None if self.stop.is_set else job.result()

    async def _advance(self) -> Updates:
        updates: Updates = []
        while not (updates or self.stop.is_set):
            redirected = _redirects.next_change()
            if _redirects.has_ended(self._test):
                break
            if self.routes is not self.transport.routes:
                self._disconnect()
                self.routes = self.transport.routes
                self._cursor = None
                self._is_resumed = False
                self._is_opening = self._from_now
                self._pending_events = {}
                self._failures = 0

            try:
                if not self._stream:
                    await self._connect()
                elif self._is_opening:
                    updates = await self._open(self._stream, redirected)
                elif self._listing:
                    updates = await self._list(self._listing, self._stream, redirected)
                elif not (updates := await self._read_pending()):
                    await self._receive(self._stream, redirected)
            except StoreError as error:
                self.fresh_until = -math.inf
                self._disconnect()
                # A listing cannot tell a resumed watch which keys have been deleted.
                if error.status == 410 and not self._is_resumed:
                    self._cursor = None
                elif self.routes is self.transport.routes and not (
                    error.is_transient and self._has_synced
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
            {"Accept": "text/event-stream"},
            is_stream=True,
        )

        self._stream = await self.transport.request(
            request, Response.events, stop=self.stop, node=self._node
        )
        self._stop_stream = Signal(self.stop)
        self._node = request.answered_by or 0
        self._stop_stream.listen(self._stream.close)
        self._has_synced |= self._is_resumed

        # List only once the stream is open, so that it reports any change the listing misses.
        if self._cursor is None and not self._from_now:
            self._listing = Listing(self.transport, self.prefix, stop=self.stop)
            self._missing = set(self.known)
            self._pending_events = {}

    def _disconnect(self) -> None:
        self._stop_stream.set()
        self._stream = None
        self._read_job = None
        self._buffer = b""

        self._node = self.transport.routes.after(self._node)
        self._failures += 1
        self.fresh_until = min(self.fresh_until, monotonic() + RECONNECT_TIMEOUT)

    async def _open(self, stream: Stream, redirected: Signal) -> Updates:
        """Reports `synced` once there is a cursor, without which a reconnect would hide a gap."""
        if self._cursor is None:
            await self._receive(stream, redirected)
        if self._cursor is None:
            if not self._stream and self._failures > len(self.routes.addresses):
                raise StoreError("the watch received no events; is a proxy buffering them?")
            return []

        self._is_opening = False
        self._is_resumed = True
        self._has_synced = True
        return [(Change("synced", cursor=self._reported_cursor()), None)]

    async def _list(self, listing: Listing, stream: Stream, redirected: Signal) -> Updates:
        """Processes the next page of the listing.

        Even older versions are accepted, because the cluster may have been restored or replaced.
        """
        if (entries := await listing.entries()) is not None:
            self._missing.difference_update(entry.key for entry in entries)
            return self._record({entry.key: (entry, entry.version) for entry in entries})

        if self._cursor is None:
            await self._receive(stream, redirected, FIRST_CURSOR_TIMEOUT)

        updates = self._record(await self._read(sorted(self._missing)))
        self._listing = None
        self._has_synced = True
        self.fresh_until = monotonic() + STREAM_IDLE_TIMEOUT
        return [*updates, (Change("synced", cursor=self._reported_cursor()), None)]

    async def _receive(self, stream: Stream, redirected: Signal, timeout: float = math.inf) -> None:
        """Waits for events, but only until the next read is due."""
        read_job = self._read_job = self._read_job or self.io.spawn(
            stream.read(), self._stop_stream
        )
        next_read_at = min(
            (event.read_at for event in self._pending_events.values()), default=math.inf
        )
        timeout = min(timeout, next_read_at - monotonic())
        await self.io.wait(read_job, self.stop, redirected, timeout=timeout)
        if not read_job.is_set:
            return
        if read_job.error or not read_job.value:
            self._disconnect()
            return

        events, self._buffer = split_events(self._buffer + read_job.value)
        for event in events:
            if event.get("event") == "gone":
                raise StoreError("the watch cannot continue", 410, "watch-gone")
            if event.get("event") in ("put", "delete", "expire"):
                self._schedule_read(event)
            self._cursor = event.get("id") or self._cursor

        self._read_job = None
        if self._cursor:
            self._failures = 0
        self.fresh_until = monotonic() + STREAM_IDLE_TIMEOUT + RECONNECT_TIMEOUT

    def _schedule_read(self, event: dict[str, str]) -> None:
        data = json.loads(event["data"])
        key = key_of(data)
        version = data["version"]
        if not self._is_new(key, sortable(version)):
            return

        incoming = PendingEvent(version, event["event"] == "put", monotonic(), self._cursor)
        previous = self._pending_events.get(key, incoming)
        newest = previous if sortable(previous.version) > sortable(version) else incoming
        newest.received_at = incoming.received_at
        newest.cursor_before = previous.cursor_before
        newest.read_at = 0
        self._pending_events[key] = newest

    async def _read_pending(self) -> Updates:
        now = monotonic()
        earlier_cursor = self._reported_cursor()
        found = await self._read(
            [key for key, event in self._pending_events.items() if event.read_at <= now]
        )

        updates: Updates = []
        for key, (entry, version) in found.items():
            event = self._pending_events[key]
            age = now - event.received_at
            if (
                sortable(version) >= sortable(event.version)
                or not (event.is_put or entry)
                or age > PENDING_EVENT_TIMEOUT
            ):
                del self._pending_events[key]
                if self._is_resumed and not entry and key not in self.known:
                    updates += _deletion_of_unknown_key(key, event, version)
            event.read_at = monotonic() + min(0.005 + age / 2, 1)

        updates += self._record(
            {
                key: (entry, version)
                for key, (entry, version) in found.items()
                if not version or self._is_new(key, sortable(version))
            }
        )
        return _with_cursors(updates, earlier_cursor, self._reported_cursor())

    def _reported_cursor(self) -> str | None:
        """Returns the latest cursor that is before all pending events."""
        oldest = next(iter(self._pending_events.values()), None)
        return oldest.cursor_before if oldest else self._cursor

    async def _read(self, keys: list[str]) -> dict[str, ReadResult]:
        if len(keys) > SINGLE_READS_MAX:
            return await read_many(self.transport, keys, "quorum", self.stop)
        return {key: await read(self.transport, key, "quorum", stop=self.stop) for key in keys}

    def _is_new(self, key: str, version: str) -> bool:
        return key not in self.known or version > self.known[key][0]

    def _record(self, found: dict[str, ReadResult]) -> Updates:
        """Returns the differences from the known state, and records them."""
        updates: Updates = []
        for key, (entry, version) in found.items():
            if entry and self.known.get(key) != (state := _state_of(entry)):
                self.known[key] = state
                updates.append((Change("put", key, entry.value, version, entry.expires_at), entry))
            elif not entry and key in self.known:
                del self.known[key]
                updates.append((_deletion(key, version), None))
        return updates


def _deletion(key: str, version: str) -> Change:
    # The last number of a version is odd only in the tombstone of an expired value.
    expired = bool(version) and int(version[-1], 16) % 2 == 1
    return Change("delete", key, version=version, expired=expired)


def _deletion_of_unknown_key(key: str, event: PendingEvent, found_version: str) -> Updates:
    """Reports that a key has no value, because an earlier watch may have reported one."""
    if not event.is_put:
        return [(_deletion(key, event.version), None)]

    # A newer tombstone has an event of its own. An older one means that the put has failed.
    if found_version and sortable(found_version) < sortable(event.version):
        return [(_deletion(key, found_version), None)]
    return []


def _with_cursors(updates: Updates, before: str | None, after: str | None) -> Updates:
    """Gives only the last update the new cursor, because a caller may stop after any of them."""
    last = len(updates) - 1
    return [
        (replace(change, cursor=after if index == last else before), entry)
        for index, (change, entry) in enumerate(updates)
    ]


def _state_of(entry: Entry) -> tuple[str, int]:
    return sortable(entry.version), hash(entry.value)


def _apply(updates: Updates, entries: dict[str, Entry]) -> None:
    for change, entry in updates:
        if entry:
            entries[change.key] = entry
        else:
            entries.pop(change.key, None)


class Done:
    """An already completed result, which async code may await but does not have to."""

    def __repr__(self) -> str:
        return "<done>"

    def __await__(self) -> Generator[None, None, None]:
        yield from ()


class Mirror(Mapping[str, Entry]):
    """A live, read-only map of the entries under a prefix, by full key. Reads are local."""

    def __init__(
        self, watch: Watch, entries: dict[str, Entry], on_change: Callable[[Change], object] | None
    ) -> None:
        self._entries = entries
        self._is_closed = False
        self._on_change = on_change
        self._unreported: list[Change] = []
        # The cluster and process in which the last listing completed.
        self._routes, self._pid = watch.routes, os.getpid()
        # By process ID, when reads in a forked process stop waiting for its first listing.
        self._fork_deadlines: dict[int, float] = {}
        self._start(watch)

    def __repr__(self) -> str:
        return f"<Mirror {self._watch.prefix!r} keys={len(self)} stale={self.stale}>"

    @property
    def stale(self) -> bool:
        """Whether the map is closed or has lost contact with the cluster.

        A stale map keeps its last known entries.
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

    # Iterate over a copy, because the map changes in the background.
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
        """Restarts the watch in a forked worker, whose inherited entries may be long outdated."""
        old = self._watch
        pid = os.getpid()

        # `unlisten` returns True only once, so only one thread restarts the watch.
        if old.stop.is_inherited and old.stop.unlisten(self._mark_closed):
            watch = Watch(old.transport, old.prefix)
            watch.known = {key: _state_of(entry) for key, entry in self._entries.items()}
            self._start(watch)

        timeout = old.transport.settings.timeout if old.io.is_blocking else 0
        deadline = self._fork_deadlines.setdefault(pid, monotonic() + timeout)
        while self._pid != pid and monotonic() < deadline:
            time.sleep(0.002)

    def _start(self, watch: Watch) -> None:
        self._watch = watch
        watch.stop.listen(self._mark_closed)
        watch.io.spawn(self._follow(watch), watch.stop).listen(watch.stop.set)

    def _mark_closed(self) -> None:
        self._is_closed = True

    async def _follow(self, watch: Watch) -> None:
        last_code = None
        while not watch.stop.is_set:
            try:
                self._update(watch, await watch.updates() or [])
                last_code = None
            except StoreError as error:
                if error.code != last_code:
                    log.error("the mirror of %r is stale; retrying: %s", watch.prefix, error)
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
                    log.exception("on_change failed for the mirror of %r", watch.prefix)

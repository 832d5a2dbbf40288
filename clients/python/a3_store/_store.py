"""Operations on keys, locks and watches."""

import base64
import contextlib
import itertools
import json
import math
import threading
import time
import uuid
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal
from urllib.parse import quote

from ._transport import TIMEOUT_MAX, Response, StoreError, Transport, pause, target

Consistency = Literal["one", "quorum", "all", "linearizable"]
Ttl = float | Literal["keep", "none"] | None


@dataclass(frozen=True)
class Entry:
    """A key with its value. `expires_at` is a time like `time.time()`."""

    key: str
    value: bytes
    version: str
    content_type: str
    expires_at: float | None


@dataclass(frozen=True)
class Change:
    """An event of a watch. `synced` has no key: it follows the events that report the current state."""

    kind: Literal["put", "delete", "synced"]
    key: str = ""
    value: bytes = b""
    version: str = ""


class LockLost(StoreError):
    """The lock expired or was deleted before the work was done."""


class Lock:
    """An acquired lock."""

    def __init__(self, version: str, deadline: float) -> None:
        self.fence = _sortable(version)
        """The fencing token. The token of a later holder is greater, as text."""
        self._version, self._deadline = version, deadline

    @property
    def held(self) -> bool:
        return time.monotonic() < self._deadline


def _sortable(version: str) -> str:
    return "-".join(part.zfill(16) for part in version.split("-"))


def _path(key: str, ttl: Ttl = None, **query: object) -> str:
    duration = ttl if ttl is None or isinstance(ttl, str) else f"{math.ceil(ttl * 1000)}ms"
    return target("/kv/" + quote(key, safe="", errors="surrogateescape"), ttl=duration, **query)


def _bytes(value: bytes | str) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(memoryview(value))


def _condition(version: str | None) -> dict[str, str]:
    return {"If-None-Match": "*"} if version is None else {"If-Match": f'"{version}"'}


def _typed(content_type: str | None) -> dict[str, str]:
    return {"Content-Type": content_type} if content_type else {}


def _key_of(item: Mapping[str, Any]) -> str:
    return base64.b64decode(item["key_base64"]).decode(errors="surrogateescape") if "key_base64" in item else str(item["key"])


class Store:
    """A client of one cluster. Threads may share it. All durations are seconds.

    An address without a scheme uses HTTPS if there is a `token` or a `ca_file`. `timeout` limits a request with its retries.
    `consistency` is the level of `get`, `put` and `delete`. Below `linearizable`, a retried write may be applied twice.
    """

    def __init__(self, addresses: str | Sequence[str], *, token: str | None = None, ca_file: str | None = None,
                 timeout: float = 30, attempt_timeout: float = 3, consistency: Consistency = "linearizable") -> None:
        nodes = [address.strip() for address in addresses.split(",")] if isinstance(addresses, str) else addresses
        self._transport = Transport(nodes, token, ca_file, timeout, attempt_timeout)
        self._consistency = consistency

    def close(self) -> None:
        """Closes the idle connections."""
        self._transport.close()

    def get(self, key: str) -> Entry | None:
        """Returns None if the key has no value."""
        return self._read(key, self._consistency)[0]

    def put(self, key: str, value: bytes | str, *, ttl: Ttl = None, content_type: str | None = None) -> str:
        """Returns the new version."""
        return self._write("PUT", key, ttl, _bytes(value), _typed(content_type))

    def delete(self, key: str) -> None:
        self._write("DELETE", key, None, None, {})

    def list(self, prefix: str = "") -> Iterator[Entry]:
        """Yields the keys that begin with the prefix, in byte order. A listing is no snapshot."""
        cursor = None
        while True:
            path = target("/kv", prefix=prefix or None, values="true", limit=1000, cursor=cursor)
            page = json.loads(self._transport.request("GET", path).body)
            for item in page["items"]:
                if "value" in item or "value_base64" in item:
                    value = base64.b64decode(item["value_base64"]) if "value_base64" in item else item["value"].encode()
                    expires_at = item["expires_at_ms"] / 1000 if "expires_at_ms" in item else None
                    yield Entry(_key_of(item), value, item["version"], item["content_type"], expires_at)
                elif entry := self._read(_key_of(item), "quorum")[0]:  # The listing has met a damaged copy.
                    yield entry
            if not (cursor := page["next"]):
                return

    def add(self, key: str, amount: int = 1, *, min: int | None = None, max: int | None = None, ttl: float | None = None) -> int:
        """Adds to a counter once, and returns the sum. Raises `OutOfRange`. The `ttl` counts only if this creates the key."""
        return int(json.loads(self._once("PATCH", _path(key, ttl, add=amount, min=min, max=max)).body)["value"])

    def merge(self, key: str, patch: Mapping[str, Any]) -> Any:
        """Applies a JSON merge patch once, and returns the new JSON. After a retry, the JSON may include later changes."""
        body = json.dumps(dict(patch), allow_nan=False).encode()
        receipt = json.loads(self._once("PATCH", _path(key), body, _typed("application/merge-patch+json")).body)
        if "value" in receipt:
            return receipt["value"]
        try:  # The receipt of a repeat or of a large value has no JSON.
            entry = self._read(key, "linearizable")[0]
        except StoreError as error:
            error.may_be_applied = True
            raise
        return json.loads(entry.value) if entry else None

    def swap(self, key: str, version: str | None, value: bytes | str | None, *, ttl: Ttl = None,
             content_type: str | None = None) -> str | None:
        """Writes only if the key has this version, or with the version None, if it has no value. The value None deletes.

        Returns the new version, or None if the condition is false.
        """
        method, path, body = ("DELETE", _path(key), None) if value is None else ("PUT", _path(key, ttl), _bytes(value))
        response = self._once(method, path, body, {**_condition(version), **_typed(content_type)}, expected=[412])
        return None if response.status == 412 else response.version

    def update(self, key: str, change: Callable[[bytes | None], bytes | str], *, ttl: Ttl = "keep") -> bytes:
        """Stores `change(value)` and returns it. Calls `change` again if another client has written meanwhile."""
        deadline, attempt = time.monotonic() + self._transport.timeout, 0
        while True:
            entry = self._read(key, "linearizable")[0]
            value = _bytes(change(entry.value if entry else None))
            if self.swap(key, entry.version if entry else None, value, ttl=ttl, content_type=entry.content_type if entry else None):
                return value
            if time.monotonic() >= deadline:
                raise StoreError(f"other clients always wrote {key!r} first", 409, "conflict")
            pause(attempt)
            attempt += 1

    @contextlib.contextmanager
    def lock(self, key: str, *, ttl: float = 30, wait: float = math.inf, holder: str = "locked") -> Iterator[Lock]:
        """Waits for a lock, and renews it until the block ends. Raises TimeoutError after `wait`, and `LockLost` at the end."""
        lock, done = self._acquire(key, ttl, time.monotonic() + wait, holder), threading.Event()

        def keep() -> None:
            while lock.held and not done.wait(lock._deadline - time.monotonic() - ttl * 2 / 3):
                self._renew(key, lock, ttl)

        renewer = threading.Thread(target=keep, name=f"a3 lock {key}", daemon=True)
        renewer.start()
        try:
            yield lock
        finally:
            was_held = lock.held
            done.set()
            renewer.join()
            lock._deadline = -math.inf
            with contextlib.suppress(StoreError):  # The lock then expires.
                was_held &= self._once("DELETE", _path(key), None, _condition(lock._version), expected=[412], timeout=ttl).status != 412
        if not was_held:
            raise LockLost(f"the lock {key!r} was lost before the work was done", code="lock-lost")

    def watch(self, prefix: str = "") -> Generator[Change, None, None]:
        """Yields the current keys, `synced`, and then the changes. After a gap, it yields the differences and `synced` again."""
        known: dict[str, str] = {}
        cursor, deadline = None, time.monotonic() + self._transport.timeout
        for attempt in itertools.count():
            try:
                with contextlib.closing(self._transport.events(target("/watch", prefix=prefix or None, cursor=cursor))) as events:
                    is_synced = cursor is not None
                    for name, data, position in events:
                        if not is_synced:  # The watch has begun, so it reports all that the listing misses.
                            yield from self._sync(prefix, known)
                            is_synced, deadline = True, math.inf
                        if name in ("put", "delete", "expire"):
                            yield from self._follow(_key_of(data), data["version"], name == "put", known)
                        cursor = position or cursor
            except StoreError as error:
                if error.status == 410:
                    cursor = None
                elif not error.is_transient or time.monotonic() >= deadline:
                    raise
            pause(attempt)

    def _read(self, key: str, consistency: Consistency) -> tuple[Entry | None, str]:
        """Also returns the version, which may be that of a tombstone."""
        response = self._transport.request("GET", _path(key, consistency=consistency), expected=[404])
        entry = Entry(key, response.body, response.version, response.headers.get("Content-Type", ""), response.expires_at)
        return None if response.status == 404 else entry, response.version

    def _once(self, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] | None = None, *,
              expected: Sequence[int] = (), timeout: float = TIMEOUT_MAX) -> Response:
        named = {**(headers or {}), "Idempotency-Key": str(uuid.uuid4())}
        return self._transport.request(method, path, body, named, expected=expected, timeout=timeout)

    def _write(self, method: str, key: str, ttl: Ttl, body: bytes | None, headers: Mapping[str, str]) -> str:
        if self._consistency == "linearizable" or ttl == "keep":
            return self._once(method, _path(key, ttl), body, headers).version
        return self._transport.request(method, _path(key, ttl, consistency=self._consistency), body, headers).version

    def _acquire(self, key: str, ttl: float, deadline: float, holder: str) -> Lock:
        attempt = 0
        while True:
            begin = time.monotonic()
            if version := self.swap(key, None, holder, ttl=ttl):
                lock = Lock(version, begin + ttl)
                if time.monotonic() - begin > ttl / 3:  # Retries have used up much of the ttl.
                    self._renew(key, lock, ttl, timeout=ttl)
                if lock.held:
                    return lock
            if time.monotonic() >= deadline:
                raise TimeoutError(f"another client has the lock {key!r}")
            pause(attempt)
            attempt += 1

    def _renew(self, key: str, lock: Lock, ttl: float, timeout: float | None = None) -> None:
        begin = time.monotonic()
        try:
            response = self._once("PATCH", _path(key, ttl), None, _condition(lock._version), timeout=timeout or lock._deadline - begin)
            lock._version, lock._deadline = response.version, begin + ttl
        except StoreError:
            lock._deadline = -math.inf

    def _sync(self, prefix: str, known: dict[str, str]) -> Iterator[Change]:
        missing = set(known)
        for entry in self.list(prefix):
            missing.discard(entry.key)
            yield from _difference(entry.key, entry, entry.version, known)
        for key in sorted(missing):
            yield from _difference(key, *self._read(key, "quorum"), known)
        yield Change("synced")

    def _follow(self, key: str, version: str, is_put: bool, known: dict[str, str]) -> Iterator[Change]:
        if _sortable(version) <= known.get(key, ""):
            return
        # An event may come before a majority has its write. If the write fails, no read ever returns it.
        deadline = time.monotonic() + self._transport.attempt_timeout
        for attempt in itertools.count():
            is_last = time.monotonic() >= deadline
            entry, found = self._read(key, "quorum")
            if _sortable(found) >= _sortable(version) or not (is_put or entry) or is_last:
                break
            pause(attempt)
        yield from _difference(key, entry, found, known)


def _difference(key: str, entry: Entry | None, version: str, known: dict[str, str]) -> Iterator[Change]:
    """Yields the change from the known version of a key to this one, if there is any, and records it."""
    if version and _sortable(version) <= known.get(key, ""):
        return
    if entry:
        known[key] = _sortable(version)
        yield Change("put", key, entry.value, version)
    elif known.pop(key, None):
        yield Change("delete", key, version=version)

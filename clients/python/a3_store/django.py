"""A cache backend for Django, which can also store its sessions."""

import contextlib
import functools
import hashlib
import pickle
from collections.abc import Callable, Iterable
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from ._calls import Calls
from ._errors import ConditionFailed, StoreError, TooFewCopies, log, set_outcome
from ._io import Coro, T, run_sync
from ._requests import KEY_BYTES_MAX, TTL_MAX, Consistency
from ._store import Store, connect

SESSION_PREFIX = "django.contrib.sessions.cache"
DATABASE_SESSION_PREFIX = "django.contrib.sessions.cached_db"


@functools.cache
def _shared_store(addresses: str | None, **options: Any) -> Store:
    """Returns one client for all the cache objects that Django creates per thread or task.

    That way they share connections and agree on which nodes are down.
    """
    store = connect(addresses, **options)
    store._transport.final_errors = (TooFewCopies,)
    return store


def _is_session(key: object) -> bool:
    return str(key).startswith(SESSION_PREFIX)


def _skip_if_too_large(key: object, error: StoreError) -> None:
    """Ignores a "too large" error, unless it would lose a session. Re-raises all others."""
    is_only_copy = _is_session(key) and not str(key).startswith(DATABASE_SESSION_PREFIX)
    if error.status != 413 or is_only_copy:
        raise error
    log.warning("a value is too large for a3.store, so it is not cached: %s", error)


def _encode(value: object) -> bytes:
    """An integer is stored as a counter, so that `incr` is atomic."""
    return b"%d" % value if type(value) is int else pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _decode(value: bytes) -> Any:
    return pickle.loads(value) if value.startswith(pickle.PROTO) else int(value)


class Cache(BaseCache):
    """A Django cache backed by a3.store.

    `LOCATION` lists the addresses, and `OPTIONS` accepts `prefix` and the options of `connect()`.
    Both are optional. `close()` does nothing, because Django calls it after every request.
    """

    def __init__(self, location: str | Iterable[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        options = {
            name.lower(): value
            for name, value in params.get("OPTIONS", {}).items()
            if name not in ("MAX_ENTRIES", "CULL_FREQUENCY")
        }
        self._prefix: str = options.pop("prefix", "django/")
        self._store = _shared_store(
            (location if isinstance(location, str) else ",".join(location)) or None, **options
        )

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        entry = self._store.get(self._key(key, version))
        return _decode(entry.value) if entry else default

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return self._store.exists(self._key(key, version))

    def set(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        if (ttl := self._ttl(timeout)) == 0:
            self.delete(key, version)
        else:
            self._put(key, value, ttl, version)

    def _put(self, key: Any, value: Any, ttl: float | None, version: int | None) -> bool:
        name = self._key(key, version)
        encoded = _encode(value)
        try:
            if _is_session(key) and self._store.exists(name):
                self._replace_session(name, encoded, ttl)
            else:
                self._write(
                    lambda calls, level: calls.put(name, encoded, ttl=ttl, consistency=level)
                )
        except StoreError as error:
            _skip_if_too_large(key, error)
            self.delete(key, version)  # Otherwise reads would return the outdated value.
            return False
        return True

    def _replace_session(self, name: str, encoded: bytes, ttl: float | None) -> None:
        """Saves a session unless a logout deletes it meanwhile.

        Django checks that a session exists before it saves it. On a slow disk, however, seconds
        pass between that check and the write.
        """

        async def replace(calls: Calls) -> None:
            with contextlib.suppress(ConditionFailed):
                await calls.put(name, encoded, ttl=ttl, if_exists=True)

        def put_if_exists(_: StoreError) -> None:
            # The put would wait for this anyway, and the check must be as recent as possible.
            transport = self._store._transport
            run_sync(transport.routes.held_writes.wait_for_release([name], transport.io))
            if self._store.exists(name):
                self._store.put(name, encoded, ttl=ttl, consistency="quorum")

        self._with_fallback(replace, put_if_exists)

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        # Applications use `add` as a lock, so it must stay atomic. But nobody competes for the
        # random key of a new session.
        must_be_atomic = not _is_session(key)
        return self._add(key, value, self._ttl(timeout), version, must_be_atomic=must_be_atomic)

    def _add(
        self, key: Any, value: Any, ttl: float | None, version: int | None, *, must_be_atomic: bool
    ) -> bool:
        name = self._key(key, version)
        if ttl == 0:
            return not self._store.exists(name)

        encoded = _encode(value)

        async def create(calls: Calls) -> bool:
            return await calls.swap(name, None, encoded, ttl=ttl) is not None

        def put_if_absent(first_error: StoreError) -> bool:
            entry = self._store.get(name)
            # If the first try has stored the value, it may have reached only one replica.
            is_new = entry is None or (first_error.may_be_applied and entry.value == encoded)
            if is_new:
                self._store.put(name, encoded, ttl=ttl, consistency="quorum")
            return is_new

        try:
            if must_be_atomic:
                return run_sync(create(self._store._calls))
            return self._with_fallback(create, put_if_absent)
        except StoreError as error:
            _skip_if_too_large(key, error)
            return False

    def get_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        if entry := self._store.get(self._key(key, version)):
            return _decode(entry.value)

        value = default() if callable(default) else default
        is_new = self._add(key, value, self._ttl(timeout), version, must_be_atomic=False)
        return value if is_new else self.get(key, value, version)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        if (ttl := self._ttl(timeout)) == 0:
            return self.delete(key, version)
        return self._store.touch(self._key(key, version), ttl or "none") is not None

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        try:
            return self._store.add(self._key(key, version), delta, if_exists=True)
        except ConditionFailed:
            raise ValueError(f"Key '{key}' not found") from None

    def delete(self, key: Any, version: int | None = None) -> bool:
        name = self._key(key, version)
        # After a first try with an unknown outcome, it would be too late to find this out.
        had_value = self._store.exists(name)

        async def delete_if_exists(calls: Calls) -> bool:
            try:
                await calls.delete(name, if_exists=True)
            except ConditionFailed:
                return False
            return True

        def delete_at_quorum(_: StoreError) -> bool:
            self._store.delete(name, consistency="quorum")
            return had_value

        return self._with_fallback(delete_if_exists, delete_at_quorum)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self._key(key, version): key for key in keys}
        return {
            names[name]: _decode(entry.value) for name, entry in self._store.get_many(names).items()
        }

    def set_many(
        self, data: dict[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        if (ttl := self._ttl(timeout)) == 0:
            self.delete_many(data, version)
            return []

        values = {self._key(key, version): _encode(value) for key, value in data.items()}
        try:
            self._write(lambda calls, level: calls.put_many(values, ttl=ttl, consistency=level))
        except StoreError as error:
            if error.status != 413:
                raise
            # Some value is too large. Write them one by one and return the keys that failed.
            return [key for key, value in data.items() if not self._put(key, value, ttl, version)]
        return []

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        names = [self._key(key, version) for key in keys]
        self._write(lambda calls, level: calls._delete_many(names, level))

    def clear(self) -> None:
        self._write(lambda calls, level: calls.delete_prefix(self._prefix, consistency=level))

    # Django's defaults use separate reads and writes, so `aincr` would lose increments.
    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        return await sync_to_async(self.get_or_set)(key, default, timeout, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: dict[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)

    def _write(self, write: Callable[[Calls, Consistency], Coro[object]]) -> None:
        self._with_fallback(
            lambda calls: write(calls, "linearizable"),
            lambda _: run_sync(write(self._store._calls, "quorum")),
        )

    def _with_fallback(
        self, first_try: Callable[[Calls], Coro[T]], fallback: Callable[[StoreError], T]
    ) -> T:
        """Tries a linearizable write, and calls `fallback` with its error if that is transient.

        A linearizable write is applied once, so a late attempt cannot undo a logout. However, it
        needs several syncs on a majority of the home replicas, so one slow disk can hold it up.
        It gets the time of only one attempt, because a session stays valid until its delete ends.
        """
        transport = self._store._transport
        routes = transport.routes
        try:
            return run_sync(first_try(Calls(transport, has_fallback=True)))
        except StoreError as error:
            # A write that began in a test cluster must not continue on real data.
            if not error.is_transient or transport.routes is not routes:
                raise
            first_error = error

        try:
            return fallback(first_error)
        except StoreError as error:
            set_outcome(error, may_be_applied=error.may_be_applied or first_error.may_be_applied)
            raise

    def _key(self, key: Any, version: int | None) -> str:
        name = self._prefix + self.make_and_validate_key(key, version)
        raw = name.encode(errors="surrogateescape")
        return name if len(raw) <= KEY_BYTES_MAX else self._prefix + hashlib.sha256(raw).hexdigest()

    def _ttl(self, timeout: Any) -> float | None:
        """Returns the TTL in seconds: None to never expire, or 0 to expire immediately."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else min(max(float(seconds), 0), TTL_MAX)

"""A cache backend for Django, which can also store its sessions."""

import functools
import hashlib
import pickle
from collections.abc import Callable, Iterable
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from ._errors import ConditionFailed, StoreError, TooFewCopies, log
from ._io import run_sync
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


def _write(write: Callable[[Consistency], object]) -> None:
    """Prefers a linearizable write: it is applied once, so a late attempt cannot undo a logout."""
    try:
        write("linearizable")
    except TooFewCopies:
        write("quorum")


def _skip_if_too_large(key: object, error: StoreError) -> None:
    """Ignores a "too large" error, unless it would lose a session. Re-raises all others."""
    is_only_copy = str(key).startswith(SESSION_PREFIX) and not str(key).startswith(
        DATABASE_SESSION_PREFIX
    )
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
            _write(lambda level: self._store.put(name, encoded, ttl=ttl, consistency=level))
        except StoreError as error:
            _skip_if_too_large(key, error)
            self.delete(key, version)  # Otherwise reads would return the outdated value.
            return False
        return True

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        name = self._key(key, version)
        ttl = self._ttl(timeout)
        if ttl == 0:
            return not self._store.exists(name)

        try:
            return self._store.swap(name, None, _encode(value), ttl=ttl) is not None
        except TooFewCopies:
            # Applications use `add` as a lock, so it must stay atomic. But nobody competes for the
            # random key of a new session.
            if not str(key).startswith(SESSION_PREFIX):
                raise
        except StoreError as error:
            _skip_if_too_large(key, error)
            return False

        if is_new := not self._store.exists(name):
            self._store.put(name, _encode(value), ttl=ttl, consistency="quorum")
        return is_new

    def get_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        if entry := self._store.get(self._key(key, version)):
            return _decode(entry.value)

        value = default() if callable(default) else default
        try:
            return (
                value if self.add(key, value, timeout, version) else self.get(key, value, version)
            )
        except TooFewCopies:
            self.set(key, value, timeout, version)
            return value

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
        try:
            self._store.delete(name, if_exists=True)
        except ConditionFailed:
            return False
        except TooFewCopies:
            had_value = self._store.exists(name)
            self._store.delete(name, consistency="quorum")
            return had_value
        return True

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
            _write(lambda level: self._store.put_many(values, ttl=ttl, consistency=level))
        except StoreError as error:
            if error.status != 413:
                raise
            # Some value is too large. Write them one by one and return the keys that failed.
            return [key for key, value in data.items() if not self._put(key, value, ttl, version)]
        return []

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        names = [self._key(key, version) for key in keys]
        _write(lambda level: run_sync(self._store._calls._delete_many(names, level)))

    def clear(self) -> None:
        _write(lambda level: self._store.delete_prefix(self._prefix, consistency=level))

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

    def _key(self, key: Any, version: int | None) -> str:
        name = self._prefix + self.make_and_validate_key(key, version)
        raw = name.encode(errors="surrogateescape")
        return name if len(raw) <= KEY_BYTES_MAX else self._prefix + hashlib.sha256(raw).hexdigest()

    def _ttl(self, timeout: Any) -> float | None:
        """Returns the TTL in seconds: None to never expire, or 0 to expire immediately."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else min(max(float(seconds), 0), TTL_MAX)

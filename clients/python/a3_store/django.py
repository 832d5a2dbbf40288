"""A cache backend for Django, which can also store its sessions.

A request that started before a logout may save its session afterward. A conditional write prevents
that, but needs a majority of the replicas, and `cached_db` must be able to store a missing session.
So a logout also writes a marker under a second key, and any session that has a marker is ignored.
"""

import contextlib
import functools
import hashlib
import pickle
import time
from collections.abc import Callable, Iterable
from importlib import import_module
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import global_settings, settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.db import router

from . import _requests as requests
from ._calls import Calls
from ._deletion import Deletion
from ._errors import ConditionFailed, StoreError, TooFewCopies, log
from ._fallback import may_be_built_on, with_fallback
from ._io import Coro, run_sync
from ._reads import read
from ._requests import KEY_BYTES_MAX, TTL_MAX, Consistency
from ._responses import Entry
from ._retries import repeat_if_overtaken
from ._store import Store, connect

SESSION_PREFIX = "django.contrib.sessions.cache"
DATABASE_SESSION_PREFIX = "django.contrib.sessions.cached_db"
DAY = 86_400
# How long a request may take to save its session after a logout, at least. In seconds.
LATE_SAVE_SECONDS_MIN = 300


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


def _is_only_copy(key: object) -> bool:
    """Whether the key holds a session that Django does not also keep in its database."""
    return _is_session(key) and not str(key).startswith(DATABASE_SESSION_PREFIX)


def _is_in_database(key: object) -> bool:
    """Whether the key only caches a session that lives on, so that deleting it is no logout.

    A logout deletes the session's row first. If in doubt, this returns False.
    """
    if not str(key).startswith(DATABASE_SESSION_PREFIX):
        return False

    try:
        engine = import_module(settings.SESSION_ENGINE).SessionStore
        model = engine.get_model_class()
        prefix = getattr(engine, "cache_key_prefix", DATABASE_SESSION_PREFIX)

        # A read replica could still have the row.
        sessions = model._default_manager.using(router.db_for_write(model))
        return bool(sessions.filter(pk=str(key).removeprefix(prefix)).exists())
    except Exception:  # noqa: BLE001 - A logout must not depend on this lookup.
        return False


def _session_age() -> float:
    try:
        return float(settings.SESSION_COOKIE_AGE)
    except ImproperlyConfigured:  # The cache is used outside a project.
        return global_settings.SESSION_COOKIE_AGE


def _skip_if_too_large(key: object, error: StoreError) -> None:
    """Ignores a "too large" error, unless it would lose a session. Re-raises all others."""
    if error.status != 413 or _is_only_copy(key):
        raise error
    log.warning("a value is too large for a3.store, so it is not cached: %s", error)


def _encode(value: object) -> bytes:
    """An integer is stored as a counter, so that `incr` is atomic."""
    return b"%d" % value if type(value) is int else pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _is_counter(value: bytes) -> bool:
    return not value.startswith(pickle.PROTO)


def _decode(value: bytes) -> Any:
    return int(value) if _is_counter(value) else pickle.loads(value)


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
        if _is_session(key):
            entry = self._get_session(key, version)
        else:
            entry = self._store.get(self._key(key, version))
        return _decode(entry.value) if entry else default

    def has_key(self, key: Any, version: int | None = None) -> bool:
        if _is_session(key):
            return self._get_session(key, version) is not None
        return self._store.exists(self._key(key, version))

    def _get_session(self, key: Any, version: int | None) -> Entry | None:
        name = self._key(key, version)
        marker = self._logout_marker(key, version)
        found = self._store.get_many([name, marker])
        return None if marker in found else found.get(name)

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
            if _is_session(key):
                self._save_session(key, encoded, ttl, version)
            else:
                self._put_encoded(name, encoded, ttl)
        except StoreError as error:
            _skip_if_too_large(key, error)
            self._delete(name, attempts=1)  # Otherwise reads would return the outdated value.
            return False
        return True

    def _put_encoded(self, name: str, encoded: bytes, ttl: float | None) -> None:
        transport = self._store._transport
        request = requests.write("PUT", name, {"consistency": "linearizable"}, encoded, ttl=ttl)

        def send(calls: Calls) -> Coro[object]:
            return calls._write(request, {})

        def overwrite(_: StoreError) -> None:
            self._put_at_quorum(name, encoded, ttl)

        def fall_back(error: StoreError) -> None:
            # Overwriting a counter could undo an `incr`. That one has just reached a majority, so
            # a replay is likely to, and its idempotency key applies it only once.
            if _is_counter(encoded) and may_be_built_on(transport, request):
                with_fallback(transport, send, overwrite)
            else:
                overwrite(error)

        with_fallback(transport, send, fall_back)

    def _put_at_quorum(self, name: str, encoded: bytes, ttl: float | None) -> None:
        try:
            self._store.put(name, encoded, ttl=ttl, consistency="quorum")
        except StoreError as error:
            # This write or a concurrent one has been stored, and updated or deleted since.
            if error.code != "overtaken":
                raise

    def _save_session(
        self, key: Any, encoded: bytes, ttl: float | None, version: int | None
    ) -> None:
        """Saves a session, unless it has been deleted since Django checked that it exists."""
        name = self._key(key, version)
        transport = self._store._transport

        async def replace(calls: Calls) -> None:
            with contextlib.suppress(ConditionFailed):
                await calls.put(name, encoded, ttl=ttl, if_exists=True)

        def put_if_exists(_: StoreError) -> None:
            # The put would wait for this anyway, and the check must be as recent as possible.
            run_sync(transport.routes.held_writes.wait_for_release([name], transport.io))
            if self._store.exists(name):
                self._put_at_quorum(name, encoded, ttl)
                self._delete_if_logged_out(key, version)

        entry, stored_version = run_sync(read(transport, name, transport.settings.consistency))
        if entry:
            with_fallback(transport, replace, put_if_exists)
            return

        # `cached_db` refills the cache from its database, and a script may copy sessions here.
        was_deleted = bool(stored_version)
        if not (was_deleted and _is_only_copy(key)):
            self._put_encoded(name, encoded, ttl)
            self._delete_if_logged_out(key, version)

    def _delete_if_logged_out(self, key: Any, version: int | None) -> None:
        """Follows an unconditional save, which could otherwise outlive the logout's marker."""
        if self._store.exists(self._logout_marker(key, version)):
            name, calls = self._key(key, version), self._store._calls
            run_sync(repeat_if_overtaken(lambda: calls.delete(name, consistency="quorum")))

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        # Applications use `add` as a lock, so it must stay atomic. But nobody competes for the
        # random key of a new session.
        must_be_atomic = not _is_session(key)
        is_new = self._add(key, value, self._ttl(timeout), version, must_be_atomic=must_be_atomic)

        # An application may choose the key of a new session, and reuse one after a logout.
        if is_new and _is_session(key):
            marker = self._logout_marker(key, version)
            if self._store.exists(marker):
                self._store.delete(marker, consistency="quorum")
        return is_new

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
                self._put_at_quorum(name, encoded, ttl)
            return is_new

        try:
            if must_be_atomic:
                return run_sync(create(self._store._calls))
            return with_fallback(self._store._transport, create, put_if_absent)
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
        if not _is_session(key) or _is_in_database(key):
            # A race may have no winner in the fallback, so a stall must not lead to it.
            return self._delete(name, attempts=3)

        self._mark_logout(key, version)
        has_removed = self._delete(name, attempts=1)
        if not has_removed and self._store.exists(name):  # A concurrent save has replaced it.
            self._delete_if_logged_out(key, version)
        return has_removed

    def _delete(self, name: str, *, attempts: int) -> bool:
        """Returns True only if this call is known to be the one that removed the value.

        Applications rely on that to redeem a one-time token.
        """
        return Deletion(self._store, self._prefix, name, attempts=attempts).run()

    def _mark_logout(self, key: Any, version: int | None) -> None:
        # The marker must outlive a late save, in case its process dies before it sees the marker.
        entry = self._store.get(self._key(key, version))
        remaining = entry.expires_at - time.time() if entry and entry.expires_at else 0
        lifetime = max(remaining, _session_age())
        ttl = self._ttl(lifetime + min(max(lifetime, LATE_SAVE_SECONDS_MIN), DAY))

        try:
            self._store.put(self._logout_marker(key, version), b"1", ttl=ttl, consistency="quorum")
        except StoreError as error:
            # Full disks still accept the delete, and they reject a late save too.
            if error.status != 507:
                raise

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
            self._write(
                lambda calls, level: repeat_if_overtaken(
                    lambda: calls.put_many(values, ttl=ttl, consistency=level)
                )
            )
        except StoreError as error:
            if error.status != 413:
                raise
            # Some value is too large. Write them one by one and return the keys that failed.
            return [key for key, value in data.items() if not self._put(key, value, ttl, version)]
        return []

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        names = [self._key(key, version) for key in keys]
        self._write(lambda calls, level: calls._purge(names, level))

    def clear(self) -> None:
        # A plain delete may be applied twice, but a key that is written during the call may be
        # deleted anyway. So instead of using Paxos, the call outlasts its abandoned attempts.
        self._store.delete_prefix(self._prefix, consistency="quorum")

        transport = self._store._transport
        held_writes = transport.routes.held_writes
        run_sync(held_writes.wait_for_release(held_writes.held_keys(self._prefix), transport.io))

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
        with_fallback(
            self._store._transport,
            lambda calls: write(calls, "linearizable"),
            lambda _: run_sync(write(self._store._calls, "quorum")),
        )

    def _key(self, key: Any, version: int | None) -> str:
        name = self._prefix + self.make_and_validate_key(key, version)
        raw = name.encode(errors="surrogateescape")
        return name if len(raw) <= KEY_BYTES_MAX else self._prefix + hashlib.sha256(raw).hexdigest()

    def _logout_marker(self, key: Any, version: int | None) -> str:
        return self._key(f"{key}/ended", version)

    def _ttl(self, timeout: Any) -> float | None:
        """Returns the TTL in seconds: None to never expire, or 0 to expire immediately."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else min(max(float(seconds), 0), TTL_MAX)

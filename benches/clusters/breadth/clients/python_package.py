"""Reaches a3.store through the Python package, with its defaults, and through its Django cache."""

import contextlib

import a3_store
from a3_store.django import Cache

from ..stores import Store
from . import TIMEOUT_SECONDS, TTL_SECONDS, Client
from .contention import Turn, take_lock_in_turns


class PythonPackage(Client):
    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.client = a3_store.connect(store.addresses)

    def close(self) -> None:
        self.client.close()

    def put(self, key: str, value: bytes) -> None:
        self.client.put(key, value)

    def put_with_ttl(self, key: str, value: bytes) -> None:
        self.client.put(key, value, ttl=TTL_SECONDS)

    def touch(self, key: str) -> None:
        self.client.touch(key, TTL_SECONDS)

    def get(self, key: str) -> bytes | None:
        entry = self.client.get(key)
        return entry.value if entry else None

    def exists(self, key: str) -> bool:
        return self.client.exists(key)

    def delete(self, key: str) -> None:
        self.client.delete(key)

    def create(self, key: str, value: bytes) -> None:
        self.client.put(key, value, if_absent=True)

    def swap(self, key: str, version: str, value: bytes) -> None:
        self.client.swap(key, version, value)

    def add(self, key: str) -> int:
        return self.client.add(key)

    def merge(self, key: str, patch: dict[str, int]) -> None:
        self.client.merge(key, patch)

    def put_many(self, entries: dict[str, bytes]) -> None:
        self.client.put_many(entries)

    def get_many(self, keys: list[str]) -> dict[str, bytes]:
        return {key: entry.value for key, entry in self.client.get_many(keys).items()}

    def delete_many(self, keys: list[str]) -> None:
        self.client.delete_many(keys)

    def delete_prefix(self, prefix: str) -> None:
        self.client.delete_prefix(prefix)

    def entries(self, prefix: str) -> dict[str, bytes]:
        return {entry.key: entry.value for entry in self.client.list(prefix)}

    def latest(self, prefix: str, count: int) -> list[bytes]:
        return [entry.value for entry in self.client.list(prefix, reverse=True, limit=count)]

    def keys(self, prefix: str) -> list[str]:
        return list(self.client.keys(prefix))

    def mirror(self, prefix: str) -> dict[str, bytes]:
        with contextlib.closing(self.client.mirror(prefix)) as mirror:
            return {key: entry.value for key, entry in mirror.items()}

    def watch(self, prefix: str) -> None:
        self.changes = self.client.watch(prefix)
        next(self.changes)  # The prefix is empty, so this is the `synced` marker.

    def unwatch(self) -> None:
        self.changes.close()

    def put_and_await_change(self, key: str, value: bytes) -> bytes | None:
        self.put(key, value)
        return next(self.changes).value

    def lock_and_unlock(self, key: str) -> str:
        with self.client.lock(key) as lock:
            return lock.fence

    def contend(self, key: str, waiters: int, queue_seconds: float, hold_seconds: float) -> list[Turn]:
        with contextlib.ExitStack() as stack:
            clients = [stack.enter_context(a3_store.connect(self.store.addresses)) for _ in range(1 + waiters)]
            return take_lock_in_turns([client.lock(key, wait=TIMEOUT_SECONDS) for client in clients], queue_seconds, hold_seconds)


class DjangoCache(Client):
    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.use_prefix("django/")

    def use_prefix(self, prefix: str) -> None:
        self.cache = Cache(self.store.addresses, {"TIMEOUT": TTL_SECONDS, "OPTIONS": {"prefix": prefix}})

    def put(self, key: str, value: bytes) -> None:
        self.cache.set(key, value)

    def get(self, key: str) -> object:
        return self.cache.get(key)

    def delete(self, key: str) -> None:
        self.cache.delete(key)

    def put_many(self, entries: dict[str, bytes]) -> None:
        self.cache.set_many(entries)

    def get_many(self, keys: list[str]) -> dict[str, bytes]:
        return self.cache.get_many(keys)

    def delete_many(self, keys: list[str]) -> None:
        self.cache.delete_many(keys)

    def clear(self) -> None:
        self.cache.clear()

"""Swaps without taking the lock."""

from a3_store import Store


def publish(store: Store, key: str, text: str) -> None:
    entry = store.get(key, consistency="linearizable")
    store.swap(key, entry.version if entry else None, text)


def read(store: Store, key: str) -> str | None:
    entry = store.get(key, consistency="linearizable")
    return entry.text() if entry else None

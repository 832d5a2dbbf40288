"""Hopes that no pause outlasts the lock."""

from a3_store import Store


def publish(store: Store, key: str, text: str) -> None:
    with store.lock(f"locks/{key}", ttl=3600) as lock:
        if lock.held:
            store.put(key, text)


def read(store: Store, key: str) -> str | None:
    entry = store.get(key, consistency="linearizable")
    return entry.text() if entry else None

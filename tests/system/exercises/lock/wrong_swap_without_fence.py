"""Swaps whatever it reads, which may be the report of a later holder."""

from a3_store import Store


def publish(store: Store, key: str, text: str) -> None:
    with store.lock(f"locks/{key}", ttl=3) as lock:
        if lock.held:
            entry = store.get(key, consistency="linearizable")
            store.swap(key, entry.version if entry else None, text)


def read(store: Store, key: str) -> str | None:
    entry = store.get(key, consistency="linearizable")
    return entry.text() if entry else None

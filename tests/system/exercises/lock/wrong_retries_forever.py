"""Retries a failed swap with the same outdated version."""

from a3_store import Store


def publish(store: Store, key: str, text: str) -> None:
    with store.lock(f"locks/{key}", ttl=3) as lock:
        entry = store.get(key, consistency="linearizable")
        if lock.held:
            while not store.swap(key, entry.version if entry else None, text):
                pass


def read(store: Store, key: str) -> str | None:
    entry = store.get(key, consistency="linearizable")
    return entry.text() if entry else None

"""Asks the store whether the lock still exists before it writes."""

from a3_store import Store


def publish(store: Store, key: str, text: str) -> None:
    with store.lock(f"locks/{key}", ttl=3) as lock:
        if store.exists(f"locks/{key}", consistency="linearizable") and lock.held:
            store.put(key, text)


def read(store: Store, key: str) -> str | None:
    entry = store.get(key, consistency="linearizable")
    return entry.text() if entry else None

"""Workers take turns to publish a report. None may overwrite the report of a later lock holder."""

from a3_store import Store


def publish(store: Store, key: str, text: str) -> None:
    # The lock is a lease: the client renews it, and it expires if the worker goes silent.
    with store.lock(f"locks/{key}", ttl=3) as lock:
        if lock.held:
            store.put(key, text)


def read(store: Store, key: str) -> str | None:
    entry = store.get(key, consistency="linearizable")
    return entry.text() if entry else None

"""Updates the fencing token atomically, but separately from the report."""

from a3_store import Store


def publish(store: Store, key: str, text: str) -> None:
    with store.lock(f"locks/{key}", ttl=3) as lock:
        entry = store.get(f"fences/{key}", consistency="linearizable")
        if entry and entry.text() > lock.fence:
            return
        if store.swap(f"fences/{key}", entry.version if entry else None, lock.fence):
            store.put(key, text)


def read(store: Store, key: str) -> str | None:
    entry = store.get(key, consistency="linearizable")
    return entry.text() if entry else None

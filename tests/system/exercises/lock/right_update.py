"""Lets `update` keep the report with the greater fencing token."""

from a3_store import Store


def publish(store: Store, key: str, text: str) -> None:
    with store.lock(f"locks/{key}", ttl=3) as lock:
        report = f"{lock.fence} {text}".encode()
        store.update(key, lambda current: max(current or b"", report))


def read(store: Store, key: str) -> str | None:
    entry = store.get(key, consistency="linearizable")
    return entry.text().partition(" ")[2] if entry else None

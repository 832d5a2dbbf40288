"""Stores each report under its fencing token, and reads the last one."""

from a3_store import Store


def publish(store: Store, key: str, text: str) -> None:
    with store.lock(f"locks/{key}", ttl=3) as lock:
        store.put(f"{key}/{lock.fence}", text)


def read(store: Store, key: str) -> str | None:
    reports = list(store.list(f"{key}/"))
    return reports[-1].text() if reports else None

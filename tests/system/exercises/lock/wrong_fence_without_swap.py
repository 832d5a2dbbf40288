"""Compares the fencing tokens, but writes unconditionally."""

from a3_store import Store


def publish(store: Store, key: str, text: str) -> None:
    with store.lock(f"locks/{key}", ttl=3) as lock:
        entry = store.get(key, consistency="linearizable")
        if not entry or entry.json()["fence"] < lock.fence:
            store.put(key, json={"fence": lock.fence, "text": text})


def read(store: Store, key: str) -> str | None:
    entry = store.get(key, consistency="linearizable")
    return entry.json()["text"] if entry else None

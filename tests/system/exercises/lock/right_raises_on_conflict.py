"""Gives up after a failed swap, and tells its caller so."""

import json

from a3_store import Store


def publish(store: Store, key: str, text: str) -> None:
    with store.lock(f"locks/{key}", ttl=3) as lock:
        entry = store.get(key, consistency="linearizable")
        if not entry or entry.json()["fence"] < lock.fence:
            report = json.dumps({"fence": lock.fence, "text": text})
            if not store.swap(key, entry.version if entry else None, report):
                raise RuntimeError("another worker has published")


def read(store: Store, key: str) -> str | None:
    entry = store.get(key, consistency="linearizable")
    return entry.json()["text"] if entry else None

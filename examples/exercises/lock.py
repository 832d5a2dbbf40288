"""Workers take turns to publish a report. None may overwrite the report of a later lock holder."""

from a3_store import Store


def publish(store: Store, text: str) -> None:
    # The lock is a lease: the client renews it, and it expires if the worker goes silent.
    with store.lock("locks/report", ttl=3) as lock:
        if lock.held:
            store.put("report", text)


def read(store: Store) -> str | None:
    entry = store.get("report", consistency="linearizable")
    return entry.text() if entry else None

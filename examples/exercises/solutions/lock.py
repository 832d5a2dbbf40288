"""Workers take turns to publish a report. None may overwrite the report of a later lock holder."""

import json

from a3_store import Store


def publish(store: Store, key: str, text: str) -> None:
    with store.lock(f"locks/{key}", ttl=3) as lock:
        while True:
            # The report carries the fencing token of its writer. Later holders have greater ones.
            entry = store.get(key, consistency="linearizable")
            if entry and entry.json()["fence"] > lock.fence:
                return
            # The worker can pause here, too. The swap fails if the report has changed meanwhile.
            report = json.dumps({"text": text, "fence": lock.fence})
            if store.swap(key, entry.version if entry else None, report):
                return


def read(store: Store, key: str) -> str | None:
    entry = store.get(key, consistency="linearizable")
    return entry.json()["text"] if entry else None

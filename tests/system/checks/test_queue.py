"""The recipe for queues in docs/api/listings.md, with eight producers."""

import json
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import Client, Cluster, Node, note, path_of

PRODUCERS = 8
ENTRIES_PER_PRODUCER = 150


def new_key() -> str:
    return f"jobs/{time.time_ns():020}-{uuid.uuid4()}"


def produce(node: Node, first_write_may_start: threading.Event | None) -> list[str]:
    client = Client(node.http)
    keys = []
    for _ in range(ENTRIES_PER_PRODUCER):
        keys.append(new_key())
        if first_write_may_start:
            assert first_write_may_start.wait(60)
        assert client.ask("PUT", path_of(keys[-1]), "job").ok
    return keys


class Consumer:
    def __init__(self, node: Node) -> None:
        self.client = Client(node.http)
        self.processed: list[str] = []
        self.last_key = ""

    def drain(self, *, from_beginning: bool) -> None:
        position = f"&after={self.last_key}" if self.last_key and not from_beginning else ""
        while True:
            page = self.client.ask("GET", f"/kv?prefix=jobs/{position}").json()
            if keys := [item["key"] for item in page["items"]]:
                self.process(keys)

            if not page["next"]:
                return
            position = f"&cursor={page['next']}"

    def process(self, keys: list[str]) -> None:
        self.processed += keys
        self.last_key = max(self.last_key, *keys)

        # One request for all deletes lets the consumer keep up with the writes that are in flight.
        batch = json.dumps({"ops": [{"op": "delete", "key": key} for key in keys]})
        assert self.client.ask("POST", "/batch", batch, {"Content-Type": "application/json"}).ok


def missed_entries(restart_interval: int | None) -> set[str]:
    """Runs a consumer that lists from the beginning once in this many rounds, or never."""
    with Cluster() as cluster, ThreadPoolExecutor(PRODUCERS) as pool:
        consumer = Consumer(cluster.nodes[0])
        # One write is slow: it arrives only after the consumer has processed a later key.
        is_overtaken = threading.Event()
        slow = pool.submit(produce, cluster.nodes[0], is_overtaken)
        others = [pool.submit(produce, cluster.nodes[number % 3], None) for number in range(1, PRODUCERS)]
        producers = [slow, *others]

        is_last_cycle = False
        while not is_last_cycle:
            is_last_cycle = all(producer.done() for producer in producers)
            for number in range(restart_interval or 1):
                consumer.drain(from_beginning=bool(restart_interval) and number == 0)
            if len(consumer.processed) > ENTRIES_PER_PRODUCER or all(other.done() for other in others):
                is_overtaken.set()

        return {key for producer in producers for key in producer.result()} - set(consumer.processed)


@pytest.mark.parametrize("restart_interval", [1, 10])
def test_recipe(restart_interval: int) -> None:
    """A consumer loses no entry if it lists from the beginning, either always or now and then."""
    assert missed_entries(restart_interval) == set()


def test_after_alone() -> None:
    """A consumer that always continues after its last key loses entries."""
    missed = missed_entries(None)

    note(f"{len(missed)} of {PRODUCERS * ENTRIES_PER_PRODUCER} entries were never seen")
    assert missed

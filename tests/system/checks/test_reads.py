"""Three nodes never read below an acknowledged version, even while a hint moves between them."""

import json
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import Cluster, Node, check, healthy, wait_until

KEYS_PER_ROUND = 8
ROUNDS = 10


def keys_stored_on(cluster: Cluster, homes: set[str]) -> list[str]:
    keys = []
    for key in (f"key-{number}" for number in range(1000)):
        if set(cluster.nodes[0].ask("GET", f"/cluster/placement?key={key}").json()["home_replicas"]) == homes:
            keys.append(key)
        if len(keys) == KEYS_PER_ROUND:
            break
    return keys


def read_alone(node: Node, key: str) -> tuple[int, str | None]:
    answer = node.get(key)
    return answer.status, answer.body.decode() if answer.ok else None


def read_in_batch(node: Node, key: str) -> tuple[int, str | None]:
    result, = node.ask("POST", "/batch", json.dumps({"ops": [{"op": "get", "key": key}]})).json()["results"]
    return result["status"], result.get("record", {}).get("value")


@pytest.mark.parametrize("pause_seconds", [0.1, 0.4, 2])
def test_moving_hint(pause_seconds: float) -> None:
    """One replica is paused during the writes, and the other one during the reads that follow at once."""
    with Cluster() as cluster, ThreadPoolExecutor(KEYS_PER_ROUND) as pool:
        first, second, _ = cluster.nodes
        keys = keys_stored_on(cluster, {first.name, second.name})
        readers = [read_alone, read_in_batch] * (len(keys) // 2)

        def pause(node: Node) -> threading.Timer:
            node.send(signal.SIGSTOP)
            resumption = threading.Timer(pause_seconds, node.send, [signal.SIGCONT])
            resumption.start()
            return resumption

        def write(key: str, value: str | None) -> bool:
            return bool((second.put(key, value) if value else second.delete(key)).ok)

        wrong_results = []
        for number in range(ROUNDS):
            value = None if number % 3 == 2 else f"value-{number}"
            expected = (200, value) if value else (404, None)

            resumption = pause(first)
            assert all(pool.map(write, keys, [value] * len(keys)))
            resumption.join()

            resumption = pause(second)
            results = pool.map(lambda read, key: read(first, key), readers, keys)
            wrong_results += [(result, expected) for result in results if result != expected]
            resumption.join()
            wait_until("the cluster has recovered", lambda: all(map(healthy, cluster.nodes)), 60)

        check(not wrong_results, f"{len(wrong_results)} of {ROUNDS * len(keys)} reads missed the last write {wrong_results[:3] or ''}")

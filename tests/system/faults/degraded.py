"""Nodes with lost files, full prefixes, slow clients and slow links."""

import argparse
import contextlib
import json
import os
import shutil
import signal
import socket
from concurrent.futures import ThreadPoolExecutor

from cluster import Cluster, Node, check, path_of, wait_until

from .clocks import Skewed
from .healing import in_step
from .jobs import SETTING, on_disks, status_of
from .relay import relays
from .shares import MIB, connections, heap_below


def batch(node: Node, operations: list[dict[str, object]], **query: str) -> list[dict[str, object]]:
    path = "/batch?" + "&".join(f"{name}={value}" for name, value in query.items())
    results = node.ask("POST", path, json.dumps({"ops": operations}), timeout=60).json()["results"]
    assert all(result["status"] < 300 for result in results), [result for result in results if result["status"] >= 300][:1]
    return [result["receipt"] for result in results]


def delete_many(node: Node, count: int) -> None:
    for first in range(0, count, 1000):
        batch(node, [{"op": "delete", "key": f"queue/{n:06}"} for n in range(first, first + 1000)])


def lost_files(_options: argparse.Namespace) -> None:
    """A node whose directory is deleted, or whose database or log is replaced, stops acknowledging writes."""
    for name in ("", "a3.db", "a3.db-wal"):
        with Cluster(rf=3) as cluster:
            first, _, victim = cluster.nodes
            path = os.path.join(victim.data, name)
            os.replace(shutil.copy(path, f"{path}.copy"), path) if name else shutil.rmtree(path)
            wait_until("the cluster is not healthy", lambda at=first: at.ask("GET", "/cluster/health").json()["status"] != "healthy", 20)
            check(not first.put("k", b"v", consistency="all").ok and "deleted or replaced" in victim.tail(), f"{path}: the node stops")


def lost_log(_options: argparse.Namespace) -> None:
    """A single node whose write-ahead log is deleted under load stops, and restarts with all acknowledged keys."""
    with Cluster(count=1, rf=1) as cluster:
        node = cluster.nodes[0]
        keys = [f"before/{n}" for n in range(100)]
        assert all(node.put(key, b"v").ok for key in keys)

        def write_until_exit() -> bool:
            key = f"after/{len(keys)}"
            if node.put(key, b"v").ok:
                keys.append(key)
            return node.process.poll() is not None

        os.remove(os.path.join(node.data, "a3.db-wal"))
        wait_until("the node stops", write_until_exit, 60)
        cluster.start()

        check(all(node.get(key).body == b"v" for key in keys), f"all {len(keys)} acknowledged keys survive the restart")


def slow_transfers(_options: argparse.Namespace) -> None:
    """Slow downloads and uploads of huge values do not make ordinary requests fail, even from the same address."""
    for memory, size in ((1024, 60 * MIB), (256, 30 * MIB)):
        with Cluster(MEMORY_BYTES_MAX=f"{memory}MiB", VALUE_BYTES_MAX=str(size)) as cluster, heap_below(cluster.nodes, memory):
            node = cluster.nodes[0]
            batch(node, [{"op": "put", "key": f"small/{n}", "value": "v"} for n in range(200)])
            assert node.ask("PUT", "/kv/huge", bytes(size), timeout=120).ok
            with connections(node, 4, "GET /kv/huge HTTP/1.1\r\nHost: localhost\r\n\r\n"), contextlib.ExitStack() as uploads:
                for _ in range(3):
                    upload = uploads.enter_context(socket.create_connection(("127.0.0.1", node.http), timeout=3))
                    with contextlib.suppress(TimeoutError):
                        upload.sendall(b"PUT /kv/up HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % size + bytes(size - 1))
                requests = [("PUT", "/kv/usual", bytes(MIB)), ("GET", "/kv/usual"), ("GET", "/kv?prefix=small/&values=true&limit=200")]
                answers = [node.ask(*request) for request in requests * 10]
                check(all(answer.ok for answer in answers), f"{memory} MiB: all succeed {[one for one in answers if not one.ok][:1]}")


def full_prefix(_options: argparse.Namespace) -> None:
    """When unequal disks reach PREFIX_DISK_MAX, retries and reads succeed, and the replicas converge or `a3 status` explains why not."""
    with on_disks(48, 48, 32) as cluster:
        node = cluster.start().nodes[0]
        idempotent_writes = [(f"cache/named-{n}", bytes(2000), {"Idempotency-Key": "once"}) for n in range(20)]
        assert all(node.put(*write).ok for write in idempotent_writes)
        stored = [key for n in range(600) if node.put(key := f"cache/{n}", os.urandom(100_000)).ok]
        assert any(not node.put(f"cache/rest-{n}", bytes(2000)).ok for n in range(5000))
        check({node.put(*write).status for write in idempotent_writes} == {201}, "each retry returns the original result")
        statuses = [other.get(key).status for key in stored for other in cluster.nodes]
        check(set(statuses) == {200}, f"{statuses.count(200)} of {len(statuses)} reads succeed")
        wait_until("the replicas converge or a3 status says why not", lambda: in_step(node) or SETTING in status_of(node), 60, every=0.5)


def hinted_queue(options: argparse.Namespace) -> None:
    """Listing the head of a queue past many deleted keys stays cheap while hints are pending."""
    with contextlib.closing(Cluster(rf=3, ANTI_ENTROPY_INTERVAL="1h")) as cluster:
        links, node = relays(cluster), cluster.start().nodes[0]
        delete_many(node, options.keys // 10)
        node.put("queue/head", b"v", consistency="all")

        def cost() -> int:
            before = sum(link.passed_bytes for link in links)
            assert [item["key"] for item in node.ask("GET", "/kv?prefix=queue/&limit=1&timeout=10s").json()["items"]] == ["queue/head"]
            return sum(link.passed_bytes for link in links) - before

        healthy = cost()
        cluster.nodes[2].send(signal.SIGSTOP)
        for other in cluster.nodes[:2]:
            wait_until("a hint is stored", lambda other=other: other.put(f"queue/tail-{other.name}", b"v").ok and other.hints(), 30)
        check((hinted := cost()) < 2 * healthy, f"the listing causes {hinted} bytes of mesh traffic with hints, and {healthy} without")


def far_batch(_options: argparse.Namespace) -> None:
    """With 25 ms of latency between nodes, concurrent batches of 100 increments of one key are each applied in order."""
    with contextlib.closing(Cluster(rf=3)) as cluster, ThreadPoolExecutor() as pool:
        for link in relays(cluster):
            link.round_trip = 0.05
        for node in cluster.start().nodes * 30:  # Until the nodes have learned the delay, they disagree on the proposer.
            node.put("warm-up", b"", consistency="all")
        additions: list[dict[str, object]] = [{"op": "add", "key": "n", "add": 1}] * 100
        receipts = pool.map(lambda node: batch(node, additions, timeout="8s"), cluster.nodes)
        sums = [[int(str(receipt["value"])) for receipt in of_node] for of_node in receipts]
        check(all(one == sorted(one) for one in sums) and cluster.nodes[0].ask("GET", path_of("n")).body == b"300", "the total is 300")
        first, second, _ = cluster.nodes[0].ask("GET", "/cluster/placement?key=n").json()["home_replicas"]
        proposer, other = (cluster.nodes[int(name[1:]) - 1] for name in (first, second))
        running = pool.submit(batch, other, [{**one, "idempotency_key": str(n)} for n, one in enumerate(additions)], timeout="30s")
        wait_until("the batch is under way", lambda: int(proposer.get("n", consistency="one").body) > 301, 30, every=0.005)
        proposer.kill()
        check([int(str(one["value"])) for one in running.result()] == list(range(301, 401)), "the batch survives a proposer crash")


def many_batches(_options: argparse.Namespace) -> None:
    """32 clients each send a batch of 1,000 increments over 30 counters, and every increment succeeds."""

    def send(client: int) -> list[int]:
        # On a busy machine, two nodes may propose at once. Idempotency keys keep the outcomes definite.
        additions: list[dict[str, object]] = [
            {"op": "add", "key": f"counter/{n % 30}", "idempotency_key": f"{client}-{n}"} for n in range(1000)
        ]
        return [int(str(receipt["value"])) for receipt in batch(cluster.nodes[client % 3], additions, timeout="60s")]

    with Cluster() as cluster, ThreadPoolExecutor(32) as pool:
        totals = list(pool.map(send, range(32)))

    for counter in range(30):
        by_client = [of_batch[counter::30] for of_batch in totals]
        assert all(one == sorted(one) for one in by_client), "each batch is applied in order"

        merged = sorted(total for one in by_client for total in one)
        assert merged == list(range(1, len(merged) + 1)), "each increment is applied exactly once"


def overdue(options: argparse.Namespace) -> None:
    """After a month of downtime, old tombstones are purged as soon as the two waiting periods for clock skew have passed."""
    with Cluster(CLOCK_SKEW_MAX="5s") as cluster:
        first, later = cluster.nodes[0], Skewed(cluster, 30 * 86400)
        delete_many(first, options.keys // 10)
        for node in cluster.nodes:
            node.stop()
        for node in cluster.nodes:
            node.start(**later.env)
        cluster.wait_ready()
        wait_until("all tombstones are purged", lambda: first.ask("GET", "/tombstones").json()["tombstones"] == 0, 900, every=5)

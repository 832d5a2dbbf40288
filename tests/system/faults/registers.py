"""Conditional writes on small disks: their space is reclaimed, and their outcomes are reported correctly."""

import argparse
import contextlib
import os
import pathlib
import shutil
from collections.abc import Iterator

from cluster import Answer, Cluster, Node, check, path_of, wait_until

from .disks import small_disk
from .room import used
from .sick import status_of

DISK_MIB = 24
SESSION_BYTES = 100_000
CREATE = {"If-None-Match": "*"}


@contextlib.contextmanager
def on_small_disks(cluster: Cluster) -> Iterator[list[Node]]:
    with contextlib.ExitStack() as stack:
        for node in cluster.nodes:
            node.data = os.path.join(stack.enter_context(small_disk(DISK_MIB)), "node")
        yield stack.enter_context(cluster).nodes


@contextlib.contextmanager
def at_watermark(nodes: list[Node]) -> Iterator[None]:
    """Fills each disk until 3.5 MiB of its 4 MiB reserve is left, which allows read repair but no new values."""
    def all_say(is_full: bool) -> bool:
        return all((f"{node.name} is full" in status_of(node)[1]) == is_full for node in nodes)

    files = [pathlib.Path(node.data).with_name("ballast") for node in nodes]
    for file in files:
        file.write_bytes(bytes(shutil.disk_usage(file.parent).free - 3_670_000))
    wait_until("the disks are full", lambda: all_say(True), 30)
    yield
    for file in files:
        file.unlink()
    wait_until("the disks have free space again", lambda: all_say(False), 30)


def create_session(node: Node, number: int) -> Answer:
    headers = CREATE | {"Idempotency-Key": f"login-{number}"}
    answer: Answer = node.put(f"sessions/{number}", os.urandom(SESSION_BYTES), headers, ttl="1s", timeout="5s")
    return answer


def sessions(options: argparse.Namespace) -> None:
    """Expired sessions free their space, so conditional writes can store many times the disk's capacity over time."""
    times = 3 if options.ci else 20
    with on_small_disks(Cluster(count=1, rf=1)) as [node]:
        for number in range(times * DISK_MIB * 2**20 // SESSION_BYTES + 1):
            # A fast machine fills the disk with live sessions, and then waits for their expiry.
            wait_until(f"session {number} is stored", lambda number=number: create_session(node, number).ok, 30)
        wait_until("the disk space is reclaimed", lambda: used(node) < 0.5, 60)
        check(
            create_session(node, 0).status == 422,
            f"after writing {times} times its capacity, the disk is {used(node):.0%} full, and idempotency keys are still remembered",
        )


def rejected(_options: argparse.Namespace) -> None:
    """When all disks are full, a write fails with 507 and is not applied, regardless of its timeout."""
    with on_small_disks(Cluster(rf=3)) as nodes:
        check(nodes[0].put("count", b"1", consistency="all").ok, "a counter is stored")
        with at_watermark(nodes):
            for node in nodes:
                for what, answer in {
                    "a conditional write": node.put("new", b"v", CREATE, timeout="5s"),
                    "an increment": node.ask("PATCH", path_of("count", add="1", timeout="5s")),
                    "a touch": node.ask("PATCH", path_of("count", ttl="1h", timeout="5s")),
                }.items():
                    check((answer.status, answer.outcome) == (507, "not_applied"), f"{what} at {node.name}: {answer.status}")
            check(nodes[0].put("count", b"2", CREATE | {"Idempotency-Key": "a"}).status == 412, "a failed precondition returns 412")
            check(nodes[0].get("count", consistency="linearizable").body == b"1", "the counter is unchanged")
            check(nodes[0].delete("count", {"If-Match": "*"}).ok, "a conditional delete works")


def overruled(_options: argparse.Namespace) -> None:
    """Only one replica accepts a lock request. Another client's lock is then granted and purged, and a retry acquires the lock afresh."""
    cluster = Cluster(rf=3, GC_GRACE="3s")
    with on_small_disks(cluster) as [only, *others]:
        def take(holder: str) -> Answer:
            answer: Answer = only.put("lock", holder.encode(), CREATE | {"Idempotency-Key": holder}, timeout="2s")
            return answer

        with at_watermark(others):
            check(take("a").outcome == "unknown", "one replica has accepted the first request")
            only.stop()
        wait_until("a second client acquires the lock", lambda: others[0].put("lock", b"b", CREATE, timeout="5s").ok, 30)
        released = others[0].delete("lock", {"If-Match": "*"}, timeout="5s")
        only.start().wait_ready()
        wait_until("the tombstone is purged", lambda: all(node.metric("a3_tombstones_purged_total") for node in others), 90)
        # The retry's quorum must include the replica that stored the original result.
        others[0].stop()
        retry = take("a")
        check(retry.status == 201 and retry.version > released.version, f"the retry gets a new ETag: {retry.version}")
        check(only.get("lock").body == b"a" and take("c").status == 412, "the first client is the only holder of the lock")

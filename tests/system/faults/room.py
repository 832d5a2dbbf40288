"""A cluster recovers from full disks without operator action."""

import argparse
import contextlib
import os
import random
import shutil
from collections.abc import Iterator

from cluster import Client, Cluster, Failed, Node, Skipped, check, path_of, program, run, say, wait_until

from .disks import fill, small_disk
from .sick import status_of

VALUE_BYTES = 256 * 1024


@contextlib.contextmanager
def ext4(mib: int) -> Iterator[str]:
    with small_disk(mib + 1) as outer:
        image, folder = os.path.join(outer, "image"), os.path.join(outer, "disk")
        os.mkdir(folder)
        try:
            run("mkfs.ext4", "-q", "-m", "0", image, f"{mib}M")
            run("mount", "-o", "loop", image, folder)
        except (Failed, OSError) as problem:
            raise Skipped(f"ext4 cannot be mounted here: {problem}") from None
        try:
            yield folder
        finally:
            run("umount", "-l", folder)


def value_of(key: str) -> bytes:
    return random.Random(key).randbytes(VALUE_BYTES)


def put_until_full(node: Node, prefix: str, query: dict[str, str]) -> tuple[list[str], list[str]]:
    """Returns the keys that were acknowledged, and all that were sent."""
    client, sent, stored, refused = Client(node.http), list[str](), list[str](), 0
    while refused < 20:
        sent.append(key := f"{prefix}-{len(sent)}")
        answer = client.ask("PUT", path_of(key, timeout="10s", **query), value_of(key))
        if not answer.ok and (answer.status != 507 or len(sent) > 10_000):
            raise Failed(f"PUT {key}: {answer}")
        stored += [key] if answer.ok else []
        refused = 0 if answer.ok else refused + 1
    return stored, sent


def used(node: Node) -> float:
    disk = shutil.disk_usage(node.data)
    return disk.used / (disk.used + disk.free)


def check_backup(cluster: Cluster, keys: list[str]) -> None:
    file = os.path.join(cluster.folder, "full.db")
    run(program(), "backup", "--node", "--host", cluster.nodes[0].url, file)
    run(program(), "restore", file, env=cluster.nodes[0].environment(DATA_DIR=os.path.join(cluster.folder, "restored")))
    lines = run(program(), "export", "--backup", file).count("\n")
    check(lines >= 0.9 * len(keys), f"a node with a full disk produces a restorable backup of {lines} records")


def room(options: argparse.Namespace) -> None:
    """Three small disks are filled, and then emptied by deletes or expiry. No data is lost, and the space is reclaimed."""
    cluster = Cluster(rf=3)
    with contextlib.ExitStack() as stack:
        for node in cluster.nodes:
            node.data = os.path.join(stack.enter_context(small_disk(64) if options.ci else ext4(400)), "node")
        stack.enter_context(cluster)
        first = cluster.nodes[0]
        for number, freed_by in enumerate(("deletes", "expiry") if options.ci else ("deletes", "expiry", "deletes")):
            ttl = {"ttl": "25s" if options.ci else "90s"} if freed_by == "expiry" else {}
            keys, sent = put_until_full(first, f"round{number}", ttl)
            check(min(map(used, cluster.nodes)) > 0.8, f"writes return 507 after {len(keys)} values, with the disk {used(first):.0%} full")
            wait_until("a3 status reports the full disk", lambda: "is full" in status_of(first)[1], 10)
            check(status_of(first)[0] == 69 and first.ready(), "a3 status fails and says why, and the node stays ready")
            for node in cluster.nodes:
                (node.kill if node is first else node.stop)()
                node.start().wait_ready(30)
            if freed_by == "deletes":
                wait_until("all nodes serve", lambda keys=keys: first.get(keys[0], consistency="all").ok, 30)
                lost = [key for key in keys if first.get(key).body != value_of(key)]
                check(not lost, f"every value is readable after all nodes restart with full disks {lost[:3]}")
                if number == 0:
                    check_backup(cluster, keys)
                failed = [answer for key in sent if not (answer := first.delete(key, timeout="10s")).ok]
                check(not failed and first.put("after", b"v").ok, f"deletes succeed, and writes resume immediately {failed[:1]}")
            wait_until("the disk space is reclaimed", lambda: max(map(used, cluster.nodes)) < 0.3, 150, every=0.5)
            say(f"  ok  after {freed_by}, {used(first):.0%} of the disk is in use")
            cluster.settle(60)
        first.kill()
        fill(os.path.dirname(first.data))
        check(first.start().wait_ready().get("after").ok, "a node starts and serves reads on a disk that another program has filled")

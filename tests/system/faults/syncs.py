"""Power failures and failed syncs on dedicated file systems: acknowledged writes survive, and no rollback is falsely reported."""

import argparse
import contextlib
import json
import os
import pathlib
import shutil
import subprocess
import time
from collections.abc import Iterator

from cluster import Client, Cluster, Failed, Node, Skipped, check, debian, path_of, run, say, wait_until
from load import Load

from .aging import LOST
from .disks import fill, small_disk


@contextlib.contextmanager
def mounted(image: str, folder: str) -> Iterator[str]:
    """Mounts an image file through a loop device, and releases both the mount and the device on exit."""
    os.makedirs(folder, exist_ok=True)
    try:
        device = run("losetup", "-f", "--show", image).strip()
    except (Failed, FileNotFoundError) as problem:
        raise Skipped(f"no loop device is available: {problem}") from None
    try:
        run("mount", device, folder)
    except Failed as problem:
        raise Skipped(f"the file system cannot be mounted here: {problem}") from None
    finally:
        # A mounted device is released only with its mount, even if this process is killed.
        run("losetup", "-d", device)
    try:
        yield folder
    finally:
        subprocess.run(["umount", "-l", folder], stdin=subprocess.DEVNULL, check=False)


def failed_sync(_options: argparse.Namespace) -> None:
    """A node restarts after a failed sync and then loses power. Every write that it acknowledged after the restart survives."""
    with small_disk(mib=96) as disk, Cluster(count=1, rf=1) as cluster:
        image, node = os.path.join(disk, "image"), cluster.nodes[0]
        run("fallocate", "-l", "80M", image)
        run("mkfs.ext4", "-q", "-E", "nodiscard", image)
        run("fallocate", "-l", "80M", image)
        node.stop()
        stored: dict[str, bytes] = {}
        with mounted(image, os.path.join(cluster.folder, "disk")) as folder:
            # Only free blocks lose their space, so the file system's own writes never fail.
            run("fstrim", folder)
            node.data = os.path.join(folder, "node")
            node.start().wait_ready()
            write(node, stored, "before", 20)
            ballast = fill(disk)
            write(node, {}, "lost", 4000)
            check(node.exit_code(20) not in (0, -9), "the node exits on its own after a failed sync")
            os.remove(ballast)
            node.start().wait_ready()
            check(write(node, stored, "after", 40) == 40, "the node accepts writes once space is available again")
            # A copy of the image shows the device as it is after a power loss.
            copy = os.path.join(cluster.folder, "image")
            run("cp", "--sparse=always", image, copy)
            node.kill()
        with mounted(copy, os.path.join(cluster.folder, "copy")) as folder:
            node.data = os.path.join(folder, "node")
            node.start().wait_ready()
            client = Client(node.http)
            lost = [key for key, value in stored.items() if client.ask("GET", path_of(key)).body != value]
            check(not lost, f"all {len(stored)} acknowledged keys survive a power failure {lost[:3]}")
            node.kill()


def write(node: Node, stored: dict[str, bytes], prefix: str, limit: int) -> int:
    """Writes keys until a write fails, and returns how many were acknowledged."""
    client = Client(node.http, 30)
    for n in range(limit):
        key, value = f"{prefix}-{n:05}", os.urandom(4096)
        if not client.ask("PUT", path_of(key), value).ok:
            return n
        stored[key] = value
    return limit


def verify_own_copies(load: Load, node: Node) -> None:
    """Checks that the node has every write that it acknowledged as a replica. Other writes may be missing without a hint,
    because the coordinator creates the hints, and this node may have been the coordinator when it lost power."""
    acknowledged = {op.key: op.number for op in load.ops if op.kind == "PUT"
                    and op.status in (200, 201) and node.name in json.loads(op.body)["acked"]}
    client = Client(node.http)
    for key in load.keys:
        answer = client.ask("GET", path_of(key.name, consistency="one"))
        if answer.status != 200:
            raise Failed(f"GET {key.name} at {node.name}: {answer}")
        stored, last_acknowledged = key.number_in(answer.body), acknowledged.get(key.name, 0)
        if stored < last_acknowledged:
            raise Failed(f"{node.name} acknowledged write {last_acknowledged} of {key.name}, but returns write {stored}")
    say(f"  ok  {node.name} has the {len(acknowledged)} keys that it had acknowledged")


def power(options: argparse.Namespace) -> None:
    """A node loses power repeatedly (XFS drops unsynced data), and never mistakes this for a disk rollback."""
    if os.geteuid() != 0:
        raise Skipped("mounting an image needs root")
    debian("xfsprogs", "mkfs.xfs")
    with Cluster(rf=3) as cluster:
        victim, image = cluster.nodes[1], os.path.join(cluster.folder, "image")
        with open(image, "wb") as file:
            file.truncate(320 << 20)
        run("mkfs.xfs", "-q", image)
        load, folder = Load(cluster.nodes, keys=100), os.path.join(cluster.folder, "disk")
        victim.stop()
        data = victim.data
        for cut in range(3 if options.ci else 10):
            with mounted(image, folder):
                if cut == 0:
                    shutil.copytree(data, os.path.join(folder, "node"))
                    run("sync", "-f", folder)
                victim.data = os.path.join(folder, "node")
                victim.start()
                cluster.wait_ready(30)
                cluster.drained(30)
                verify_own_copies(load, victim)
                load.verify([victim])
                with load:
                    time.sleep(1.5)
                    run("xfs_io", "-x", "-c", "shutdown", folder)
                    wait_until("n2 exits", lambda: victim.process.poll() is not None, 20)
        with mounted(image, folder):
            victim.start()
            cluster.wait_ready(30)
            cluster.drained(30)
            load.verify(cluster.nodes)
            log = pathlib.Path(victim.log).read_text(errors="replace")
            check(LOST not in log and "was moved aside" not in log, f"no acknowledged data was lost in {cut + 1} power failures")
            victim.kill()

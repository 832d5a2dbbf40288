"""Power cuts and failed syncs on file systems of their own: what was acknowledged later is there, and looks like no rollback."""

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
    """The file system in an image file, on a loop device. Both are gone afterwards."""
    os.makedirs(folder, exist_ok=True)
    try:
        device = run("losetup", "-f", "--show", image).strip()
    except (Failed, FileNotFoundError) as problem:
        raise Skipped(f"a loop device cannot be had here: {problem}") from None
    try:
        run("mount", device, folder)
    except Failed as problem:
        run("losetup", "-d", device)
        raise Skipped(f"the file system cannot be mounted here: {problem}") from None
    try:
        yield folder
    finally:
        subprocess.run(["umount", "-l", folder], stdin=subprocess.DEVNULL, check=False)
        subprocess.run(["losetup", "-d", device], stdin=subprocess.DEVNULL, check=False)


def failed_sync(_options: argparse.Namespace) -> None:
    """A sync fails, the node is started again, and the power fails: all that it acknowledged after its start is there."""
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
            check(node.exit_code(20) not in (0, -9), "a sync failed, and the node ended by itself")
            os.remove(ballast)
            node.start().wait_ready()
            check(write(node, stored, "after", 40) == 40, "with space again it writes")
            # A copy of the image shows the device as it is after a power loss.
            copy = os.path.join(cluster.folder, "image")
            run("cp", "--sparse=always", image, copy)
            node.kill()
        with mounted(copy, os.path.join(cluster.folder, "copy")) as folder:
            node.data = os.path.join(folder, "node")
            node.start().wait_ready()
            client = Client(node.http)
            lost = [key for key, value in stored.items() if client.ask("GET", path_of(key)).body != value]
            check(not lost, f"all {len(stored)} acknowledged keys are there after a power cut {lost[:3]}")
            node.kill()


def write(node: Node, stored: dict[str, bytes], prefix: str, most: int) -> int:
    """Writes keys until one fails; how many were acknowledged."""
    client = Client(node.http, 30)
    for n in range(most):
        key, value = f"{prefix}-{n:05}", os.urandom(4096)
        if not client.ask("PUT", path_of(key), value).ok:
            return n
        stored[key] = value
    return most


def verify_own_copies(load: Load, node: Node) -> None:
    """The node has every write that it has acknowledged itself. It may lack others without a hint:
    the coordinator leaves the hints, and that may have been this node as its power failed."""
    acknowledged = {op.key: op.number for op in load.ops if op.kind == "PUT"
                    and op.status in (200, 201) and node.name in json.loads(op.body)["acked"]}
    client = Client(node.http)
    for key in load.keys:
        answer = client.ask("GET", path_of(key.name, consistency="one"))
        if answer.status != 200:
            raise Failed(f"GET {key.name} at {node.name}: {answer}")
        has, least = key.number_in(answer.body), acknowledged.get(key.name, 0)
        if has < least:
            raise Failed(f"{node.name} has acknowledged {least} of {key.name}, and has {has}")
    say(f"  ok  {node.name} has the {len(acknowledged)} keys that it had acknowledged")


def power(options: argparse.Namespace) -> None:
    """The power of one node fails again and again (XFS drops what was not synced): it never takes its disk for an older one."""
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
                    wait_until("n2 ends", lambda: victim.process.poll() is not None, 20)
        with mounted(image, folder):
            victim.start()
            cluster.wait_ready(30)
            cluster.drained(30)
            load.verify(cluster.nodes)
            log = pathlib.Path(victim.log).read_text(errors="replace")
            check(LOST not in log and "was moved aside" not in log, f"{cut + 1} power cuts, and nothing acknowledged was lost")
            victim.kill()

"""Disk rollbacks: a node that starts with outdated data detects the loss, and catches up before it serves requests."""

import argparse
import json
import os
import pathlib
import shutil
import signal
import socket
import time

from cluster import Client, Cluster, Failed, Node, check, path_of, say, wait_until
from load import Load

LOST = "lost acknowledged data"


def older(options: argparse.Namespace) -> None:
    """A node restarts on an outdated copy of its directory. It recovers unaided, and never serves stale values or accepts old ETags."""
    writes = 200 if options.ci else 1000
    with Cluster(rf=3) as cluster:
        victim, other = cluster.nodes[2], Client(cluster.nodes[0].http)
        keys = {f"older-{n}": [put(other, f"older-{n}", 0)] for n in range(20)}
        copy = copied(victim)
        victim.start()
        cluster.wait_ready()
        for n in range(writes):
            key = f"older-{n % 20}"
            keys[key].append(put(other, key, n + 1, keys[key][-1]))
        # Wait until the other members remember the node's last writes.
        time.sleep(2)
        victim.kill()
        put_back(victim, copy)
        victim.start()
        reads, refused = verify_no_stale_data(victim, keys)
        wait_until(f"n3 logs that it {LOST}", lambda: told(victim), 20)
        check(reads and refused, f"since its restart, n3 has answered {reads} reads correctly and rejected {refused} stale ETags")
        victim.wait_ready(30)
        cluster.settle(30)
        say("  ok  n3 is ready again without operator action")
        verify_no_stale_data(victim, keys)


def late(_options: argparse.Namespace) -> None:
    """A node starts on an outdated copy while its peers are paused. Their first message reveals the loss, and it restarts itself."""
    with Cluster(rf=3) as cluster:
        *others, victim = cluster.nodes
        keys = {"late": [put(Client(others[0].http), "late", 0)]}
        copy = copied(victim)
        victim.start()
        cluster.wait_ready()
        for n in range(50):
            keys["late"].append(put(Client(others[0].http), "late", n + 1, keys["late"][-1]))
            time.sleep(0.1)
        victim.kill()
        put_back(victim, copy)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.bind(os.path.join(cluster.folder, "notify"))
            manager.setblocking(False)
            for other in others:
                other.send(signal.SIGSTOP)
            try:
                victim.start(NOTIFY_SOCKET=manager.getsockname()).wait_ready(30)
                check(not told(victim), "n3 starts without detecting the loss while its peers are paused")
            finally:
                for other in others:
                    other.send(signal.SIGCONT)
            wait_until("n3 restarts as a new instance", lambda: told(victim, "is starting as a new instance"), 30)
            victim.wait_ready(30)
            cluster.settle(30)
            verify_no_stale_data(victim, keys)
            check(victim.process.poll() is None, "n3 recovered the lost data without exiting")
            states = notifications(manager)
            check(not any("STOPPING" in state for state in states), f"systemd is never told that n3 is stopping: {states}")


def notifications(manager: socket.socket) -> list[str]:
    """Returns all notifications that were sent to the service manager."""
    states: list[str] = []
    while True:
        try:
            states.append(manager.recv(4096).decode())
        except BlockingIOError:
            return states


def put(client: Client, key: str, number: int, version: str | None = None) -> str:
    """Sends a conditional write, which must succeed, and returns the new version."""
    headers = {"If-Match": f'"{version}"'} if version else {"If-None-Match": "*"}
    answer = client.ask("PUT", path_of(key), f"{key} {number}".encode(), headers)
    if not answer.ok:
        check(False, f"{key}: {answer}")
    return answer.version


def verify_no_stale_data(node: Node, keys: dict[str, list[str]]) -> tuple[int, int]:
    """Checks that a recovering node returns current values at every consistency level, and rejects stale ETags with 503 or 412."""
    client, reads, refused, deadline = Client(node.http), 0, 0, time.monotonic() + 30
    for key, versions in keys.items():
        for level in ("one", "quorum", "linearizable"):
            answer = client.ask("GET", path_of(key, consistency=level))
            while not answer.ok and time.monotonic() < deadline:
                if answer.status == 404:
                    check(False, f"a read of {key} at consistency {level} must find the key: {answer}")
                time.sleep(0.01)
                answer = client.ask("GET", path_of(key, consistency=level))
            if not (answer.ok and answer.version == versions[-1]):
                check(False, f"a read of {key} at consistency {level} must return version {versions[-1]}: {answer} {answer.version}")
            reads += 1
        for version in versions[:2]:
            answer = client.ask("PUT", path_of(key), b"by an old ETag", {"If-Match": f'"{version}"'})
            if answer.ok or answer.outcome == "unknown":
                check(False, f"the stale ETag {version} of {key} must be rejected: {answer}")
            refused += 1
    return reads, refused


def copied(node: Node) -> str:
    """Stops a node and copies its directory."""
    node.stop()
    copy = node.data + ".copy"
    shutil.copytree(node.data, copy)
    return copy


def put_back(node: Node, copy: str) -> None:
    shutil.rmtree(node.data)
    shutil.copytree(copy, node.data)


def told(node: Node, text: str = LOST) -> bool:
    return text in pathlib.Path(node.log).read_text(errors="replace")


def instance_of(node: Node) -> str:
    return str(json.loads(pathlib.Path(node.data, "identity").read_text())["instance"])


def rounds(_options: argparse.Namespace) -> None:
    """Rolls back two or all of three nodes, one of two, and a single node. Also truncates a write-ahead log by flipping a bit."""
    with Cluster(rf=3) as cluster:
        load = Load(cluster.nodes, keys=50)
        copies = {}
        for node in cluster.nodes:
            copies[node] = copied(node)
            node.start()
            cluster.wait_ready()
        with load:
            time.sleep(3)
        rolled_back = cluster.nodes[1:]
        for node in rolled_back:
            node.kill()
            put_back(node, copies[node])
        for node in rolled_back:
            node.start()
        for node in rolled_back:
            wait_until(f"{node.name} reports that it {LOST}", lambda node=node: LOST in readiness_report(node), 20)
        check(not any(node.ready() for node in rolled_back), "both rolled-back nodes wait, because the third is not a majority")
        start_all(cluster, {})
        say("  ok  after a full cluster restart, the nodes accept the loss and start")
        start_all(cluster, copies)
        say("  ok  the cluster starts normally when all directories are rolled back to the same point")
        cut_log(cluster, Load(cluster.nodes, keys=50, prefix="cut"))
    with Cluster(count=2, rf=2) as cluster:
        load, victim = Load(cluster.nodes, keys=50), cluster.nodes[1]
        copy = copied(victim)
        victim.start()
        cluster.wait_ready()
        with load:
            time.sleep(3)
        instance = instance_of(victim)
        victim.kill()
        put_back(victim, copy)
        victim.start()
        wait_until("n2 detects the rollback", lambda: told(victim), 20)
        cluster.wait_ready(30)
        load.verify(cluster.nodes)
        load.verify([victim], consistency="one")
        is_same_instance = instance_of(victim) == instance
        check(is_same_instance, "in a two-node cluster, the rolled-back node recovers all data and keeps its instance ID")
    with Cluster(count=1, rf=1) as cluster:
        node = cluster.nodes[0]
        copy = copied(node)
        node.start().wait_ready()
        node.put("k", b"v")
        node.kill()
        put_back(node, copy)
        node.start().wait_ready()
        check(not told(node), "a single node starts on an outdated copy, because it has no peer to reveal the rollback")


def readiness_report(node: Node) -> str:
    return node.ask("GET", "/readyz?verbose").body.decode(errors="replace")


def start_all(cluster: Cluster, copies: dict[Node, str]) -> None:
    """Kills all nodes, restores the given copies, and starts the nodes together. None of them may report a loss."""
    for node in cluster.nodes:
        node.kill()
    logs = {}
    for node in cluster.nodes:
        logs[node] = os.path.getsize(node.log)
        if node in copies:
            put_back(node, copies[node])
    cluster.start()
    for node, size in logs.items():
        with open(node.log, errors="replace") as log:
            log.seek(size)
            if LOST in log.read():
                raise Failed(f"{node.name} reports that it {LOST}")


def cut_log(cluster: Cluster, load: Load) -> None:
    """Flips a bit near the start of a killed node's write-ahead log, so that SQLite ignores the rest. All but the last second of
    the log is already in the database, so the node detects a loss only if more than that is missing."""
    victim = cluster.nodes[1]
    with load:
        time.sleep(4)
    victim.kill()
    with open(victim.data + "/a3.db-wal", "r+b") as log:
        log.seek(32 + 24 + 100)
        byte = log.read(1)
        log.seek(-1, os.SEEK_CUR)
        log.write(bytes([byte[0] ^ 1]))
    victim.start()
    cluster.wait_ready(40)
    load.verify(cluster.nodes)
    say("  ok  every acknowledged value is readable after a flipped bit truncated the write-ahead log")

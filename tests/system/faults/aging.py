"""Disks that go back in time: a node on an older state finds out, and gets the newer data before it answers."""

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
    """A node starts on a copy of its directory from before many conditional writes: no old value, no old ETag, no operator."""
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
        reads, refused = old_answers(victim, keys)
        wait_until(f"the log says that it {LOST}", lambda: told(victim), 20)
        check(reads and refused, f"{reads} reads at n3 were right, and {refused} old ETags were refused, from its start on")
        victim.wait_ready(30)
        cluster.settle(30)
        say("  ok  it serves again, by itself")
        old_answers(victim, keys)


def late(_options: argparse.Namespace) -> None:
    """The members do not reply when a node starts on an older copy: their first message shows the loss, and it starts again."""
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
                check(not told(victim), "it serves, as nobody replied")
            finally:
                for other in others:
                    other.send(signal.SIGCONT)
            wait_until("n3 is a new instance", lambda: told(victim, "is starting as a new instance"), 30)
            victim.wait_ready(30)
            cluster.settle(30)
            old_answers(victim, keys)
            check(victim.process.poll() is None, "the same process got the lost data")
            states = received(manager)
            check(not any("STOPPING" in state for state in states), f"systemd does not wait for its end: {states}")


def received(manager: socket.socket) -> list[str]:
    """All that a service manager was sent."""
    states: list[str] = []
    while True:
        try:
            states.append(manager.recv(4096).decode())
        except BlockingIOError:
            return states


def put(client: Client, key: str, number: int, version: str | None = None) -> str:
    """A conditional write, which must succeed; its version."""
    headers = {"If-Match": f'"{version}"'} if version else {"If-None-Match": "*"}
    answer = client.ask("PUT", path_of(key), f"{key} {number}".encode(), headers)
    if not answer.ok:
        check(False, f"{key}: {answer}")
    return answer.version


def old_answers(node: Node, keys: dict[str, list[str]]) -> tuple[int, int]:
    """Asks a node that comes back for each key at each level, and tries old ETags, which it rejects with 503 or 412."""
    client, reads, refused, deadline = Client(node.http), 0, 0, time.monotonic() + 30
    for key, versions in keys.items():
        for level in ("one", "quorum", "linearizable"):
            answer = client.ask("GET", path_of(key, consistency=level))
            while not answer.ok and time.monotonic() < deadline:
                if answer.status == 404:
                    check(False, f"{key} is there at {level}: {answer}")
                time.sleep(0.01)
                answer = client.ask("GET", path_of(key, consistency=level))
            if not (answer.ok and answer.version == versions[-1]):
                check(False, f"{key} at {level} is {versions[-1]}: {answer} {answer.version}")
            reads += 1
        for version in versions[:2]:
            answer = client.ask("PUT", path_of(key), b"by an old ETag", {"If-Match": f'"{version}"'})
            if answer.ok or answer.outcome == "unknown":
                check(False, f"the ETag {version} of {key} is refused: {answer}")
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
    """Older copies of two and of all directories, of clusters of one and of two, and a log that is cut at a flipped bit."""
    with Cluster(rf=3) as cluster:
        load = Load(cluster.nodes, keys=50)
        copies = {}
        for node in cluster.nodes:
            copies[node] = copied(node)
            node.start()
            cluster.wait_ready()
        with load:
            time.sleep(3)
        two = cluster.nodes[1:]
        for node in two:
            node.kill()
            put_back(node, copies[node])
        for node in two:
            node.start()
        for node in two:
            wait_until(f"{node.name} says that it {LOST}", lambda node=node: LOST in verbose(node), 20)
        check(not any(node.ready() for node in two), "two of three went back: both wait, as the third cannot vote alone")
        start_all(cluster, {})
        say("  ok  after a stop of all nodes they start: the loss is accepted")
        start_all(cluster, copies)
        say("  ok  all directories of one time are the cluster at that time")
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
        wait_until("n2 notices", lambda: told(victim), 20)
        cluster.wait_ready(30)
        load.verify(cluster.nodes)
        load.verify([victim], consistency="one")
        same = instance_of(victim) == instance
        check(same, "of two members one went back, and has everything again as the same instance")
    with Cluster(count=1, rf=1) as cluster:
        node = cluster.nodes[0]
        copy = copied(node)
        node.start().wait_ready()
        node.put("k", b"v")
        node.kill()
        put_back(node, copy)
        node.start().wait_ready()
        check(not told(node), "a cluster of one serves an older copy: nobody remembers more")


def verbose(node: Node) -> str:
    return node.ask("GET", "/readyz?verbose").body.decode(errors="replace")


def start_all(cluster: Cluster, copies: dict[Node, str]) -> None:
    """Starts all nodes together, after a kill of all of them, on these copies. None of them may notice a loss."""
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
                raise Failed(f"{node.name} says that it {LOST}")


def cut_log(cluster: Cluster, load: Load) -> None:
    """Flips a bit at the start of a killed node's log: SQLite then takes the log for one that ended there. The database has all but the
    last second of it, so the loss is found only where it is longer."""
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
    say("  ok  a flipped bit cut the log short, and every acknowledged value is read")

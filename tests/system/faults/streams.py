"""Watches during a persistent fault, and with many clients that never read their events."""

import argparse
import contextlib
import resource
import select
import signal
import socket
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import Client, Cluster, Node, check, path_of, program, say, spawn, wait_until

from .network import Network
from .shares import heap_below
from .sick import Fault, frozen, resources
from .watch import Watcher

# A watch that knows every node's address must report a change within this many seconds.
REPORTED_WITHIN = 15


@contextlib.contextmanager
def between(begin: Callable[[], object], end: Callable[[], object]) -> Iterator[None]:
    begin()
    try:
        yield
    finally:
        end()


def faults_of(network: Network, victim: Node, others: list[Node]) -> dict[str, Fault]:
    ports = f"{{ {victim.http}, {victim.grpc} }}"
    rules = f"meta skgid {victim.group} drop; tcp dport {ports} drop; tcp sport {ports} drop"
    wall = f"table inet wall {{ chain out {{ type filter hook output priority 0; {rules}; }}; }}"
    return {
        "cut off": between(lambda: network.cut(victim, others), lambda: network.heal(victim, others)),
        "paused": between(lambda: victim.send(signal.SIGSTOP), lambda: victim.send(signal.SIGCONT)),
        "frozen": frozen(victim),
        "dropping packets": between(lambda: network.firewall(wall), lambda: network.firewall("delete table inet wall")),
        "killed": between(victim.kill, lambda: victim.start().wait_ready()),
    }


def watch_through(cluster: Cluster, name: str, fault: Fault) -> None:
    """Runs `a3 watch` on every node during a fault. The second node gets three watches, so that they share a feed."""
    nodes, writer, prefix = cluster.nodes, cluster.nodes[2], name.split(maxsplit=1)[0]
    first_hosts = [0, 1, 1, 1, 2]
    logs = [Path(cluster.folder, f"{prefix}-{number}") for number in range(len(first_hosts))]

    def have_reported(keys: list[str], subset: list[Path]) -> bool:
        return all(f"{key}\n" in log.read_text() for log in subset for key in keys)

    with contextlib.ExitStack() as stack:
        for first, log in zip(first_hosts, logs, strict=True):
            hosts = ",".join(node.url for node in nodes[first:] + nodes[:first])
            stack.callback(spawn([program(), "watch", prefix, "--host", hosts], str(log)).kill)
        wait_until("all watches have started", lambda: writer.put(prefix, b"v").ok and have_reported([prefix], logs), 30, every=0.2)
        stack.enter_context(fault)
        # This many keys are enough to cover every replica set.
        began, keys = time.monotonic(), [f"{prefix}/{number}" for number in range(20)]
        for key in keys:
            wait_until("a write succeeds", lambda key=key: writer.put(key, b"v").ok, 10)
        for where, subset in (("other nodes", logs[1:]), ("that node", logs[:1])):
            left = began + REPORTED_WITHIN - time.monotonic()
            wait_until(f"n1 is {name}: watches on {where} report the changes", lambda subset=subset: have_reported(keys, subset), left)
            say(f"      {cluster.rf} copies, n1 is {name}: watches on {where} saw all changes after {time.monotonic() - began:.1f} s")


def sick_node(_options: argparse.Namespace) -> None:
    """Watches on every node report changes within 15 s while one node is partitioned, paused, frozen, dropping packets or killed."""
    for copies in (2, 3):
        with Network() as network:
            cluster = Cluster(rf=copies)
            network.link(cluster.nodes)
            with cluster, ThreadPoolExecutor() as threads:
                victim, *others = cluster.nodes
                for name, fault in faults_of(network, victim, others).items():
                    watch_through(cluster, name, fault)
                    cluster.settle()
                polls = [threads.submit(victim.ask, "GET", f"/kv/poll-{number}?wait=60s", timeout=REPORTED_WITHIN) for number in range(5)]
                wait_until("all long polls are waiting", lambda victim=victim: victim.metric("a3_watches") == 5, 10, every=1)
                network.cut(victim, others)
                statuses = {poll.result().status for poll in polls}
                check(statuses <= {503, 504}, f"long polls on a partitioned node fail with {statuses}")


@contextlib.contextmanager
def unread(node: Node, queries: Iterable[str]) -> Iterator[Callable[[], int]]:
    """Opens a watch for each query, and reads nothing. Yields a function that counts the responses."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    responses = select.poll()
    with contextlib.ExitStack() as stack:
        for query in queries:
            connection = stack.enter_context(socket.socket())
            responses.register(connection, select.POLLIN)
            # These options keep the kernel's socket buffers small.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 536)
            connection.connect(("127.0.0.1", node.http))
            connection.sendall(f"GET /watch?timeout=60s&{query} HTTP/1.1\r\nHost: localhost\r\nAccept: */*\r\n\r\n".encode())
        yield lambda: len(responses.poll(0))


def crowd(_options: argparse.Namespace) -> None:
    """Unread watches on nested prefixes use little memory, and resuming many unread watches does not block other clients."""
    with Cluster(rf=3) as cluster, heap_below(cluster.nodes, 200):
        node, writer = cluster.nodes[0], Client(cluster.nodes[1].http)
        with Watcher([node]) as watcher, unread(node, (f"prefix={'k' * length}" for length in range(900))):
            cursor = watcher.cursor
            wait_until("all watches are open", lambda: node.metric("a3_watches") == 901, 60)
            written = sum(writer.ask("PUT", path_of(f"{'k' * 1000}{number}"), b"v").ok for number in range(2000))
            wait_until("the client that keeps reading receives all changes", lambda: len(watcher.last) >= written > 0, 60)
            say(f"      heap size of each node in MiB: {[resources(one)[1] for one in cluster.nodes]}")
        wait_until("all watches are closed", lambda: node.metric("a3_watches") == 0, 60)
        with unread(node, [f"cursor={cursor}"] * 260) as responses:
            statuses = set()

            def have_resumed() -> bool:
                is_last = responses() >= 256
                statuses.add(node.ask("HEAD", "/watch?timeout=5s").status)
                return is_last

            wait_until("the unread watches have resumed", have_resumed, 60, every=0.2)
            check(statuses == {200}, f"new watches can start while the others resume: {statuses}")

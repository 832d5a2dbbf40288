"""Overload and large values: a greedy client cannot lock others out, memory stays bounded, and goodput does not collapse."""

import argparse
import contextlib
import os
import resource
import socket
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from cluster import Client, Cluster, Node, aim, check, create_token, program, run, say, wait_until
from load import bench_result

from .sick import resources

MIB = 1024 * 1024


@contextlib.contextmanager
def connections(node: Node, count: int, sent: str) -> Iterator[None]:
    """Opens connections, sends the same text on each, and reads nothing."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            with contextlib.suppress(ConnectionError):
                stack.enter_context(socket.create_connection(("127.0.0.1", node.http))).sendall(sent.encode())
        yield


@contextlib.contextmanager
def heap_below(nodes: list[Node], mib: int) -> Iterator[None]:
    finished = threading.Event()

    def measure() -> int:
        peak, is_last = 0, False
        while not is_last:
            is_last = finished.wait(0.01)
            peak = max(peak, *(resources(node)[1] for node in nodes))
        return peak

    with ThreadPoolExecutor() as threads:
        peak = threads.submit(measure)
        try:
            yield
        finally:
            finished.set()
    check(0 < peak.result() < mib, f"no node used more than {peak.result()} MiB")


def greedy(_options: argparse.Namespace) -> None:
    """Clients are served while another token hogs requests, watches, long polls or imports, or anonymous clients hog connections."""
    cluster = Cluster(1, rf=1, MEMORY_BYTES_MAX="4GiB")
    ca, node = cluster.secure(), cluster.nodes[0]
    with contextlib.closing(cluster):
        node.start().wait_ready()
        hog, other = (create_token(node, ca, name, "--write", "") for name in ("greedy", "modest"))
        head, modest = f"HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {hog}\r\n", {"Authorization": f"Bearer {other}"}
        with heap_below([node], 200):
            answer = node.ask("POST", "/batch", '{"ops":[' + '{"":0},' * (2 * MIB) + "0]}", modest)
        check(answer.status == 400, f"a batch of two million operations is refused: {answer.json()['detail']}")
        for what, count, sent in [
            ("unfinished batches", 16, f"POST /batch {head}Transfer-Encoding: chunked\r\n\r\n"),
            ("requests", 4200, f"PUT /kv/k {head}Content-Length: 9\r\n\r\n"),
            ("watches", 300, f"GET /watch {head}\r\n"),
            ("long polls", 600, f"GET /kv/never?wait=60s {head}\r\n"),
            ("imports", 8, f"POST /import {head}Transfer-Encoding: chunked\r\n\r\n"),
            ("idle connections", 8300, "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"),
        ]:
            with connections(node, count, sent):
                # A connection is evicted only after it has been idle for a second.
                wait_until("a write succeeds", lambda: node.put("k", b"v", modest).ok, 3 if what == "idle connections" else 0)
                statuses = [node.ask(*request, modest).status for request in (
                    ("GET", "/kv/never?wait=50ms", None), ("HEAD", "/watch", None), ("POST", "/import", '{"key":"i","value":"v"}\n'),
                )]
                check(statuses == [404, 200, 200], f"despite {count} {what}, another token is served: {statuses}")
                run(program(), "token", "ls", "--host", node.url, env=node.environment())


def large(_options: argparse.Namespace) -> None:
    """Concurrent writes of 64 MiB values all succeed without blocking small writes, and slow readers use little memory."""
    # Without limits, the slow readers alone would take 1,536 MiB.
    with (
        Cluster(rf=3, VALUE_BYTES_MAX="64MiB", MEMORY_BYTES_MAX="1GiB") as cluster,
        heap_below(cluster.nodes, 1024),
        ThreadPoolExecutor(8) as threads,
    ):
        node, value = cluster.nodes[0], os.urandom(64 * MIB)
        writes = [threads.submit(node.ask, "PUT", f"/kv/large-{number}", value, timeout=120) for number in range(8)]
        client, small = Client(node.http), []
        while not all(write.done() for write in writes):
            small.append(client.ask("PUT", "/kv/small", b"v").ok)
        answers = [write.result() for write in writes]
        check(all(answer.ok for answer in answers), f"8 parallel writes succeed {[answer for answer in answers if not answer.ok][:1]}")
        check(all(small), f"{sum(small)} of {len(small)} small writes succeed in the meantime")
        with connections(node, 24, "GET /kv/large-0 HTTP/1.1\r\nHost: localhost\r\n\r\n"):
            heads = [node.ask("HEAD", "/kv/small").status for _ in range(2000)]
            check(set(heads) == {200}, "small reads succeed while 24 downloads are stalled")
        wait_until("a large value can be read", lambda: node.get("large-7").body == value, 30)


def goodput(_options: argparse.Namespace) -> None:
    """The cluster keeps working with far more connections than it can serve. The target is 70% of its peak throughput."""
    with Cluster(rf=3, MEMORY_BYTES_MAX="4GiB") as cluster:

        def rate(count: int, value_bytes: int) -> float:
            options = {
                "hosts": cluster.nodes[0].url,
                "connections": count,
                "value-bytes": value_bytes,
                "keys": 200,
                "seconds": 8,
                "warmup": 4,
            }
            command = [program(), "bench", "--output", "json", *(f"--{name}={value}" for name, value in options.items())]
            result = bench_result(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True), 12)
            say(f"      {count} connections, {value_bytes} bytes: {result['rate']:.0f} per second, {result['failed']} failed")
            return float(result["rate"])

        for few, many, value_bytes in ((8, 200, MIB), (256, 5000, 100)):
            ratio = rate(many, value_bytes) / rate(few, value_bytes)
            check(ratio >= 0.1, "throughput does not collapse under overload")
            aim(ratio >= 0.7, f"{many} connections reach {ratio:.2f} times the throughput of {few}")

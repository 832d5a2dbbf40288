"""Crowds and large values: a client that takes all it can locks nobody out, and memory and goodput hold."""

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
    over = threading.Event()

    def measure() -> int:
        peak, is_last = 0, False
        while not is_last:
            is_last = over.wait(0.01)
            peak = max(peak, *(resources(node)[1] for node in nodes))
        return peak

    with ThreadPoolExecutor() as threads:
        peak = threads.submit(measure)
        try:
            yield
        finally:
            over.set()
    check(0 < peak.result() < mib, f"no node took more than {peak.result()} MiB")


def greedy(_options: argparse.Namespace) -> None:
    """One token takes all requests, watches, long polls or imports, or strangers all connections: others go on."""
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
            ("heads of batches", 16, f"POST /batch {head}Transfer-Encoding: chunked\r\n\r\n"),
            ("requests", 4200, f"PUT /kv/k {head}Content-Length: 9\r\n\r\n"),
            ("watches", 300, f"GET /watch {head}\r\n"),
            ("long polls", 600, f"GET /kv/never?wait=60s {head}\r\n"),
            ("imports", 8, f"POST /import {head}Transfer-Encoding: chunked\r\n\r\n"),
            ("idle connections", 8300, "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"),
        ]:
            with connections(node, count, sent):
                # A connection makes way only after it was idle for a second.
                wait_until("a write", lambda: node.put("k", b"v", modest).ok, 3 if what == "idle connections" else 0)
                statuses = [node.ask(*request, modest).status for request in (
                    ("GET", "/kv/never?wait=50ms", None), ("HEAD", "/watch", None), ("POST", "/import", '{"key":"i","value":"v"}\n'),
                )]
                check(statuses == [404, 200, 200], f"beside {count} {what}, another token is served: {statuses}")
                run(program(), "token", "ls", "--host", node.url, env=node.environment())


def large(_options: argparse.Namespace) -> None:
    """Values of 64 MiB: many writes at once all succeed, small ones go on, and slow readers take little memory."""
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
        check(all(answer.ok for answer in answers), f"8 writes at once succeed {[answer for answer in answers if not answer.ok][:1]}")
        check(all(small), f"{sum(small)} of {len(small)} small writes meanwhile, too")
        with connections(node, 24, "GET /kv/large-0 HTTP/1.1\r\nHost: localhost\r\n\r\n"):
            heads = [node.ask("HEAD", "/kv/small").status for _ in range(2000)]
            check(set(heads) == {200}, "beside 24 readers that read nothing, small reads go on")
        wait_until("a large read", lambda: node.get("large-7").body == value, 30)


def goodput(_options: argparse.Namespace) -> None:
    """Many more connections than the cluster can serve do not stop it. The aim is 0.7 of its best rate."""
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
            say(f"      {count} connections, {value_bytes} bytes: {result['rate']:.0f} a second, {result['failed']} failed")
            return float(result["rate"])

        for few, many, value_bytes in ((8, 200, MIB), (256, 5000, 100)):
            ratio = rate(many, value_bytes) / rate(few, value_bytes)
            check(ratio >= 0.1, "the cluster does not collapse")
            aim(ratio >= 0.7, f"{many} connections get {ratio:.2f} of what {few} get")

"""A node stays within `MEMORY_BYTES_MAX` under a flood of valid requests.

These cases measure peak anonymous resident memory, which includes memory that the allocators retain.
"""

import argparse
import asyncio
import contextlib
import json
import random
import resource
import socket
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from cluster import Cluster, Node, check, note, wait_until

from .shares import MIB
from .sick import heap_mib

STATE, LARGE, SMALL = (random.Random(1).randbytes(length) for length in (15 * MIB, MIB, 64 * 1024 - 1))
STATE = json.dumps({"version": 4, "resources": STATE.hex()}).encode()
KEYS = 40
SECONDS = 6


@dataclass
class Crowd:
    """A group of clients that all repeat the same request. `{n}` in `head` is replaced with a key number."""

    count: int
    head: str
    body: bytes = b""
    header: str = "Accept: */*"


def batch_of_gets(keys: list[str]) -> bytes:
    return json.dumps({"ops": [{"op": "get", "key": key} for key in keys]}).encode()


def crowds() -> dict[str, list[Crowd]]:
    puts = json.dumps({"ops": [{"op": "put", "key": f"batch/{n}", "value": "v" * MIB} for n in range(15)]}).encode()
    prefixes = ("state", "large/", "small/")
    return {
        "exports": [Crowd(21, f"GET /export?prefix={prefix}") for prefix in prefixes],
        "listings": [Crowd(40, f"GET /kv?values=true&prefix={prefix}") for prefix in prefixes],
        "batches": [
            Crowd(20, "POST /batch", batch_of_gets(["state"])),
            *(Crowd(30, "POST /batch", batch_of_gets([f"{prefix}{n}" for n in range(KEYS)])) for prefix in prefixes[1:]),
            Crowd(20, "POST /batch", puts),
        ],
        "ranges": [Crowd(30, "GET /kv/state", header=f"Range: bytes=1-{end}") for end in (9, 14 * MIB, 29 * MIB)],
        "reads": [Crowd(40, "GET /tfstate/state"), Crowd(300, "GET /kv/large/{n}"), Crowd(600, "GET /kv/small/{n}")],
        "writes": [Crowd(300, "PUT /kv/large/{n}", LARGE), Crowd(600, "PUT /kv/small/{n}", SMALL)],
        "conditions": [
            Crowd(60, "PUT /kv/state", b"v", "If-None-Match: *\r\nPrefer: return=representation"),
            Crowd(200, "PUT /kv/large/{n}", LARGE, "If-Match: *"),
            Crowd(400, "PUT /kv/small/{n}", SMALL, "If-Match: *"),
        ],
        "states": [Crowd(12, "POST /tfstate/state", STATE)],
        "watches": [*(Crowd(1, f"GET /watch?prefix={'w' * length}") for length in range(1, 900)), Crowd(20, f"PUT /kv/{'w' * 1000}{{n}}")],
    }


async def client(node: Node, crowd: Crowd, number: int, statuses: Counter[str]) -> None:
    """Repeats a request from a separate source address. After reading the status, it stalls, reads slowly, or reads at full speed."""
    loop, pause = asyncio.get_running_loop(), (3600, 0.1, 0)[number % 3]
    head = f"{crowd.head.format(n=number % KEYS)} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{crowd.header}\r\n"
    while True:
        with socket.socket() as connection, contextlib.suppress(ConnectionError):
            connection.setblocking(False)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096 if pause else MIB)
            connection.bind(("127.0.0.2", 0))
            await loop.sock_connect(connection, ("127.0.0.1", node.http))
            await loop.sock_sendall(connection, f"{head}Content-Length: {len(crowd.body)}\r\n\r\n".encode())
            await loop.sock_sendall(connection, crowd.body)
            statuses[(await loop.sock_recv(connection, 12))[9:].decode()] += 1
            while await loop.sock_recv(connection, 65536):
                await asyncio.sleep(pause)
        await asyncio.sleep(0.5)


async def flood(node: Node, groups: list[Crowd], seconds: float) -> Counter[str]:
    """Floods a node, checks that it still serves another client, and returns the status counts of the flood."""
    statuses: Counter[str] = Counter()
    members = sorted(((place, crowd) for crowd in groups for place in range(crowd.count)), key=lambda member: member[0])
    clients = [asyncio.create_task(client(node, crowd, place, statuses)) for place, crowd in members]
    for ended in (await asyncio.wait(clients, timeout=seconds))[0]:
        ended.result()
    await asyncio.to_thread(wait_until, "another client's small requests succeed", lambda: node.put("k", b"v").ok and node.get("k").ok, 20)
    return statuses


def peaks_under(cluster: Cluster, name: str, groups: list[Crowd], seconds: float) -> list[int]:
    peaks = [0] * len(cluster.nodes)
    with ThreadPoolExecutor() as threads:
        flooding = threads.submit(asyncio.run, flood(cluster.nodes[0], groups, seconds))

        def measure() -> bool:
            peaks[:] = (max(peak, heap_mib(node)) for peak, node in zip(peaks, cluster.nodes, strict=True))
            return flooding.done()

        wait_until("the flood of requests finishes", measure, seconds + 120, every=0.005)
    note(f"{name}: {peaks} MiB, statuses {dict(flooding.result())}")
    return peaks


def check_memory_limit(mib: int) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with Cluster(rf=3, MEMORY_BYTES_MAX=f"{mib}MiB") as cluster:
        node, kinds = cluster.nodes[0], crowds()
        stored = [node.put(f"{name}/{n}", value) for name, value in (("large", LARGE), ("small", SMALL)) for n in range(KEYS)]
        stored.append(node.ask("POST", "/tfstate/state", STATE, timeout=60))
        check(all(answer.ok for answer in stored), f"all values are stored (status of the last write: {stored[-1].status})")
        kinds["all but watches at once"] = [crowd for name, groups in kinds.items() if name != "watches" for crowd in groups]
        peak = max(max(peaks_under(cluster, name, groups, SECONDS)) for name, groups in kinds.items())

        def is_exported() -> bool:
            answer = node.ask("GET", "/export?prefix=state", timeout=60)
            return bool(answer.ok and json.loads(answer.body.splitlines()[0]).get("value") == STATE.decode())

        wait_until("the Terraform state can be exported", is_exported, 90)
        wait_until("the Terraform state can be written", lambda: node.ask("POST", "/tfstate/state", STATE, timeout=60).ok, 90)
        check(peak < mib, f"peak memory use per node is {peak} MiB, with a limit of {mib} MiB")


def crowds_256(_options: argparse.Namespace) -> None:
    """With a 256 MiB memory limit and a 30 MiB value, flooded nodes stay within the limit and keep serving other clients."""
    check_memory_limit(256)


def crowds_1024(_options: argparse.Namespace) -> None:
    """With a 1 GiB memory limit, flooded nodes stay within the limit and keep serving other clients."""
    check_memory_limit(1024)


def scarce(_options: argparse.Namespace) -> None:
    """A node starts with a warning if its memory limit is too low for the maximum value size."""
    for size, warns in (("32MiB", False), ("64MiB", True)):
        with Cluster(1, rf=1, MEMORY_BYTES_MAX="256MiB", VALUE_BYTES_MAX=size) as cluster:
            check(("but the largest value" in cluster.nodes[0].tail(100)) == warns, f"value limit {size}, warning expected: {warns}")

"""A slow, frozen or distant node does no more harm than a dead one, and `a3 status` identifies it."""

import argparse
import contextlib
import os
import random
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from cluster import Client, Cluster, Node, Skipped, aim, check, debian, die_with_parent, path_of, program, say, spawn, wait_until
from load import Load, bench_result, start_bench

from .network import Network
from .relay import Relay, relays

Fault = contextlib.AbstractContextManager[None]
# The members detect a degraded node within this many seconds.
KNOWN_AFTER = 5


@contextlib.contextmanager
def behind_relays(count: int, round_trip: float = 0, **settings: str) -> Iterator[tuple[Cluster, list[Relay]]]:
    cluster = Cluster(count, rf=3, **settings)
    links = relays(cluster)
    for link in links:
        link.round_trip = round_trip
    with cluster:
        yield cluster, links


@contextlib.contextmanager
def delayed(link: Relay) -> Iterator[None]:
    link.round_trip = 0.6
    yield
    link.round_trip = 0


def frozen(node: Node) -> Fault:
    """Makes the node's disk syncs hang while the context is active."""
    return injected(node, "fsync,fdatasync", "delay_enter=300s")


@contextlib.contextmanager
def injected(node: Node, calls: str, effect: str) -> Iterator[None]:
    """Uses strace to inject `effect` into the given system calls of the store's writer thread."""
    debian("strace", "strace")
    writer = [task for task in os.listdir(f"/proc/{node.process.pid}/task") if thread_name(node, task) == "a3-writer"]
    tracer = spawn(["strace", "-qq", "-e", f"trace={calls}", "-e", f"inject={calls}:{effect}", "-p", *writer], node.log + ".strace")
    try:
        yield
    finally:
        if tracer.poll() is not None:
            raise Skipped("strace cannot be attached here")
        tracer.kill()
        tracer.wait()


def thread_name(node: Node, task: str) -> str:
    with contextlib.suppress(OSError), open(f"/proc/{node.process.pid}/task/{task}/comm") as name:
        return name.read().strip()
    return ""


@contextlib.contextmanager
def stalled(node: Node) -> Iterator[None]:
    """Pauses the process for 400 ms out of every 500 ms."""
    finished = threading.Event()

    def stall() -> None:
        while not finished.wait(0.1):
            node.send(signal.SIGSTOP)
            finished.wait(0.4)
            node.send(signal.SIGCONT)

    with ThreadPoolExecutor() as threads:
        threads.submit(stall)
        try:
            yield
        finally:
            finished.set()


def timed_requests(node: Node, seconds: float) -> list[tuple[float, int]]:
    """Sends reads, listings and conditional writes in turn. Returns the duration and status of each."""
    client, end, results = Client(node.http), time.monotonic() + seconds, list[tuple[float, int]]()
    while time.monotonic() < end:
        path = path_of(f"sick-{random.randrange(40)}")
        for request in (("PUT", path, b"v", {"If-Match": "*"}), ("GET", path), ("GET", "/kv?limit=5")):
            began = time.monotonic()
            status = client.ask(*request).status
            results.append((time.monotonic() - began, status))
    return results


def status_of(node: Node, *command: str) -> tuple[int, str]:
    done = subprocess.run([program(), *(command or ["status"]), "--host", node.url], capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


def sick(_options: argparse.Namespace) -> None:
    """While one of three nodes is slow, frozen or mostly paused, requests to the others neither fail nor wait for it."""
    with behind_relays(3) as (cluster, links):
        first, victim, _ = cluster.nodes
        for number in range(40):
            first.put(f"sick-{number}", b"v")
        faults: list[tuple[Callable[[], Fault], str]] = [
            (lambda: delayed(links[1]), "n2 is slow"),
            (lambda: frozen(victim), "the disk of n2 does not finish its writes"),
            (lambda: stalled(victim), "n2 is slow"),
        ]
        for fault, cause in faults:
            with fault():
                timed_requests(first, KNOWN_AFTER)
                results = [result for node in cluster.others(victim) for result in timed_requests(node, 2)]
                late, failed = sum(took > 0.3 for took, _ in results), [status for _, status in results if status >= 300 or not status]
                aim(late <= len(results) / 50, f"{late} of {len(results)} requests took more than 300 ms")
                check(not failed, f"no request to a healthy node failed {failed}")
                wait_until(f"a3 status says: {cause}", lambda cause=cause: cause in status_of(first)[1], 20)
                check(status_of(first)[0] == 69, f"a3 status fails, and says: {cause}")
                check(status_of(first, "health", "--ok-to-stop", "n3")[0] == 69, "n3 is not safe to stop while n2 is degraded")
            cluster.settle(30)
        check(status_of(first, "health", "--ok-to-stop", "n3", "--wait", "30s")[0] == 0, "n3 is safe to stop once n2 has recovered")


def loaded(_options: argparse.Namespace) -> None:
    """A healthy cluster under full load does not report any node as degraded."""
    with Cluster(rf=3) as cluster:
        generator, reported = start_bench([node.http for node in cluster.nodes], "put", 20_000, 20, 256), []
        while generator.poll() is None:
            reported += [one["text"] for node in cluster.nodes for one in node.ask("GET", "/cluster/health").json()["sick"]]
            with contextlib.suppress(subprocess.TimeoutExpired):
                generator.wait(0.2)
        bench_result(generator, 0)
        check(not reported, f"no member was reported as degraded {reported[:3]}")


def firewall(_options: argparse.Namespace) -> None:
    """When a firewall drops all connections to one node, that node reports itself as unreachable instead of blaming its peers."""
    with Network() as network, Cluster(rf=3) as cluster:
        victim = cluster.nodes[2]
        network.firewall(f"table inet wall {{ chain in {{ type filter hook input priority 0; tcp dport {victim.grpc} drop; }}; }}")
        wait_until("n3 reports that it is unreachable", lambda: "the other nodes cannot reach n3" in status_of(victim)[1], 30)
        wait_until("n3 reports which requests still work", lambda: "works: plain reads and writes of all" in status_of(victim)[1], 10)
        check("a3 recover" not in status_of(victim)[1] and victim.put("k", b"v").ok, "n3 accepts writes and does not suggest a3 recover")


def unread_log(_options: argparse.Namespace) -> None:
    """When nobody reads its log, a node keeps serving, counts the dropped lines, and shuts down cleanly."""
    with Cluster(1, rf=1) as cluster:
        node = cluster.nodes[0]
        node.stop()
        with subprocess.Popen([program(), "serve"], env=node.environment(LOG_FILTER="debug"), stdin=subprocess.DEVNULL,
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT, preexec_fn=die_with_parent) as node.process:  # noqa: PLW1509
            node.wait_ready()
            client, path = Client(node.http), path_of("k" * 1000)

            def has_dropped() -> bool:
                return all(client.ask("PUT", path, b"v").ok for _ in range(200)) and node.metric("a3_log_lines_dropped_total") > 0

            wait_until("the node drops log lines", has_dropped, 60, every=0)
            check(node.stop() == 0, "the node exits cleanly on SIGTERM although its log is blocked")


def far(_options: argparse.Namespace) -> None:
    """Ten nodes form a cluster with a round-trip time of 400 ms, and their first writes reach a strict quorum."""
    with behind_relays(10, round_trip=0.4) as (cluster, _):
        receipts = [node.put(f"far-{node.num}", b"v") for node in cluster.nodes]
        check(all(receipt.ok and receipt.json()["strict"] for receipt in receipts), "a write through each node reaches a strict quorum")


def thin(_options: argparse.Namespace) -> None:
    """Hinted handoff and a rebuild transfer 1 MB values over a 1.5 Mbit/s link, sending each value about once."""
    values = 4
    with behind_relays(3, ANTI_ENTROPY_INTERVAL="1h") as (cluster, links):
        first, second, victim = cluster.nodes
        victim.kill()
        for number in range(values):
            first.put(f"large-{number}", os.urandom(1_000_000))
        for what in ("hints", "a rebuild"):
            for link in links:
                link.bytes_per_second, link.passed_bytes = 1_500_000 / 8, 0
            victim.start().wait_ready(120)
            wait_until(what, lambda: victim.metric("a3_store_keys") == values and first.hints() + second.hints() == 0, 120, every=0.5)
            megabytes = sum(link.passed_bytes for link in links) / 1e6
            check(megabytes < 1.5 * values, f"{what}: {megabytes:.1f} MB were sent for {values} MB of data")
            victim.stop()
            os.remove(os.path.join(victim.data, "a3.db"))


def heap_mib(node: Node) -> int:
    with open(f"/proc/{node.process.pid}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("RssAnon:")) // 1024


def resources(node: Node) -> tuple[int, int]:
    """Returns a node's number of open files, including connections, and its heap size in MiB."""
    return len(os.listdir(f"/proc/{node.process.pid}/fd")), heap_mib(node)


def soak(options: argparse.Namespace) -> None:
    """During a long run of random faults under load, open files and memory use stay near their levels at five minutes."""
    rng, began, baseline = random.Random(options.seed), time.monotonic(), None
    with behind_relays(3, GC_GRACE="30s") as (cluster, links):
        first, _, last = cluster.nodes
        command = [program(), "bench", "--hosts", first.url, "--op", "mix", "--rate", "100", "--keys", "500", "--connections", "8"]
        spawn([*command, "--seconds", str(60 * options.minutes + 600)], first.log + ".bench")

        @contextlib.contextmanager
        def interrupted(which: signal.Signals) -> Iterator[None]:
            last.send(which)
            yield
            if which == signal.SIGKILL:
                last.process.wait()
                last.start()
            last.send(signal.SIGCONT)

        faults: list[Callable[[], Fault]] = [
            lambda: delayed(rng.choice(links)), lambda: frozen(rng.choice(cluster.nodes)), lambda: stalled(rng.choice(cluster.nodes)),
            lambda: interrupted(signal.SIGSTOP), lambda: interrupted(signal.SIGKILL),
        ]
        load = Load(cluster.nodes, keys=50, threads=1)
        while (minutes := (time.monotonic() - began) / 60) < options.minutes:
            with rng.choice(faults)():
                threading.Event().wait(rng.uniform(2, 20))
            cluster.settle(60)
            load.every_key([first])
            if baseline is None and minutes >= 5:
                baseline = [resources(node) for node in cluster.others(last)]
        load.verify(cluster.nodes)
        for node, (files, heap) in zip(cluster.others(last), baseline or [], strict=True):
            files_now, heap_now = resources(node)
            say(f"      {node.name}: {files} open files and {heap} MiB after 5 minutes, {files_now} and {heap_now} at the end")
            check(files_now <= files + 10 and heap_now <= heap * 1.25 + 8, f"{node.name} has not leaked files or memory")

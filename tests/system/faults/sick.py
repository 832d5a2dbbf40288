"""Nodes that are alive, and slow, frozen or far away: they cost no more than dead ones, and the status names them."""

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
# The members know of a sickness after this many seconds.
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
    """No sync of the node returns meanwhile."""
    return injected(node, "fsync,fdatasync", "delay_enter=300s")


@contextlib.contextmanager
def injected(node: Node, calls: str, effect: str) -> Iterator[None]:
    """These system calls of the store's writer have an effect of strace."""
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
    """The process stands still for 400 of each 500 ms."""
    over = threading.Event()

    def stall() -> None:
        while not over.wait(0.1):
            node.send(signal.SIGSTOP)
            over.wait(0.4)
            node.send(signal.SIGCONT)

    with ThreadPoolExecutor() as threads:
        threads.submit(stall)
        try:
            yield
        finally:
            over.set()


def timed_requests(node: Node, seconds: float) -> list[tuple[float, int]]:
    """Sends reads, listings and conditional writes in turn. Returns the time and the status of each."""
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
    """One node of three is slow, frozen, or mostly stopped: requests at the others neither fail nor wait for it."""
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
                aim(late <= len(results) / 50, f"{late} of {len(results)} requests took 300 ms")
                check(not failed, f"none of them failed {failed}")
                wait_until(f"a3 status says: {cause}", lambda cause=cause: cause in status_of(first)[1], 20)
                check(status_of(first)[0] == 69, f"a3 status fails, and says: {cause}")
                check(status_of(first, "health", "--ok-to-stop", "n3")[0] == 69, "n3 may not stop now")
            cluster.settle(30)
        check(status_of(first, "health", "--ok-to-stop", "n3", "--wait", "30s")[0] == 0, "n3 may stop once n2 is well")


def loaded(_options: argparse.Namespace) -> None:
    """A healthy cluster under full load reports no sickness."""
    with Cluster(rf=3) as cluster:
        generator, reported = start_bench([node.http for node in cluster.nodes], "put", 20_000, 20, 256), []
        while generator.poll() is None:
            reported += [one["text"] for node in cluster.nodes for one in node.ask("GET", "/cluster/health").json()["sick"]]
            with contextlib.suppress(subprocess.TimeoutExpired):
                generator.wait(0.2)
        bench_result(generator, 0)
        check(not reported, f"no member was reported as sick {reported[:3]}")


def firewall(_options: argparse.Namespace) -> None:
    """A firewall drops all connections to one node: the node says so, and does not blame the others."""
    with Network() as network, Cluster(rf=3) as cluster:
        victim = cluster.nodes[2]
        network.firewall(f"table inet wall {{ chain in {{ type filter hook input priority 0; tcp dport {victim.grpc} drop; }}; }}")
        wait_until("n3 says it", lambda: "the other nodes cannot reach n3" in status_of(victim)[1], 30)
        wait_until("n3 says what works", lambda: "works: plain reads and writes of all" in status_of(victim)[1], 10)
        check("a3 recover" not in status_of(victim)[1] and victim.put("k", b"v").ok, "n3 names the firewall, and serves")


def unread_log(_options: argparse.Namespace) -> None:
    """Nobody reads the log of a node: it serves, counts the lines that it drops, and stops in order."""
    with Cluster(1, rf=1) as cluster:
        node = cluster.nodes[0]
        node.stop()
        with subprocess.Popen([program(), "serve"], env=node.environment(LOG_FILTER="debug"), stdin=subprocess.DEVNULL,
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT, preexec_fn=die_with_parent) as node.process:  # noqa: PLW1509
            node.wait_ready()
            client, path = Client(node.http), path_of("k" * 1000)

            def has_dropped() -> bool:
                return all(client.ask("PUT", path, b"v").ok for _ in range(200)) and node.metric("a3_log_lines_dropped_total") > 0

            wait_until("lines are dropped", has_dropped, 60, every=0)
            check(node.stop() == 0, "it drops lines, serves, and ends on SIGTERM")


def far(_options: argparse.Namespace) -> None:
    """Ten nodes form a cluster at a round trip of 400 ms, and their first writes are strict."""
    with behind_relays(10, round_trip=0.4) as (cluster, _):
        receipts = [node.put(f"far-{node.num}", b"v") for node in cluster.nodes]
        check(all(receipt.ok and receipt.json()["strict"] for receipt in receipts), "a write at each node is strict")


def thin(_options: argparse.Namespace) -> None:
    """Hints and a rebuild with values of 1 MB pass a link of 1.5 Mbit/s, and their bytes are sent about once."""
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
            check(megabytes < 1.5 * values, f"{what}: {megabytes:.1f} MB were sent for {values} MB")
            victim.stop()
            os.remove(os.path.join(victim.data, "a3.db"))


def heap_mib(node: Node) -> int:
    with open(f"/proc/{node.process.pid}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("RssAnon:")) // 1024


def resources(node: Node) -> tuple[int, int]:
    """Returns the open files of a node, with its connections, and the MiB of its heap."""
    return len(os.listdir(f"/proc/{node.process.pid}/fd")), heap_mib(node)


def soak(options: argparse.Namespace) -> None:
    """After many changing faults under load, open files and memory are what they were after five minutes."""
    rng, began, early = random.Random(options.seed), time.monotonic(), None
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
            if early is None and minutes >= 5:
                early = [resources(node) for node in cluster.others(last)]
        load.verify(cluster.nodes)
        for node, (files, heap) in zip(cluster.others(last), early or [], strict=True):
            files_now, heap_now = resources(node)
            say(f"      {node.name}: {files} open files and {heap} MiB after 5 minutes, {files_now} and {heap_now} at the end")
            check(files_now <= files + 10 and heap_now <= heap * 1.25 + 8, f"{node.name} has leaked nothing")

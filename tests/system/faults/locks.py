"""Locks and other values with a `ttl` expire on time when wall clocks jump and are corrected."""

import argparse
import time
from concurrent.futures import ThreadPoolExecutor
from email.utils import parsedate_to_datetime

from cluster import Cluster, Node, check, say, wait_until

from .clocks import Skewed

ABSENT = {"If-None-Match": "*"}
# The sizes of the clock jumps, in seconds.
STEPS = (90, -90, 3600, -3600, 365 * 86400, -365 * 86400)


def start(cluster: Cluster, offsets: list[int]) -> list[Skewed]:
    """Restarts each node with an adjustable clock, skewed by its offset in seconds."""
    clocks = [Skewed(cluster, offset) for offset in offsets]
    for node in cluster.nodes:
        node.stop()
    for node, clock in zip(cluster.nodes, clocks):
        node.start(**clock.env)
    for node in cluster.nodes:
        wait_until(f"{node.name} responds", lambda node=node: node.ask("GET", "/cluster/health", timeout=2).status == 200, 30)
    return clocks


def writes_at_the_right_time(node: Node) -> bool:
    date = node.put("written", b"x").ok and node.get("written").headers.get("last-modified")
    return bool(date and abs(parsedate_to_datetime(date).timestamp() - time.time()) < 5)


def takes_writes(nodes: list[Node], what: str) -> None:
    """Checks that every node accepts writes within five seconds of a clock correction, plus two seconds for libfaketime."""
    begin = time.monotonic()
    for node in nodes:
        wait_until(f"{node.name} accepts writes: {what}", lambda node=node: writes_at_the_right_time(node), 7, every=0.1)
    say(f"  ok  {what}: every node accepts writes after {time.monotonic() - begin:.1f} s")


def corrected(_options: argparse.Namespace) -> None:
    """Writes resume within 5 s of correcting clocks that were an hour ahead: on one node, in a cluster, and after restarts."""
    for count, writers in ((1, 1), (3, 3), (3, 2)):
        with Cluster(count, rf=count) as cluster:
            clocks = start(cluster, [3600] * count)
            for node in cluster.nodes[:writers]:
                wait_until(f"{node.name} writes with a skewed clock", lambda node=node: node.put(f"from-{node.name}", b"x").ok, 10)
            for clock in clocks:
                clock.set(0)
            takes_writes(cluster.nodes, f"{count} nodes, of which {writers} wrote with a clock an hour ahead")
            for node, clock in zip(cluster.nodes, clocks):
                node.stop()
                node.start(**clock.env).wait_ready()
            takes_writes(cluster.nodes, "after a restart")
            check_expiry(cluster.nodes[0])


def check_expiry(node: Node) -> None:
    """Checks that a value expires on time, although the hybrid logical clock is still an hour ahead."""
    check(node.put("short", b"x", ttl="3s").ok, "a value with ttl=3s is stored")
    wait_until("the value expires", lambda: node.get("short").status == 404, 8, every=0.2)


def locks(options: argparse.Namespace) -> None:
    """While one clock at a time jumps, none of 200 locks ever has two holders, and each is free within 5 s of expiring."""
    count, ttl = 200, 16 if options.ci else 60
    with Cluster(3, rf=3) as cluster:
        clocks = start(cluster, [0, 0, 0])
        cluster.wait_ready()
        names = [f"lock-{number}" for number in range(count)]
        began = time.monotonic()
        with ThreadPoolExecutor(16) as pool:
            take = lambda index: cluster.nodes[index % 3].put(names[index], b"first", ABSENT, ttl=f"{ttl}s").status
            taken = list(pool.map(take, range(count)))
        all_acquired_at = time.monotonic()
        check(set(taken) == {201}, f"{count} locks are acquired in {all_acquired_at - began:.1f} s, for {ttl} s each")
        second_holders, attempts = [], 0
        # The clocks jump one at a time. With --small, each clock jumps only twice.
        jumps = [(clocks[index % 3], seconds) for index, seconds in enumerate(STEPS * (1 if options.ci else 3))]
        for index, (clock, seconds) in enumerate(jumps, 1):
            clock.set(seconds)
            # The first lock was taken at `began`. No lock may be free before that one expires.
            until = all_acquired_at + (began + ttl - 1 - all_acquired_at) * index / len(jumps)
            while time.monotonic() < until:
                for node in cluster.nodes:
                    name, attempts = names[attempts * 37 % count], attempts + 1
                    if node.put(name, b"second", ABSENT, ttl=f"{ttl}s").ok and time.monotonic() < began + ttl:
                        second_holders.append((name, node.name, f"{time.monotonic() - began:.1f} s"))
            clock.set(0)
        check(not second_holders, f"no lock got a second holder in {attempts} attempts while the clocks jumped {second_holders[:3]}")
        time.sleep(max(0, all_acquired_at + ttl - time.monotonic()))
        still_held = names
        is_free = lambda name: cluster.nodes[len(name) % 3].put(name, b"third", ABSENT, ttl="60s").ok
        with ThreadPoolExecutor(16) as pool:  # Sequential requests would take 5 s on a busy machine.
            while still_held and time.monotonic() < all_acquired_at + ttl + 5:
                still_held = [name for name, free in zip(still_held, pool.map(is_free, still_held)) if not free]
        check(not still_held, f"every lock is free within 5 s of expiring {still_held[:3]}")

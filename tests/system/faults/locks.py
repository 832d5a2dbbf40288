"""Locks and other values with a `ttl`, while wall clocks step and are corrected."""

import argparse
import time
from concurrent.futures import ThreadPoolExecutor
from email.utils import parsedate_to_datetime

from cluster import Cluster, Node, check, say, wait_until

from .clocks import Skewed

ABSENT = {"If-None-Match": "*"}
# The steps of a clock, in seconds.
STEPS = (90, -90, 3600, -3600, 365 * 86400, -365 * 86400)


def start(cluster: Cluster, offsets: list[int]) -> list[Skewed]:
    """Starts each node again with a clock that can be set, off by so many seconds."""
    clocks = [Skewed(cluster, offset) for offset in offsets]
    for node in cluster.nodes:
        node.stop()
    for node, clock in zip(cluster.nodes, clocks):
        node.start(**clock.env)
    for node in cluster.nodes:
        wait_until(f"{node.name} answers", lambda node=node: node.ask("GET", "/cluster/health", timeout=2).status == 200, 30)
    return clocks


def writes_at_the_right_time(node: Node) -> bool:
    date = node.put("written", b"x").ok and node.get("written").headers.get("last-modified")
    return bool(date and abs(parsedate_to_datetime(date).timestamp() - time.time()) < 5)


def takes_writes(nodes: list[Node], what: str) -> None:
    """Every node does, within five seconds of the correction. libfaketime needs up to two more."""
    begin = time.monotonic()
    for node in nodes:
        wait_until(f"{node.name} takes writes: {what}", lambda node=node: writes_at_the_right_time(node), 7, every=0.1)
    say(f"  ok  {what}: every node takes writes after {time.monotonic() - begin:.1f} s")


def corrected(_options: argparse.Namespace) -> None:
    """A clock that was an hour ahead is corrected: writes go on within 5 s, alone, in a cluster, and after restarts."""
    for count, writers in ((1, 1), (3, 3), (3, 2)):
        with Cluster(count, rf=count) as cluster:
            clocks = start(cluster, [3600] * count)
            for node in cluster.nodes[:writers]:
                wait_until(f"{node.name} writes an hour ahead", lambda node=node: node.put(f"from-{node.name}", b"x").ok, 10)
            for clock in clocks:
                clock.set(0)
            takes_writes(cluster.nodes, f"{count} nodes, of which {writers} wrote an hour ahead")
            for node, clock in zip(cluster.nodes, clocks):
                node.stop()
                node.start(**clock.env).wait_ready()
            takes_writes(cluster.nodes, "started again")
            short(cluster.nodes[0])


def short(node: Node) -> None:
    """The hybrid clock is an hour ahead still; a value does not live for that."""
    check(node.put("short", b"x", ttl="3s").ok, "a value with ttl=3s is stored")
    wait_until("it is gone", lambda: node.get("short").status == 404, 8, every=0.2)


def locks(options: argparse.Namespace) -> None:
    """200 locks while the clock of any one node steps: none has two holders, and each is free 5 s after its time."""
    count, ttl = 200, 16 if options.ci else 60
    with Cluster(3, rf=3) as cluster:
        clocks = start(cluster, [0, 0, 0])
        cluster.wait_ready()
        names = [f"lock-{number}" for number in range(count)]
        began = time.monotonic()
        with ThreadPoolExecutor(16) as pool:
            take = lambda at: cluster.nodes[at % 3].put(names[at], b"first", ABSENT, ttl=f"{ttl}s").status
            taken = list(pool.map(take, range(count)))
        ends = time.monotonic()
        check(set(taken) == {201}, f"{count} locks are taken in {ends - began:.1f} s, for {ttl} s each")
        second, asked = [], 0
        # The clocks step one after the other. With --small, each clock makes two of the steps.
        turns = [(clocks[at % 3], seconds) for at, seconds in enumerate(STEPS * (1 if options.ci else 3))]
        for at, (clock, seconds) in enumerate(turns, 1):
            clock.set(seconds)
            # The first lock was taken at `began`. No lock may be free before that one expires.
            until = ends + (began + ttl - 1 - ends) * at / len(turns)
            while time.monotonic() < until:
                for node in cluster.nodes:
                    name, asked = names[asked * 37 % count], asked + 1
                    if node.put(name, b"second", ABSENT, ttl=f"{ttl}s").ok and time.monotonic() < began + ttl:
                        second.append((name, node.name, f"{time.monotonic() - began:.1f} s"))
            clock.set(0)
        check(not second, f"{asked} attempts while one clock after the other steps: no lock has a second holder {second[:3]}")
        time.sleep(max(0, ends + ttl - time.monotonic()))
        left = names
        is_free = lambda name: cluster.nodes[len(name) % 3].put(name, b"third", ABSENT, ttl="60s").ok
        with ThreadPoolExecutor(16) as pool:  # One after the other, they take 5 s on a busy machine.
            while left and time.monotonic() < ends + ttl + 5:
                left = [name for name, free in zip(left, pool.map(is_free, left)) if not free]
        check(not left, f"each is free within 5 s after its time {left[:3]}")

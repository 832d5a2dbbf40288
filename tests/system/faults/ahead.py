"""Timestamps that are ahead of the time: one wrong clock does not cause them, and they stop nothing."""

import argparse
import time

from cluster import Answer, Cluster, Node, check, wait_until

from .clocks import Skewed
from .locks import ABSENT, start, takes_writes

AHEAD = 300 * 86400


def seconds_ahead(answer: Answer) -> int:
    """Returns how far the version of a write is ahead of the time."""
    return round(int(answer.version[:12], 16) / 1000 - time.time())


def is_purged(nodes: list[Node]) -> bool:
    return all(node.ask("GET", "/tombstones").json()["tombstones"] == 0 for node in nodes)


def first(_options: argparse.Namespace) -> None:
    """After a full stop n3 starts first, 300 days ahead, and refuses writes: no timestamp is ahead afterwards."""
    with Cluster(3, rf=3) as cluster:
        for node in cluster.nodes:
            node.stop()
        clock, early = Skewed(cluster, AHEAD), cluster.nodes[2]
        early.start(**clock.env).wait_ready()
        answers = [
            early.put("k", b"x"),
            early.put("k", b"x", consistency="all"),
            early.put("k", b"x", ABSENT),
            early.delete("k"),
        ]
        refusals = {(answer.status, answer.json()["code"], answer.outcome) for answer in answers}
        check(refusals == {(503, "unavailable", "not_applied")}, f"n3 refuses all writes: {refusals}")
        early.kill()
        for node in cluster.nodes:
            node.start()
        cluster.wait_ready()
        cluster.settle()
        leads = [seconds_ahead(node.put("k", b"x")) for node in cluster.nodes]
        check(max(leads) < 10, f"with right clocks, the timestamps are ahead by {leads} s")


def ahead(_options: argparse.Namespace) -> None:
    """All clocks were 300 days ahead: tombstones are purged all the same, and dates work as conditions."""
    with Cluster(3, rf=3, GC_GRACE="2s") as cluster:
        nodes, clocks = cluster.nodes, start(cluster, [AHEAD] * 3)
        wait_until("n1 deletes a key", lambda: nodes[0].delete("before").ok, 10)
        for clock in clocks:
            clock.set(0)
        takes_writes(nodes, "the clocks are corrected")
        check(seconds_ahead(nodes[0].put("k", b"first")) > AHEAD - 100, "the timestamps stay ahead")
        date = nodes[1].get("k").headers["last-modified"]
        check(nodes[0].delete("after").ok, "another key is deleted")
        wait_until("all tombstones are purged", lambda: is_purged(nodes), 30, every=0.2)
        since = {"If-Unmodified-Since": date}
        statuses = [nodes[2].put("k", value, since).status for value in (b"second", b"third")]
        check(statuses == [200, 412], f"the date of the first value passes until the value changes: {statuses}")
        check(nodes[1].put("after", b"again", ABSENT).status == 201, "a purged key can be created again")

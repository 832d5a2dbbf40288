"""Timestamps in the future: a single wrong clock cannot cause them, and the cluster keeps working if they do occur."""

import argparse
import time

from cluster import Answer, Cluster, Node, check, wait_until

from .clocks import Skewed
from .locks import ABSENT, start, takes_writes

AHEAD = 300 * 86400


def seconds_ahead(answer: Answer) -> int:
    """Returns how many seconds a write's timestamp is ahead of real time."""
    return round(int(answer.version[:12], 16) / 1000 - time.time())


def is_purged(nodes: list[Node]) -> bool:
    return all(node.ask("GET", "/tombstones").json()["tombstones"] == 0 for node in nodes)


def first(_options: argparse.Namespace) -> None:
    """After a full shutdown, n3 starts first with its clock 300 days ahead. It rejects writes, so later timestamps are correct."""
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
        check(max(leads) < 10, f"once the clocks are correct, timestamps are close to real time: {leads} s ahead")


def ahead(_options: argparse.Namespace) -> None:
    """After all clocks have been 300 days ahead, tombstones are still purged and If-Unmodified-Since still works."""
    with Cluster(3, rf=3, GC_GRACE="2s") as cluster:
        nodes, clocks = cluster.nodes, start(cluster, [AHEAD] * 3)
        wait_until("n1 deletes a key", lambda: nodes[0].delete("before").ok, 10)
        for clock in clocks:
            clock.set(0)
        takes_writes(nodes, "the clocks are corrected")
        check(seconds_ahead(nodes[0].put("k", b"first")) > AHEAD - 100, "new timestamps are still in the future")
        first_date = nodes[1].get("k").headers["last-modified"]
        wait_until("the write's second has ended", lambda: nodes[1].get("k").headers["last-modified"] != first_date, 10)
        date = nodes[1].get("k").headers["last-modified"]
        check(nodes[0].delete("after").ok, "another key is deleted")
        wait_until("all tombstones are purged", lambda: is_purged(nodes), 30, every=0.2)
        since = {"If-Unmodified-Since": date}
        statuses = [nodes[2].put("k", value, since).status for value in (b"second", b"third")]
        check(statuses == [200, 412], f"If-Unmodified-Since succeeds only until the value changes: {statuses}")
        check(nodes[1].put("after", b"again", ABSENT).status == 201, "a purged key can be created again")

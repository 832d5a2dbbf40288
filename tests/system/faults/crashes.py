"""Nodes that hang, under load."""

import signal
import time

from cluster import Cluster, aim, check, say
from load import Load


def pause(_options):
    """SIGSTOP of any node under load: at most 1 % fail; SIGCONT: nothing stale, hints drain."""
    with Cluster(rf=2) as cluster:
        load = Load(cluster.nodes)
        # These clients use the paused node itself. Its responses after the pause must be correct,
        # too.
        inside = Load(cluster.nodes, keys=40, threads=2, prefix="inside", timeout=20)
        for victim in cluster.nodes:
            say(f"  {victim.name} is stopped")
            load.targets, inside.targets = cluster.others(victim), [victim]
            with load, inside:
                time.sleep(2)
                stopped = time.monotonic()
                victim.send(signal.SIGSTOP)
                try:
                    time.sleep(6)
                    load.more(300)
                finally:
                    victim.send(signal.SIGCONT)
                during = [op for op in list(load.ops) if op.end >= stopped]
                load.targets = cluster.nodes
                begin = time.monotonic()
                time.sleep(3)
            failed = [op for op in during if not 200 <= op.status < 300]
            span = max(op.end for op in failed) - min(op.end for op in failed) if failed else 0
            check(len(failed) <= len(during) / 100, f"while it stood still: {load.summary(during)}")
            aim(span <= 1, f"failures within {span:.2f} s")
            slowest = max(op.end - op.begin for op in during)
            say(f"      the slowest request then took {slowest * 1000:.0f} ms")
            cluster.drained()
            say(f"  ok  hints drained {time.monotonic() - begin:.1f} s after it went on")
            cluster.settle()
            load.verify(cluster.nodes)
            inside.verify(cluster.nodes)

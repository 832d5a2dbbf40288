"""A retry returns the original result, even if that result has since moved to another table or node."""

import argparse
import contextlib
import pathlib
import sqlite3
import time

import pytest
from cluster import Cluster, Node, aim, check, free_ports, program, run, wait_until
from release import PREVIOUS, Release

ROWS = "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT :count)"
# A real result may expire in the same millisecond, so the fillers start behind the last one.
FIRST_POSITION = "max(:until << 16, (SELECT ifnull(max(position), 0) + 1 FROM result_log))"
# Ten minutes at 2,000 writes per second, and then almost as many as a node accepts.
FILLERS = {
    1_200_000: f"INSERT INTO result_log SELECT {FIRST_POSITION} + i, i % 256, randomblob(16), zeroblob(65), 0 FROM n",
    8_700_000: "INSERT INTO results SELECT i * 256 / :count, CAST(printf('%016d', i) AS BLOB), :until, zeroblob(65), 0 FROM n",
}


@pytest.mark.alone
def test_retries(options: argparse.Namespace, tmp_path: pathlib.Path) -> None:
    """Results survive a rolling upgrade, kill -9 and a slot transfer, and are found among millions of others within 256 MiB."""
    first_results: dict[str, object] = {}

    def write_and_retry(node: Node, stage: str) -> None:
        """A register keeps only the last eight results of its key, so most of these are in the log or the table."""
        for name in [*first_results, *(f"{stage}-{n:03}" for n in range(120))]:
            def add(name: str = name) -> object:
                answer = node.ask("PATCH", f"/kv/k{int(name[-3:]) % 4}?add=1", None, {"Idempotency-Key": name})
                return answer.ok and answer.version

            version = wait_until(f"{name} has a result", add, 30)
            assert first_results.setdefault(name, version) == version, name
        total = sum(int(node.get(f"k{n}").body) for n in range(4))
        check(total == len(first_results), f"{stage}: each of {total} increments is applied exactly once")

    with Cluster(1, rf=1, executable=Release(PREVIOUS, tmp_path).program, MEMORY_BYTES_MAX="256MiB") as cluster:
        old = cluster.nodes[0]
        write_and_retry(old, "released")
        http, grpc = free_ports(2)
        new = Node(2, http, grpc, cluster.folder, {"SEEDS": f"127.0.0.1:{old.grpc}", "MEMORY_BYTES_MAX": "256MiB"}, program())
        cluster.nodes.append(new)
        new.start().wait_ready()
        run(program(), "change", "--wait", "--host", new.url)
        write_and_retry(new, "mixed")
        old.executable = program()
        for stage in ("upgraded", "killed"):
            old.kill()
            old.start().wait_ready()
            write_and_retry(old, stage)
        cluster.settle()
        run(program(), "leave", "n1", "--yes", "--wait", "--host", new.url)
        write_and_retry(new, "transferred")
        for count, insert in list(FILLERS.items())[:1 if options.ci else 2]:
            new.stop()
            with contextlib.closing(sqlite3.connect(next(pathlib.Path(new.data).glob("*.db")))) as database, database:
                database.execute(f"{ROWS} {insert}", {"count": count, "until": int(time.time() + 600) * 1000})
            began = time.monotonic()
            new.start().wait_ready()
            seconds = time.monotonic() - began
            aim(seconds <= 2, f"ready after {seconds:.1f} s with {count:,} more results")
            write_and_retry(new, f"filled-{count}")
            check(new.rss_mib() < 256, f"the node uses {new.rss_mib():.0f} MiB")

"""One workload cannot use up the disk space that others need, and an operator can identify it."""

import argparse
import contextlib
import json
import os
import subprocess
from collections.abc import Iterator

from cluster import Answer, Cluster, Failed, Node, check, create_token, path_of, program, run, wait_until

from .disks import small_disk
from .healing import in_step
from .room import VALUE_BYTES, used, value_of

SETTING = "PREFIX_DISK_MAX"
DISK_MIB = 64
ABSENT = {"If-None-Match": "*"}
# Larger than the disk space that a checkpoint frees.
LARGE = "x" * (8 * 1024 * 1024)


@contextlib.contextmanager
def on_disks(*sizes_mib: int, rf: int = 3) -> Iterator[Cluster]:
    """Yields a cluster with disks of the given sizes, without starting it."""
    rules = {SETTING: "cache/=70%", "PREFIX_BYTES_MAX": "cache/=64MiB"}
    cluster = Cluster(rf=rf, **rules, ANTI_ENTROPY_INTERVAL="2s")
    with contextlib.ExitStack() as stack:
        for node, mib in zip(cluster.nodes, sizes_mib, strict=True):
            node.data = os.path.join(stack.enter_context(small_disk(mib)), "node")
        stack.callback(cluster.close)
        yield cluster


def is_rejected(answer: Answer) -> bool:
    return bool(answer.status == 507 and SETTING in answer.json()["detail"])


def other_jobs_work(node: Node, turn: int) -> None:
    answers = [
        node.put(f"sessions/{turn}", b"ada", ABSENT, ttl="30m"),
        node.ask("PATCH", path_of("limits/ada", add="1", ttl="60s")),
        node.put("leaders/mailer", b"me", ABSENT, ttl="30s"),
        node.delete("leaders/mailer", consistency="linearizable"),
        node.put("flags/new", b"on", consistency="all"),
    ]
    if not all(answer.ok for answer in answers):
        raise Failed(f"another workload failed on {node.name}: {answers}")


def status_of(node: Node) -> str:
    return subprocess.run([program(), "status", "--host", node.url], capture_output=True, text=True, check=False).stdout


def overfill_cache(cluster: Cluster) -> None:
    offered, stored = 3 * DISK_MIB * 1024 * 1024 // VALUE_BYTES, 0
    for turn in range(offered):
        node, key = cluster.nodes[turn % 3], f"cache/{turn}"
        answer = node.put(key, value_of(key))
        if not answer.ok and not is_rejected(answer):
            raise Failed(f"PUT {key}: {answer}")
        stored += answer.ok
        if turn % 16 == 0:
            other_jobs_work(node, turn)
    check(offered / 8 < stored < offered / 2, f"the cache accepted {stored} of {offered} values while the other workloads kept running")
    cluster.settle()
    check(not any(node.metric('a3_node_sick{cause="disk-full"}') for node in cluster.nodes), "no node reports a full disk")


def cache(_options: argparse.Namespace) -> None:
    """A cache tries to write three times the disk size. Other workloads keep running, and `a3 du` identifies the cache."""
    with on_disks(DISK_MIB, DISK_MIB, DISK_MIB) as cluster:
        first = cluster.start().nodes[0]
        overfill_cache(cluster)
        record = {"key": "cache/large", "value": LARGE}
        answers = [node.put("cache/large", LARGE, ABSENT) for node in cluster.nodes]
        answers.append(first.ask("POST", "/import", json.dumps(record) + "\n", timeout=60))
        check(all(map(is_rejected, answers)), f"conditional writes and imports are rejected, too: {answers}")
        batch = {"ops": [{"op": "put", **record}, {"op": "put", "key": "flags/old", "value": "off"}]}
        results = first.ask("POST", "/batch", json.dumps(batch)).json()["results"]
        check([result["status"] for result in results] == [507, 201], "in a batch, only the write to the cache fails")
        wait_until("the replicas converge", lambda: first.ask("GET", "/cluster/convergence").json()["status"] == "equal", 60, every=0.5)
        largest = json.loads(run(program(), "du", "--host", first.url, "-o", "json"))["groups"][0]
        check(largest["prefix"] == "cache/" and largest["bytes"] // VALUE_BYTES == largest["keys"], f"a3 du reports {largest}")
        run(program(), "delete", "--prefix", "cache/", "--yes", "--host", first.url)
        wait_until("the emptied cache accepts writes again", lambda: first.put("cache/again", value_of("again")).ok, 30)


def uneven(_options: argparse.Namespace) -> None:
    """Neither hinted handoff nor repair fills two small disks with cache entries from a larger one."""
    with on_disks(DISK_MIB, DISK_MIB, 4 * DISK_MIB, rf=2) as cluster:
        overfill_cache(cluster.start())
        small = cluster.nodes[0]
        repair_path = small.ask("POST", "/repair", b"{}", {"Content-Type": "application/json"}).headers["Location"]
        wait_until("the repair finishes", lambda: small.ask("GET", repair_path).json()["state"] != "running", 120, every=0.5)
        other_jobs_work(small, -1)
        check(used(small) < 0.9, f"after a repair, {used(small):.0%} of a small disk is in use")


def rejected_writes(_options: argparse.Namespace) -> None:
    """Failed writes kept on a large disk do not fill two smaller ones through reads or repair, and `a3 status` explains the mismatch."""
    with on_disks(DISK_MIB, DISK_MIB, 2 * DISK_MIB) as cluster:
        small, _, large = cluster.start().nodes
        for turn in range(2 * DISK_MIB * 1024 * 1024 // VALUE_BYTES):
            key = f"cache/{turn}"
            written = large.put(key, value_of(key))
            read = large.get(key)
            assert read.ok or not written.ok, f"GET {key}: {read}"

        stored = sum(small.put(f"sessions/{turn}", bytes(2000)).ok for turn in range(30))
        check(stored == 30, f"{stored} of 30 sessions are stored")
        warning = f"n1, n2 rejected repairs because of {SETTING}"
        wait_until("a3 status explains why the replicas differ", lambda: warning in status_of(small), 60, every=0.5)
        other_jobs_work(small, -1)

        run(program(), "delete", "--prefix", "cache/", "--yes", "--host", large.url)
        wait_until("the replicas converge", lambda: in_step(small), 120, every=0.5)
        wait_until("the warning is gone", lambda: SETTING not in status_of(small), 60, every=0.5)


def token_load(_options: argparse.Namespace) -> None:
    """The metrics count requests and bytes per token, including streamed responses."""
    cluster = Cluster(count=1, rf=1, HTTP_INSECURE="true")
    ca, node = cluster.secure(), cluster.nodes[0]
    with cluster:
        token = {"Authorization": f"Bearer {create_token(node, ca, 'ci', '--write', 'cache/')}"}
        answers = [node.put("cache/a", bytes(5000), token)]
        answers += [node.ask(method, "/kv/cache/a", None, token) for method in ("GET", "HEAD")]
        answers.append(node.ask("GET", "/export?prefix=cache/", None, token))
        check(all(answer.ok for answer in answers), "the token can write, read and export")
        counted = [node.metric('a3_token_requests_total{token="ci"}')]
        counted += [node.metric(f'a3_token_bytes_total{{token="ci",direction="{direction}"}}') for direction in ("received", "sent")]
        check(counted == [4, 5000, sum(len(answer.body) for answer in answers)], f"requests, bytes received and sent: {counted}")

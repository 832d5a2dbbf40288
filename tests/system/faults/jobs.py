"""One job cannot take the room of the others, and can be found."""

import argparse
import contextlib
import json
import os
import pathlib
import subprocess
from collections.abc import Iterator

from cluster import Answer, Cluster, Failed, Node, check, create_token, path_of, program, run, wait_until
from release import Release

from .disks import small_disk
from .healing import in_step
from .room import VALUE_BYTES, used, value_of

SETTING = "PREFIX_DISK_MAX"
DISK_MIB = 64
ABSENT = {"If-None-Match": "*"}
# Larger than the room that a checkpoint frees.
LARGE = "x" * (8 * 1024 * 1024)


@contextlib.contextmanager
def on_disks(*sizes_mib: int, rf: int = 3) -> Iterator[Cluster]:
    """A cluster that has not started yet."""
    rules = {SETTING: "cache/=70%", "PREFIX_BYTES_MAX": "cache/=64MiB"}
    cluster = Cluster(rf=rf, **rules, REQUEST_TIMEOUT="10s", ANTI_ENTROPY_INTERVAL="2s")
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
        raise Failed(f"another job fails at {node.name}: {answers}")


def status_of(node: Node) -> str:
    return subprocess.run([program(), "status", "--host", node.url], capture_output=True, text=True, check=False).stdout


def offer_three_disks(cluster: Cluster) -> None:
    offered, stored = 3 * DISK_MIB * 1024 * 1024 // VALUE_BYTES, 0
    for turn in range(offered):
        node, key = cluster.nodes[turn % 3], f"cache/{turn}"
        answer = node.put(key, value_of(key))
        if not answer.ok and not is_rejected(answer):
            raise Failed(f"PUT {key}: {answer}")
        stored += answer.ok
        if turn % 16 == 0:
            other_jobs_work(node, turn)
    check(offered / 8 < stored < offered / 2, f"the cache has {stored} of {offered} values, while logins, limits and leaders go on")
    cluster.settle()
    check(not any(node.metric('a3_node_sick{cause="disk-full"}') for node in cluster.nodes), "no node counts as full")


def cache(_options: argparse.Namespace) -> None:
    """A cache is offered three times the disks. Logins, limits and leaders go on, and `a3 du` names it."""
    with on_disks(DISK_MIB, DISK_MIB, DISK_MIB) as cluster:
        first = cluster.start().nodes[0]
        offer_three_disks(cluster)
        record = {"key": "cache/large", "value": LARGE}
        answers = [node.put("cache/large", LARGE, ABSENT) for node in cluster.nodes]
        answers.append(first.ask("POST", "/import", json.dumps(record) + "\n", timeout=60))
        check(all(map(is_rejected, answers)), f"conditional writes and imports are rejected, too: {answers}")
        batch = {"ops": [{"op": "put", **record}, {"op": "put", "key": "flags/old", "value": "off"}]}
        results = first.ask("POST", "/batch", json.dumps(batch)).json()["results"]
        check([result["status"] for result in results] == [507, 201], "a batch loses only its write to the cache")
        wait_until("the copies are in sync", lambda: first.ask("GET", "/cluster/convergence").json()["status"] == "equal", 60, every=0.5)
        largest = json.loads(run(program(), "du", "--host", first.url, "-o", "json"))["groups"][0]
        check(largest["prefix"] == "cache/" and largest["bytes"] // VALUE_BYTES == largest["keys"], f"a3 du names {largest}")
        run(program(), "delete", "--prefix", "cache/", "--yes", "--host", first.url)
        wait_until("the emptied cache takes values", lambda: first.put("cache/again", value_of("again")).ok, 30)


def uneven(_options: argparse.Namespace) -> None:
    """Neither hints nor repair fill two small disks with the cache of a large one."""
    with on_disks(DISK_MIB, DISK_MIB, 4 * DISK_MIB, rf=2) as cluster:
        offer_three_disks(cluster.start())
        small = cluster.nodes[0]
        where = small.ask("POST", "/repair", b"{}", {"Content-Type": "application/json"}).headers["Location"]
        wait_until("a repair ends", lambda: small.ask("GET", where).json()["state"] != "running", 120, every=0.5)
        other_jobs_work(small, -1)
        check(used(small) < 0.9, f"after a repair, {used(small):.0%} of a small disk is in use")


def rejected_writes(_options: argparse.Namespace) -> None:
    """Neither reads nor repair fill two disks with the failed writes that a larger one kept, and `a3 status` explains the difference."""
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
        wait_until("the status says why the copies differ", lambda: warning in status_of(small), 60, every=0.5)
        other_jobs_work(small, -1)

        run(program(), "delete", "--prefix", "cache/", "--yes", "--host", large.url)
        wait_until("the copies converge", lambda: in_step(small), 120, every=0.5)
        wait_until("the warning is gone", lambda: SETTING not in status_of(small), 60, every=0.5)


def mixed(_options: argparse.Namespace) -> None:
    """A node of 0.3.0 responds with 507 if the other replicas have no room for a prefix."""
    with on_disks(DISK_MIB, DISK_MIB, DISK_MIB) as cluster:
        old, *others = cluster.nodes
        (folder := pathlib.Path(cluster.folder, "release")).mkdir()
        old.executable = Release("0.3.0", folder).program
        for node in others:
            node.settings[SETTING] = "cache/=1%"
        cluster.start()
        answer = old.put("cache/large", 2 * value_of("large"))
        check(answer.status == 507, f"the old node understands the replicas: {answer}")
        other_jobs_work(old, 0)


def token_load(_options: argparse.Namespace) -> None:
    """The metrics have the requests and the bytes of a token, also those of a stream."""
    cluster = Cluster(count=1, rf=1, HTTP_INSECURE="true")
    ca, node = cluster.secure(), cluster.nodes[0]
    with cluster:
        token = {"Authorization": f"Bearer {create_token(node, ca, 'ci', '--write', 'cache/')}"}
        answers = [node.put("cache/a", bytes(5000), token)]
        answers += [node.ask(method, "/kv/cache/a", None, token) for method in ("GET", "HEAD")]
        answers.append(node.ask("GET", "/export?prefix=cache/", None, token))
        check(all(answer.ok for answer in answers), "the token writes, reads and exports")
        counted = [node.metric('a3_token_requests_total{token="ci"}')]
        counted += [node.metric(f'a3_token_bytes_total{{token="ci",direction="{way}"}}') for way in ("received", "sent")]
        check(counted == [4, 5000, sum(len(answer.body) for answer in answers)], f"requests, bytes received and sent: {counted}")

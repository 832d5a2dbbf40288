"""Data from every release is still readable, and every released interface still exists. The fixtures are in tests/released/."""

import base64
import csv
import json
import os
import shutil
from typing import Any

import interface
import pytest
from cluster import Client, Cluster, Failed, Node, check, program, run, say, wait_until
from faults.healing import in_step
from release import Release, record, since

# The problem codes of earlier releases, which interface.json does not list.
PROBLEMS = [
    "bad-request", "bad-key", "bad-parameters", "bad-body", "bad-line", "cross-site", "no-such-key", "no-such-page",
    "no-such-operation", "no-such-member", "no-such-change", "method-not-allowed", "body-timeout", "conflict",
    "version-conflict", "condition-count-exhausted", "change-under-way", "change-unfit", "watch-gone", "precondition-failed",
    "value-too-large", "body-too-large", "line-too-long", "batch-answer-full", "key-too-long", "uri-too-long",
    "unsupported-encoding", "idempotency-key-reused", "headers-too-large", "internal", "store-damaged", "overloaded",
    "unavailable", "not-ready", "clock-skew", "backup-running", "timed-out", "change-undecided", "disk-full",
    "no-such-trace", "needs-token", "not-allowed", "too-many-tokens", "no-cluster-ca", "needs-https", "unknown-host",
    "bad-range", "lock-lost", "no-such-token", "not-a-number", "not-json", "not-ok-to-stop", "not-upgraded", "out-of-range",
    "state-locked", "wrong-digest", "unsupported-patch",
]
# A restored node may replace a member once the member has been down for a minute.
REPLACED_SECONDS = 60 + 60


# --- data that a release wrote ----------------------------------------------------------------------------------------


def same_records(node: Node, expected: dict[bytes, dict[str, Any]], what: str) -> None:
    """Checks that each key has the expected value, ETag, content type and expiry time."""
    client, wrong = Client(node.http), []
    for key, wanted in expected.items():
        found = record(client, key)
        changed = [f"{name} is {found[name]}, was {wanted[name]}" for name in wanted if found[name] != wanted[name]]
        if changed:
            wrong.append(f"{key[:40]!r}: {', '.join(changed)}")
    if wrong:
        raise Failed("\n    ".join([f"{what}: {len(wrong)} of {len(expected)} keys have changed at {node.name}", *wrong[:5]]))
    say(f"  ok  {what}: {len(expected)} keys are unchanged on {node.name}")


def released_cluster(release: Release) -> Cluster:
    cluster = Cluster(rf=2, REQUEST_TIMEOUT="10s")
    for node in cluster.nodes:
        shutil.copytree(release.path(f"node{node.num}"), node.data)
    return cluster


def converge(cluster: Cluster) -> None:
    cluster.drained(60)
    wait_until("all copies are equal", lambda: in_step(cluster.nodes[0], deep="true"), 60, every=0.5)


@pytest.mark.gate
def test_directories(release: Release) -> None:
    """A cluster starts from a release's data directories with its identity and every record intact."""
    expected = release.expected()
    with released_cluster(release) as cluster:
        same_records(cluster.nodes[0], expected, "released directories")
        for node in cluster.nodes:
            with open(os.path.join(release.path(f"node{node.num}"), "identity")) as file:
                instance = json.load(file)["instance"]
            check(node.ask("GET", "/").json()["instance"] == instance, f"{node.name} keeps its instance ID")
        converge(cluster)
        etags_guard(cluster, expected)


def test_node_backup(release: Release) -> None:
    """A lost node is restored from a node backup made by an earlier release."""
    expected = release.expected()
    with released_cluster(release) as cluster:
        lost, *others = cluster.nodes
        converge(cluster)
        lost.kill()
        shutil.rmtree(lost.data)
        run(program(), "restore", release.path("backup-n1.db"), env=lost.environment())
        lost.start()
        for node in others:
            same_records(node, expected, f"released directories without {lost.name}")
        lost.wait_ready(REPLACED_SECONDS)
        cluster.settle()
        same_records(lost, expected, "restored from the released backup")
        etags_guard(cluster, expected)


@pytest.mark.gate
@pytest.mark.parametrize("release", since("0.3.0"), indirect=True)
def test_cluster_backup(release: Release) -> None:
    """A cluster backup made by an earlier release can be restored into a new cluster."""
    with Cluster(rf=2, REQUEST_TIMEOUT="10s") as cluster:
        run(program(), "restore", release.path("cluster-backup"), "--host", cluster.nodes[0].url)
        # The release wrote more keys after this backup.
        (part,) = release.folder.glob("cluster-backup/*/keys-*.ndjson")
        expected = release.expected()
        same_records(cluster.nodes[1], {key: expected[key] for key in records(str(part))}, "the released backup of the cluster")


def etags_guard(cluster: Cluster, expected: dict[bytes, dict[str, Any]]) -> None:
    """Checks that an ETag issued by an earlier release permits exactly one conditional write."""
    locks = {key.decode(): answer["etag"] for key, answer in expected.items() if key.startswith(b"lock/")}
    for index, (key, etag) in enumerate(locks.items()):
        node = cluster.nodes[index % len(cluster.nodes)]
        statuses = [node.put(key, b"changed", {"If-Match": etag}).status for _ in range(2)]
        if statuses != [200, 412]:
            raise Failed(f"{key}: two writes with If-Match: {etag} returned {statuses}, not [200, 412]")
    check(locks, f"each of the release's {len(locks)} ETags permits exactly one conditional write")


@pytest.mark.gate
def test_exports(release: Release) -> None:
    """Importing a release's exports or backup into an empty cluster reproduces the same records."""
    with open(release.path("backup.ndjson"), "w") as file:
        file.write(run(program(), "export", "--backup", release.path("backup-n1.db")))
    for name in ("export.ndjson", "export.csv", "backup.ndjson"):
        with Cluster(1, rf=1, REQUEST_TIMEOUT="10s") as cluster:
            fill(cluster.nodes[0], release, name)


def fill(node: Node, release: Release, name: str) -> None:
    """Imports a file into an empty cluster, which must then export the same lines."""
    run(program(), "import", release.path(name), "--host", node.url)
    lines, expected = records(release.path(name)), release.expected()
    same_records(node, {key: expected[key] for key in lines}, name)
    exported = os.path.join(node.data, name)
    run(program(), "export", exported, "--host", node.url)
    found = records(exported)
    wanted = {key: line for key, line in lines.items() if expected[key]["status"] == 200}
    # A later release may add fields to a line.
    same = {key for key, line in found.items() if key in wanted and line.items() >= wanted[key].items()}
    changed = sorted((wanted.keys() | found.keys()) - same)
    if changed:
        raise Failed(f"{name}: {len(changed)} of {len(wanted)} lines differ between import and export: {changed[:5]}")
    say(f"  ok  {name}: the cluster exports the same {len(wanted)} lines")


def records(path: str) -> dict[bytes, dict[str, Any]]:
    """Returns the lines of an export, indexed by key."""
    csv.field_size_limit(1 << 30)
    with open(path, encoding="utf-8", newline="") as file:
        lines = csv.DictReader(file) if path.endswith(".csv") else map(json.loads, file)
        return {base64.b64decode(line.get("key_base64") or "") or line["key"].encode(): line for line in lines if "end" not in line}


# --- what scripts and dashboards use ----------------------------------------------------------------------------------


@pytest.mark.gate
def test_interface() -> None:
    """Every released command, flag, setting, metric, label, REST operation, parameter and problem code still exists."""
    with Cluster(rf=2, REQUEST_TIMEOUT="10s") as cluster:
        if not cluster.nodes[0].put("key", b"value").ok:
            raise Failed("could not store a key")
        wanted = interface.names(interface.released())
        gone = sorted(wanted - interface.names(interface.read(program(), cluster.nodes)))
        gone += [f"problem {code}" for code in PROBLEMS if cluster.nodes[0].ask("GET", f"/problems/{code}").status != 200]
        if gone:
            raise Failed("\n    ".join([f"{len(gone)} released names no longer exist:", *gone]))
        say(f"  ok  all {len(wanted) + len(PROBLEMS):,} released names still exist")

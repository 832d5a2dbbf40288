"""Data from every release is still readable, and every released interface still exists. The fixtures are in tests/released/."""

import base64
import contextlib
import csv
import json
import os
import pathlib
import shutil
import time
from typing import Any

import interface
import pytest
from cluster import Answer, Client, Cluster, Failed, Node, check, create_token, has_all_features, program, run, say, wait_until
from faults.clocks import Skewed
from faults.disks import small_disk
from faults.healing import in_step
from faults.registers import DISK_MIB, create_session
from faults.room import used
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
    "state-locked", "wrong-digest", "unsupported-patch", "mistimed", "wrong-cluster",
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


def released_cluster(directory: pathlib.Path, count: int = 3, rf: int = 2, **settings: str) -> Cluster:
    """Returns a stopped cluster with copies of a fixture's data directories."""
    cluster = Cluster(count, rf, REQUEST_TIMEOUT="10s", **settings)
    for node in cluster.nodes:
        shutil.copytree(directory / f"node{node.num}", node.data)
    return cluster


def turn_back_clocks(cluster: Cluster, directory: pathlib.Path) -> None:
    """Makes the nodes start shortly after the fixture was written, for data that would have expired by today."""
    stopped_at = (directory / "node1" / "identity").stat().st_mtime
    clock = Skewed(cluster, int(stopped_at + 10 - time.time()))
    for node in cluster.nodes:
        node.settings.update(clock.env)


def converge(cluster: Cluster) -> None:
    cluster.drained(60)
    wait_until("all copies are equal", lambda: in_step(cluster.nodes[0], deep="true"), 60, every=0.5)


@pytest.mark.gate
def test_directories(release: Release) -> None:
    """A cluster starts from a release's data directories with its identity and every record intact."""
    expected = release.expected()
    with released_cluster(release.folder) as cluster:
        same_records(cluster.nodes[0], expected, "released directories")
        for node in cluster.nodes:
            with open(os.path.join(release.path(f"node{node.num}"), "identity")) as file:
                instance = json.load(file)["instance"]
            check(node.ask("GET", "/").json()["instance"] == instance, f"{node.name} keeps its instance ID")
        converge(cluster)
        etags_guard(cluster, expected)


@pytest.mark.parametrize("absent_name", ["n1", "n2", "n3"])
@pytest.mark.parametrize("release", ["0.1.0", "0.2.0"], indirect=True)
def test_member_down(release: Release, absent_name: str) -> None:
    """A cluster stays at feature level 0 while a member is down. Requests work or are refused clearly, and nothing is lost."""
    expected = release.expected()
    with contextlib.closing(released_cluster(release.folder)) as cluster:
        [absent] = [node for node in cluster.nodes if node.name == absent_name]
        running = [node.start() for node in cluster.others(absent)]
        for node in running:
            node.wait_ready()
        for node in running:
            same_records(node, expected, f"without {absent.name}")
        check(running[0].ask("GET", "/cluster").json()["features"] == 0, "the cluster is at feature level 0")

        changed = write_plainly(running)
        locks = {key.decode(): answer["etag"] for key, answer in expected.items() if key.startswith(b"lock/")}
        first_answers = {key: take_lock(running[0], key, etag) for key, etag in locks.items()}
        check_conditional_writes(running[1], absent, locks, first_answers)

        counter = next(key for key in map(str, range(100)) if absent.name not in home_replicas(running[0], key))
        update = running[0].ask("PATCH", f"/kv/{counter}?add=1")
        check(update.ok, f"an update works: {update}")

        absent.start()
        cluster.wait_ready()
        wait_until("the feature level has risen", lambda: all(map(has_all_features, cluster.nodes)), 30)

        for key, etag in locks.items():
            first, retry = first_answers[key], take_lock(absent, key, etag)
            assert retry.ok, (key, retry)
            assert not first.ok or retry.version == first.version, (key, first, retry)
        converge(cluster)
        untouched = {key: answer for key, answer in expected.items() if key.decode(errors="replace") not in changed | locks}
        same_records(absent, untouched, f"after {absent.name} has returned")
        for key, value in (changed | dict.fromkeys(locks, b"taken")).items():
            answer = absent.get(key, consistency="all")
            assert (answer.body if answer.status != 404 else None) == value, (key, answer)
        total = absent.ask("PATCH", f"/kv/{counter}?add=1").json()["value"]
        check(total == (2 if update.ok else 1), "the counter includes exactly the acknowledged updates")


def write_plainly(nodes: list[Node]) -> dict[str, bytes | None]:
    """Creates, overwrites and deletes keys, and returns their new values."""
    writer, reader = nodes
    listed = [item["key"] for item in writer.ask("GET", "/kv?prefix=plain/&limit=20").json()["items"]]
    values: dict[str, bytes | None] = {f"new/{number}": b"created" for number in range(10)}
    values |= dict.fromkeys(listed[:10], b"overwritten")
    values |= dict.fromkeys(listed[10:])

    for key, value in values.items():
        written = writer.put(key, value) if value else writer.delete(key)
        assert written.ok, (key, written)
        found = reader.get(key)
        assert (found.body if found.status != 404 else None) == value, (key, found)
    check(len(values) == 30, "a listing and 30 plain writes succeed, and the other node reads them")
    return values


def home_replicas(node: Node, key: str) -> list[str]:
    return list(node.ask("GET", f"/cluster/placement?key={key}").json()["home_replicas"])


def take_lock(node: Node, key: str, etag: str) -> Answer:
    return node.put(key, b"taken", {"If-Match": etag, "Idempotency-Key": key}, timeout="3s")


def check_conditional_writes(node: Node, absent: Node, etags: dict[str, str], answers: dict[str, Answer]) -> None:
    """With two replicas, a conditional write needs both. If it has them, it is applied once."""
    for key, answer in answers.items():
        if absent.name in home_replicas(node, key):
            assert answer.outcome == "not_applied", (key, answer)
            assert absent.name in [failure["node"] for failure in answer.json()["failed"]], (key, answer)
        else:
            assert answer.ok, (key, answer)
            assert take_lock(node, key, etags[key]).version == answer.version, key
            assert node.put(key, b"stolen", {"If-Match": etags[key]}).status == 412, key

    applied_count = sum(answer.ok for answer in answers.values())
    check(0 < applied_count < len(answers), f"{applied_count} conditional writes are applied once, and the others name {absent.name}")


def test_retries(release: Release) -> None:
    """A write that the release has applied is retried after the upgrade. It gets the original result, and changes nothing."""
    directory = release.unpack("retries")
    results = json.loads((directory / "results.json").read_text())
    cluster = released_cluster(directory, count=1, rf=1)
    turn_back_clocks(cluster, directory)

    with cluster:
        [node] = cluster.nodes
        before = node.get("key")
        answers = {name: node.put("key", name, {"Idempotency-Key": name}) for name in results}

        assert {name: [answer.status, answer.version] for name, answer in answers.items()} == results
        assert node.get("key").version == before.version


@pytest.mark.parametrize("release", ["0.3.0"], indirect=True)
def test_full_of_copies(release: Release) -> None:
    """A node whose disk is full of expired session values reclaims the space after the upgrade."""
    directory = release.unpack("full")
    cluster = Cluster(count=1, rf=1)
    turn_back_clocks(cluster, directory)
    [node] = cluster.nodes

    with small_disk(DISK_MIB) as disk:
        node.data = shutil.copytree(directory / "node1", os.path.join(disk, "node"))
        check(used(node) > 0.8, f"the release's directory fills {used(node):.0%} of the disk")

        with cluster:
            wait_until("the disk space is reclaimed", lambda: used(node) < 0.4, 60)
            check(create_session(node, 10_000).ok, f"the node accepts new sessions, with {used(node):.0%} of the disk in use")
            check(node.ask("PATCH", "/kv/kept?ttl=1h").ok, "the value without an expiry time can still be updated")
            check(node.get("kept").body == b"kept " * 10_000, "that value is intact")


def test_node_backup(release: Release) -> None:
    """A lost node is restored from a node backup made by an earlier release."""
    expected = release.expected()
    with released_cluster(release.folder) as cluster:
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


# --- CA files and access tokens ---------------------------------------------------------------------------------------


def status_with(token: str, node: Node, path: str) -> int:
    return int(node.ask("GET", path, headers={"Authorization": f"Bearer {token}"}).status)


def check_tokens(cluster: Cluster, tokens: dict[str, str]) -> None:
    for node in cluster.nodes:
        assert status_with(tokens["admin"], node, "/tokens") == 200
        assert status_with(tokens["reader"], node, "/kv/shared/greeting") == 200
        assert status_with(tokens["reader"], node, "/kv/private") == 403
        assert status_with(tokens["revoked"], node, "/kv/shared/greeting") == 401
    say("  ok  every node honors the permissions of the released tokens, and rejects the revoked one")


@pytest.mark.gate
@pytest.mark.parametrize("release", since("0.2.0"), indirect=True)
def test_secured(release: Release) -> None:
    """A secured cluster starts from a release's directories and CA file. Its tokens, revocations and certificate still apply."""
    directory = release.unpack("secured")
    ca = str(directory / "ca.pem")
    tokens = json.loads((directory / "tokens.json").read_text())
    Client.token = tokens["admin"]

    with released_cluster(directory, CLUSTER_CA=ca) as cluster:
        first = cluster.nodes[0]
        check_tokens(cluster, tokens)

        client = {**os.environ, "A3_TOKEN": tokens["reader"], "A3_CA_FILE": str(directory / "certificate.pem")}
        value = run(program(), "get", "shared/greeting", "--host", f"https://127.0.0.1:{first.http}", env=client)
        check(value == "hello", "a client with the released certificate trusts the node")

        new_token = create_token(first, ca, "new", "--admin")
        check(status_with(new_token, first, "/tokens") == 200, "the released CA file signs a new token")

        [reader] = [token for token in first.ask("GET", "/tokens").json()["tokens"] if token["name"] == "reader"]
        assert first.ask("DELETE", f"/tokens/{reader['id']}").ok
        check(status_with(tokens["reader"], first, "/kv/shared/greeting") == 401, "a released token can be revoked")


@pytest.mark.parametrize("release", since("0.3.0"), indirect=True)
def test_secured_backup(release: Release) -> None:
    """The tokens and revocations in a release's backup carry over to a new cluster with the same CA."""
    directory = release.unpack("secured")
    ca = str(directory / "ca.pem")

    with contextlib.closing(Cluster(CLUSTER_CA=ca, REQUEST_TIMEOUT="10s")) as cluster:
        first, *_ = [node.start() for node in cluster.nodes]
        Client.token = create_token(first.wait_ready(), ca, "new", "--admin")
        cluster.wait_ready()

        run(program(), "restore", str(directory / "cluster-backup"), "--host", first.url, env={**os.environ, "CLUSTER_CA": ca})

        check_tokens(cluster, json.loads((directory / "tokens.json").read_text()))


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

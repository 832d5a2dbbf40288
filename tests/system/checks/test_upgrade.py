"""Upgrades a cluster from the previous release, one node at a time and under load.

The released binary comes from the directory in A3_RELEASES, or is built from its commit.
"""

import contextlib
import filecmp
import json
import os
import pathlib
import re
import shutil
import sqlite3
import subprocess
import time
from typing import Any

import pytest
from cluster import ROOT, Client, Cluster, Failed, Node, check, create_token, has_all_features, program, run, say, wait_until
from faults.healing import in_step
from faults.repeats import again, definite, match
from faults.traffic import Traffic
from load import Load, store_many
from pages import BLOCK
from release import OUTDATED, PREVIOUS, Release

PAGE = pathlib.Path(ROOT, "docs/operations/upgrade.md").read_text()
[PREVIOUS_LEVEL] = re.findall(r"`FEATURE_LEVEL_MAX=([1-9]\d*)`", PAGE)


@pytest.fixture
def release(tmp_path: pathlib.Path) -> Release:
    return Release(PREVIOUS, tmp_path)


def test_rolling(release: Release) -> None:
    """Nodes are upgraded one at a time under load. One old and one upgraded node are killed along the way."""
    with Cluster(rf=3, executable=release.program, REQUEST_TIMEOUT="5s") as cluster:
        requests = [named_request(cluster, f"released-{n}") for n in range(10)]
        # If a live node does not respond, the client must not retry at the killed one.
        targets = list(cluster.nodes)
        traffic = Traffic(targets, keys=100, counters=(1, 3, 3))
        with traffic:
            traffic.more(1000)
            upgrade(cluster, cluster.nodes[0])
            traffic.more(1000)
            for node in cluster.nodes[:2]:
                targets.remove(node)
                node.kill()
                traffic.more(500)
                node.start().wait_ready(30)
                cluster.settle()
                targets.append(node)
                say(f"  ok  {node.name} was killed and has rejoined the mixed-version cluster")
            requests += [named_request(cluster, f"mixed-{n}") for n in range(10)]
            for node in cluster.nodes[1:]:
                upgrade(cluster, node)
                traffic.more(1000)
            wait_until("the cluster uses all features", lambda: all(map(has_all_features, cluster.nodes)), 30)
            traffic.more(1000)
        traffic.prove()
        for request in requests:
            again(cluster.nodes, *request)
        say(f"  ok  {len(requests)} requests retried with their Idempotency-Key return the original response and change nothing")
        wait_until("all copies are equal", lambda: in_step(cluster.nodes[0], deep="true"), 30, every=0.5)
        say("  ok  all copies are equal")


def test_secured(release: Release) -> None:
    """Rolling restarts under load secure a cluster from the previous release, rotate its CA, and turn security off again."""
    with Cluster(rf=3, executable=release.program, REQUEST_TIMEOUT="5s") as cluster:
        first = cluster.nodes[0]
        traffic = Traffic(cluster.nodes, keys=50, plain=1, strict=1, counters=(1,))
        new, old = cluster.secure("new.pem"), cluster.secure("old.pem")
        insecure = {"MESH_INSECURE": "true", "HTTP_INSECURE": "true"}

        def restart_all(what: str, *files: str, **settings: str) -> None:
            ca = os.path.join(cluster.folder, "+".join(map(os.path.basename, ("cas", *files))))
            pathlib.Path(ca).write_text("".join(pathlib.Path(file).read_text() for file in files))
            for node in cluster.nodes:
                node.executable = program()
                # An empty variable counts as not set.
                node.settings.update(dict.fromkeys(insecure, ""), CLUSTER_CA=ca if files else "", **settings)
                cluster.restart(node)
                traffic.more(30)
            say(f"  ok  {what}")

        with traffic:
            restart_all("all nodes have the CA, and accept clients without a token", old, **insecure)
            check(first.metric("a3_http_requests_without_token_total"), "a metric counts requests without a token")
            Client.token = old_token = create_token(first, old, "old", "--admin")
            restart_all("all nodes require TLS from peers and tokens from clients", old)
            restart_all("all nodes trust the new CA, too", old, new)
            restart_all("all nodes use the new CA", new, old)
            child_token = first.ask("POST", "/tokens", json.dumps({"name": "heir", "admin": True})).json()["token"]
            Client.token = create_token(first, os.path.join(cluster.folder, "cas+new.pem+old.pem"), "new", "--admin")
            restart_all("all nodes trust only the new CA", new)
            statuses = [first.ask("GET", "/kv", headers={"Authorization": f"Bearer {token}"}).status for token in (old_token, child_token)]
            check(statuses == [401, 401], "a token from the old CA is rejected, as is a token created with it")
            check("is not the CA" not in pathlib.Path(first.log).read_text(), "no step of the rotation is logged as a CA mismatch")
            restart_all("all nodes accept clients without a token again", new, **insecure)
            Client.token = None
            restart_all("the cluster is open again", HTTP_INSECURE="true")
            restart_all("the cluster stays open without HTTP_INSECURE")
        traffic.prove()


def test_tokens(release: Release) -> None:
    """A secured cluster is upgraded under load. Its CA, tokens and revocations are preserved."""
    cluster = Cluster(rf=3, executable=release.program, REQUEST_TIMEOUT="5s")
    ca = os.path.join(cluster.folder, "released.pem")
    run(release.program, "ca", "new", ca)
    valid: list[str] = []
    revoked: list[str] = []

    def create_and_revoke(node: Node) -> None:
        kept, ended = (node.ask("POST", "/tokens", json.dumps({"name": name, "read": [""]})).json() for name in ("kept", "ended"))
        check(not node.ask("DELETE", f"/tokens/{ended['id']}").json()["missing"], f"{node.name} revokes a token on all members")
        valid.append(kept["token"])
        revoked.append(ended["token"])

    def check_tokens() -> None:
        found = {(token in valid, node.ask("GET", "/kv?limit=1", headers={"Authorization": f"Bearer {token}"}).status)
                 for node in cluster.nodes for token in valid + revoked}
        check(found == {(True, 200), (False, 401)}, f"every node accepts {len(valid)} tokens, and rejects as many revoked ones")

    try:
        for node in cluster.nodes:
            node.settings["CLUSTER_CA"] = ca
            node.start()
        Client.token = create_token(cluster.nodes[0].wait_ready(30), ca, "admin", "--admin")
        cluster.wait_ready()
        with Traffic(cluster.nodes, keys=50, plain=1, strict=1, counters=(1,)) as traffic:
            for node in cluster.nodes:
                # From the second round on, the first node runs the current binary and the last node runs the released one.
                for target in (cluster.nodes[0], cluster.nodes[-1]):
                    create_and_revoke(target)
                upgrade(cluster, node)
                check_tokens()
                traffic.more(100)
        traffic.prove()
        for node in cluster.nodes:
            node.kill()
        cluster.start()
        check_tokens()
    finally:
        cluster.close()


def test_fallbacks(release: Release) -> None:
    """With two replicas, plain requests succeed while a node is down, and old and new nodes store hints for each other."""
    with Cluster(rf=2, executable=release.program, REQUEST_TIMEOUT="5s") as cluster:
        load = Load(cluster.nodes, keys=100, threads=2)
        with load:
            for node in cluster.nodes:
                for executable in (release.program, program()):
                    load.targets.remove(node)
                    hand_off(cluster, node, executable)
                    load.targets.append(node)
        load.verify(cluster.nodes)
        refused = [op for op in load.failures() if op.status]
        check(not refused, f"no running node failed a request: {load.summary(refused or None)}")
        wait_until("all copies are equal", lambda: in_step(cluster.nodes[0], deep="true"), 30, every=0.5)
        say("  ok  all copies are equal")


@pytest.mark.parametrize(("nodes", "copies"), [(3, 2), (5, 2), (5, 3)])
def test_waiting_hints(release: Release, nodes: int, copies: int) -> None:
    """Nodes are upgraded under load while they hold hints for a dead member. No acknowledged write is lost."""
    with Cluster(nodes, rf=copies, executable=release.program, REQUEST_TIMEOUT="5s", ANTI_ENTROPY_INTERVAL="1h") as cluster:
        *holders, absent = cluster.nodes
        # The load only writes, because reads may be stale until the old hints are delivered.
        load = Load(holders, keys=100, threads=2, reads=0)
        absent.kill()
        # Nothing overwrites these keys, so only the old hints can bring them to the dead member.
        early = Load(holders, keys=100, prefix="early")
        check(all(node.hints() for node in holders), f"all other nodes hold hints for {absent.name}")

        with load:
            for node in holders:
                node.executable = program()
                cluster.restart(node, settle=False)
                check(node.hints(), f"{node.name} runs the current binary, and has kept its hints")
                wait_until(f"all nodes reach {node.name} again", lambda: reach_each_other(holders), 60)
                check_writes_succeed(load)

            absent.executable = program()
            absent.start().wait_ready(30)
            cluster.settle()
            check_writes_succeed(load)

        cluster.drained()
        wait_until("the hints have made all copies equal", lambda: in_step(absent, deep="true"), 30, every=0.5)
        early.verify(cluster.nodes)
        load.verify(cluster.nodes)


def reach_each_other(nodes: list[Node]) -> bool:
    views = [node.ask("GET", "/cluster").json()["members"] for node in nodes]
    return all(sum(member["reachable"] and member.get("state") == "serving" for member in view) == len(nodes) for view in views)


def check_writes_succeed(load: Load) -> None:
    began = time.monotonic()
    load.more(100)

    failures = [op for op in load.failures() if op.begin > began]
    check(not failures, f"100 more writes succeed without a failure {failures[:1] or ''}")


def blocks(heading: str) -> list[str]:
    """Returns the command blocks under a heading of the upgrade guide."""
    return [block["text"] for block in BLOCK.finditer(PAGE.split(f"### {heading}\n")[1].split("\n#")[0])]


def type_at(node: Node, release: Release, block: str) -> None:
    """Runs commands as if on a node's machine. A directory stands in for the machine, and systemctl is simulated."""
    home = pathlib.Path(node.data + "-home")
    if not home.exists():
        home.mkdir()
        shutil.copy(release.program, home / "a3-older")
        (home / "a3").symlink_to(program())
    node.executable = str(home / "a3")
    for line in block.splitlines():
        command = line.removeprefix("$ ").removeprefix("sudo ")
        if command == "systemctl stop a3":
            check(node.stop() == 0, f"{node.name} stops")
        elif command == "systemctl start --no-block a3":
            node.start()
        else:
            command = command.replace("/var/lib/a3", node.data).replace("/usr/bin", str(home))
            run("sh", "-c", f"./{command} --host {node.url}" if command.startswith("a3 ") else command, cwd=home)


def runs(node: Node, release: Release) -> bool:
    return filecmp.cmp(f"/proc/{node.process.pid}/exe", release.program, shallow=False)


def remove_key_list(node: Node) -> None:
    """Runs the statements of the upgrade guide."""
    [block] = blocks("Node by node")
    [statements] = re.findall(r"'(BEGIN;.*COMMIT)'", block, re.DOTALL)
    with contextlib.closing(sqlite3.connect(pathlib.Path(node.data, "a3.db"))) as database:
        database.executescript(statements)


def test_back(release: Release) -> None:
    """A rolling restart under load downgrades to the previous release. Each node keeps its identity and its keys."""
    with Cluster(rf=3, REQUEST_TIMEOUT="5s", FEATURE_LEVEL_MAX=PREVIOUS_LEVEL) as cluster:
        first = cluster.nodes[0]
        status = run(program(), "status", "--host", first.url)
        check(f"feature level {PREVIOUS_LEVEL}, capped by" in status, "a3 status shows the capped level")
        check(first.ask("GET", "/kv?reverse").json()["code"] == "upgrade-unfinished", "a reverse listing is refused")
        stored = {key: (key.encode(), first.put(key, key, consistency="all").version) for key in map(str, range(100))}
        instances = [node.ask("GET", "/").json()["instance"] for node in cluster.nodes]

        with Traffic(cluster.nodes, keys=100, plain=1, strict=1, counters=(1,)) as traffic:
            for node in cluster.nodes:
                traffic.more(300)
                check(node.stop() == 0, f"{node.name} stops")
                remove_key_list(node)
                node.executable = release.program
                node.start().wait_ready(30)
                cluster.settle()

                for bounded in (node for node in cluster.nodes if not runs(node, release)):
                    items = bounded.ask("GET", "/kv?after=1&before=13").json()["items"]
                    check([item["key"] for item in items] == ["10", "11", "12"], "a listing keeps its bounds")
            traffic.more(300)
        traffic.prove()

        check(all(runs(node, release) for node in cluster.nodes), "all nodes run the released binary")
        check([node.ask("GET", "/").json()["instance"] for node in cluster.nodes] == instances, "no node was replaced")
        for node in cluster.nodes:
            answers = {key: node.get(key, consistency="one") for key in stored}
            found = {key: (answer.body, answer.version) for key, answer in answers.items()}
            check(found == stored, f"{node.name} has all values with their versions")
        wait_until("all copies are equal", lambda: in_step(first, deep="true"), 30, every=0.5)


def test_back_at_once(release: Release) -> None:
    """An unreplicated cluster is downgraded as the upgrade guide describes."""
    with Cluster(rf=1, REQUEST_TIMEOUT="5s") as cluster:
        first = cluster.nodes[0]
        stored = {key: (key.encode(), first.put(key, key).version) for key in map(str, range(100))}
        for block, nodes in zip(blocks("All nodes at once"), ([first], cluster.nodes, cluster.nodes, [first]), strict=True):
            for node in nodes:
                type_at(node, release, block)
        check(runs(first, release), "the released binary is running")
        check({key: (first.get(key).body, first.get(key).version) for key in stored} == stored, "all keys keep their values and versions")


def test_outdated(release: Release, tmp_path_factory: pytest.TempPathFactory) -> None:
    """A new node exchanges no data with outdated members, and names the upgrade step. Once that is taken, nothing is missing."""
    too_old = Release(OUTDATED, tmp_path_factory.mktemp("outdated"))
    with Cluster(rf=3, executable=too_old.program, REQUEST_TIMEOUT="5s") as cluster:
        upgraded, *outdated = cluster.nodes
        assert upgraded.put("before", "1", consistency="all").ok
        upgraded.executable = program()
        upgraded.stop()
        upgraded.start()

        step = f"install {PREVIOUS} on every node first"

        def fails_with_step(node: Node, *command: str) -> bool:
            done = subprocess.run([program(), *command, "--host", node.url], capture_output=True, text=True, check=False)
            return done.returncode != 0 and step in done.stderr

        wait_until("the new node says why it is not ready", lambda: fails_with_step(upgraded, "health", "--ready"), 30)
        check(upgraded.put("refused", "1").outcome == "not_applied", "its writes do not reach the others")
        check(step in pathlib.Path(upgraded.log).read_text(), "its log names the upgrade step")
        wait_until("so does a3 health", lambda: fails_with_step(upgraded, "health"), 10)
        wait_until("so does a3 status, at any node", lambda: all(fails_with_step(node, "status") for node in cluster.nodes), 20)
        wait_until("the others are told", lambda: step in outdated[0].put("all", "1", consistency="all").body.decode(), 10)
        check(outdated[0].put("meanwhile", "1").ok, "the outdated majority still serves")

        for node in outdated:
            node.executable = release.program
            cluster.restart(node, settle=False)
        cluster.settle()
        wait_until("all copies are equal", lambda: in_step(upgraded, deep="true"), 30, every=0.5)
        found = {key: upgraded.get(key, consistency="all").status for key in ("before", "refused", "meanwhile")}
        check(found == {"before": 200, "refused": 404, "meanwhile": 200}, "the cut has ended, and no acknowledged write is lost")


def hand_off(cluster: Cluster, node: Node, executable: str) -> None:
    """Kills a node, waits until all others hold hints for it, and restarts it with `executable` to receive them."""
    node.kill()
    wait_until(f"all other nodes hold hints for {node.name}", lambda: all(other.hints() for other in cluster.others(node)), 20)
    node.executable = executable
    node.start().wait_ready(30)
    cluster.settle()
    cluster.drained(30)
    say(f"  ok  {node.name} was killed and received its hints on the {'current' if executable == program() else 'released'} binary")


def upgrade(cluster: Cluster, node: Node) -> None:
    node.executable = program()
    try:
        cluster.restart(node)
    except Failed as problem:
        raise Failed(f"the cluster does not recover after {node.name} is upgraded: {problem}") from None
    say(f"  ok  {node.name} runs the current binary")


def named_request(cluster: Cluster, key: str) -> tuple[Any, ...]:
    """Sends a request with an Idempotency-Key and overwrites its value. Returns what `again` needs to retry it."""
    first_node, _, last_node = cluster.nodes
    request = {"Idempotency-Key": f"request-{key}"}
    first = definite(first_node, key, b"the first", request)
    second = definite(last_node, key, b"the second", match(first.version))
    if not (first.ok and second.ok):
        raise Failed(f"could not store and then overwrite {key}: {first}, {second}")
    return key, request, (first.status, first.version), second


def test_mixed(release: Release) -> None:
    """Old and new nodes bootstrap a cluster together, exchange slots, and return the same keys to both versions of the CLI."""
    cluster = Cluster(rf=2, executable=release.program, REQUEST_TIMEOUT="5s")
    cluster.nodes[0].executable = program()
    with cluster:
        store_many([node.http for node in cluster.nodes], 1000)
        current, *_, released = cluster.nodes
        for copies, node in (("3", current), ("2", released), ("3", released)):
            run(program(), "replication-factor", copies, "--wait", "--yes", "--host", node.url)
        say("  ok  the replication factor changed from 2 to 3, back to 2, and to 3 again")
        exports = set()
        for executable in (release.program, program()):
            run(executable, "smoke", "--hosts", ",".join(node.url for node in cluster.nodes))
            exports |= {run(executable, "export", "--prefix", "key-", "--host", node.url) for node in cluster.nodes}
        check([text.count("\n") for text in exports] == [1001], "both binaries export the same 1,000 keys from every node")
        wait_until("all copies are equal", lambda: in_step(current, deep="true") and in_step(released, deep="true"), 30, every=0.5)
        say("  ok  all copies are equal")

"""Upgrades a cluster from each earlier release, one node at a time and under load.

The released binaries come from the directory in A3_RELEASES, or are built from their commits.
"""

import filecmp
import json
import os
import pathlib
import re
import shutil
import time
from typing import Any

import pytest
from cluster import ROOT, Client, Cluster, Failed, Node, check, create_token, free_ports, program, run, say, wait_until
from faults.healing import in_step
from faults.registers import create_session, on_small_disks
from faults.repeats import again, definite, match
from faults.room import used
from faults.traffic import Traffic
from load import Load, store_many
from pages import BLOCK
from release import PREVIOUS, Release

PAGE = pathlib.Path(ROOT, "docs/operations/upgrade.md").read_text()
# The releases whose feature level is below the current one.
FEWER_FEATURES = ["0.1.0", "0.2.0"]
# Every release gets `rolling` and `mixed`. The other scenarios need only both ends, and the first with today's feature level.
MILESTONES = ["0.1.0", "0.3.0", PREVIOUS]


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
                is_waiting = "until all members are upgraded" in run(program(), "status", "--host", cluster.nodes[0].url)
                check(
                    is_waiting == (release.version in FEWER_FEATURES),
                    "a3 status reports whether new features are waiting for the upgrade",
                )
                upgrade(cluster, node)
                traffic.more(1000)
            wait_until("the feature level has risen", lambda: all(map(has_all_features, cluster.nodes)), 30)
            say("  ok  the feature level has risen automatically")
            traffic.more(1000)
        traffic.prove()
        for request in requests:
            again(cluster.nodes, *request)
        say(f"  ok  {len(requests)} requests retried with their Idempotency-Key return the original response and change nothing")
        wait_until("all copies are equal", lambda: in_step(cluster.nodes[0], deep="true"), 30, every=0.5)
        say("  ok  all copies are equal")


@pytest.mark.parametrize("release", MILESTONES, indirect=True)
def test_secured(release: Release) -> None:
    """Rolling restarts under load secure a cluster from an earlier release, rotate its CA, and turn security off again."""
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
            restart_all("the cluster is open again")
        traffic.prove()


@pytest.mark.parametrize("release", ["0.2.0", "0.3.0", PREVIOUS], indirect=True)  # 0.1.0 has no tokens.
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


@pytest.mark.parametrize("release", MILESTONES, indirect=True)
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
@pytest.mark.parametrize("release", ["0.12.0"], indirect=True)  # The last release in which any fallback counts.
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
            command = command.replace("n2", node.name).replace("/var/lib/a3", node.data).replace("/usr/bin", str(home))
            run("sh", "-c", f"./{command} --host {node.url}" if command.startswith("a3 ") else command, cwd=home)


def feature_level(release: Release) -> str:
    [level] = re.findall(rf"^\|.* {re.escape(release.version)}\b.*\| (\d+) \|$", PAGE, re.MULTILINE)
    return str(level)


def runs(node: Node, release: Release) -> bool:
    return filecmp.cmp(f"/proc/{node.process.pid}/exe", release.program, shallow=False)


@pytest.mark.parametrize("release", MILESTONES, indirect=True)
def test_back(release: Release) -> None:
    """Nodes are upgraded with a capped feature level, and then downgraded under load as the upgrade guide describes."""
    level = feature_level(release)
    with Cluster(rf=3, executable=release.program, REQUEST_TIMEOUT="5s", FEATURE_LEVEL_MAX=level) as cluster:
        for node in cluster.nodes:
            upgrade(cluster, node)
        targets = list(cluster.nodes)
        with Traffic(targets, keys=100, plain=1, strict=1, counters=(1,)) as traffic:
            traffic.more(500)
            check(
                f"feature level {level}, capped by" in run(program(), "status", "--host", targets[0].url),
                "a3 status shows the capped level",
            )
            for node in cluster.nodes:
                targets.remove(node)
                type_at(node, release, *blocks("Node by node"))
                check(runs(node, release), f"{node.name} runs the released binary again")
                targets.append(node)
            traffic.more(500)
        traffic.prove()
        wait_until("all copies are equal", lambda: in_step(cluster.nodes[0], deep="true"), 30, every=0.5)


@pytest.mark.parametrize("release", ["0.5.0", PREVIOUS], indirect=True)
def test_back_with_data(release: Release) -> None:
    """A rolling restart under load downgrades to a release with the same schema. Each node keeps its identity and its keys."""
    with Cluster(rf=3, REQUEST_TIMEOUT="5s", FEATURE_LEVEL_MAX=feature_level(release)) as cluster:
        first = cluster.nodes[0]
        stored = {key: (key.encode(), first.put(key, key, consistency="all").version) for key in map(str, range(100))}
        instances = [node.ask("GET", "/").json()["instance"] for node in cluster.nodes]

        with Traffic(cluster.nodes, keys=100, plain=1, strict=1, counters=(1,)) as traffic:
            for node in cluster.nodes:
                traffic.more(300)
                node.executable = release.program
                cluster.restart(node)
            traffic.more(300)
        traffic.prove()

        check(all(runs(node, release) for node in cluster.nodes), "all nodes run the released binary")
        check([node.ask("GET", "/").json()["instance"] for node in cluster.nodes] == instances, "no node was replaced")
        for node in cluster.nodes:
            answers = {key: node.get(key, consistency="one") for key in stored}
            found = {key: (answer.body, answer.version) for key, answer in answers.items()}
            check(found == stored, f"{node.name} has all values with their versions")
        wait_until("all copies are equal", lambda: in_step(first, deep="true"), 30, every=0.5)


@pytest.mark.parametrize("release", MILESTONES, indirect=True)
def test_back_at_once(release: Release) -> None:
    """The feature level rises once no node caps it. An unreplicated cluster is then downgraded as the upgrade guide describes."""
    with Cluster(rf=1, REQUEST_TIMEOUT="5s", FEATURE_LEVEL_MAX="0") as cluster:
        first = cluster.nodes[0]
        for node in cluster.nodes:
            check(not has_all_features(first), f"{node.name} still caps the feature level")
            del node.settings["FEATURE_LEVEL_MAX"]
            cluster.restart(node)
        wait_until("the feature level has risen", lambda: all(map(has_all_features, cluster.nodes)), 30)
        stored = {key: (key.encode(), first.put(key, key).version) for key in map(str, range(100))}
        for block, nodes in zip(blocks("All nodes at once"), ([first], cluster.nodes, cluster.nodes, [first]), strict=True):
            for node in nodes:
                type_at(node, release, block)
        check(runs(first, release), "the released binary is running")
        check({key: (first.get(key).body, first.get(key).version) for key in stored} == stored, "all keys keep their values and versions")


@pytest.mark.parametrize("release", ["0.1.0", "0.2.0"], indirect=True)
def test_updates(release: Release) -> None:
    """Atomic updates are rejected while any member runs the old binary, and work once the last member is upgraded."""
    patch = {"Content-Type": "application/merge-patch+json"}
    # The method, query, body and headers of each update, with the value before and after it.
    kinds = {
        "add": ("PATCH", "?add=1", None, {}, b"41", b"42"),
        "merge": ("PATCH", "", b'{"b":2}', patch, b'{"a":1}', b'{"a":1,"b":2}'),
        "keep": ("PUT", "?ttl=keep", b"new", {}, b"old", b"new"),
    }
    with Cluster(rf=3, executable=release.program, REQUEST_TIMEOUT="5s") as cluster:
        first, *_, last = cluster.nodes

        def stored(key: str) -> tuple[Any, ...]:
            found = first.ask("GET", f"/kv/{key}?consistency=all&view=record").json()
            return found["value"].encode(), found["expires_at_ms"], found["version"]

        for key, (*_, old, _) in kinds.items():
            check(first.put(key, old, ttl="1h", consistency="all").ok, f"the key {key} has a value that expires")
        before = {key: stored(key) for key in kinds}
        for node in cluster.others(last):
            upgrade(cluster, node)
        for key, (method, query, sent, headers, *_) in kinds.items():
            *upgraded, released = (node.ask(method, f"/kv/{key}{query}", sent, headers) for node in cluster.nodes)
            found = {(answer.status, answer.json().get("code"), answer.json().get("outcome")) for answer in upgraded}
            check(found == {(503, "not-upgraded", "not_applied")}, f"{key}: upgraded nodes return 503 not-upgraded")
            check(released.status == 400 and stored(key) == before[key], f"{key}: {last.name} returns 400, and nothing has changed")
        upgrade(cluster, last)
        wait_until("the feature level has risen", lambda: all(map(has_all_features, cluster.nodes)), 30)
        for node, (key, (method, query, sent, headers, _, new)) in zip(cluster.nodes, kinds.items()):
            status = node.ask(method, f"/kv/{key}{query}", sent, headers).status
            check((status, *stored(key)[:2]) == (200, new, before[key][1]), f"{key} works at {node.name}, and keeps the expiry time")


@pytest.mark.parametrize("release", FEWER_FEATURES, indirect=True)
def test_too_late(release: Release) -> None:
    """A node from an old release cannot join a cluster that uses newer features, and is told why."""
    with Cluster(rf=3) as cluster:
        http, mesh = free_ports(2)
        late = Node(4, http, mesh, cluster.folder, dict(cluster.nodes[0].settings), release.program)
        cluster.nodes.append(late.start())
        wait_until(f"{late.name} logs that it is too old", lambda: "too old" in late.tail(), 30)
        check(len(cluster.nodes[0].ask("GET", "/cluster").json()["members"]) == 3, f"{late.name} has not joined, and its log says why")


@pytest.mark.parametrize("release", ["0.3.0"], indirect=True)
def test_full_of_copies(release: Release) -> None:
    """A node whose disk is full of expired session values reclaims the space after the upgrade."""
    with on_small_disks(Cluster(count=1, rf=1, executable=release.program)) as [node]:
        kept, numbers = os.urandom(50_000), iter(range(10_000))
        check(node.put("kept", kept, {"If-None-Match": "*"}).ok, "a value without an expiry time is stored")
        while create_session(node, next(numbers)).ok:
            pass
        check(used(node) > 0.8, f"the released binary fills the disk after {next(numbers)} sessions")
        node.stop()
        node.executable = program()
        node.start().wait_ready()
        wait_until("the disk space is reclaimed", lambda: used(node) < 0.4, 60)
        check(create_session(node, next(numbers)).ok, f"the current binary accepts new sessions, with {used(node):.0%} of the disk in use")
        check(node.ask("PATCH", "/kv/kept?ttl=1h").ok and node.get("kept").body == kept, "the live value is intact")


def has_all_features(node: Node) -> bool:
    cluster = node.ask("GET", "/cluster").json()
    return bool(cluster["features"] == cluster["features_supported"])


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

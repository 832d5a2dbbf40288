"""A cluster of each release is upgraded node by node, under load.

The released programs come from the folder A3_RELEASES, or are built from their commits.
"""

import filecmp
import json
import os
import pathlib
import re
import shutil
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
from release import Release, since

PAGE = pathlib.Path(ROOT, "docs/operations/upgrade.md").read_text()
# The releases whose feature level is below today's.
FEWER_FEATURES = ["0.1.0", "0.2.0"]


def test_rolling(release: Release) -> None:
    """Nodes of a released cluster get today's program one by one, under load, and one of each is killed in between."""
    with Cluster(rf=3, executable=release.program, REQUEST_TIMEOUT="5s") as cluster:
        requests = [named_request(cluster, f"released-{n}") for n in range(10)]
        # If a live node does not respond, the client must not retry at the killed one.
        asked = list(cluster.nodes)
        traffic = Traffic(asked, keys=100, counters=(1, 3, 3))
        with traffic:
            traffic.more(1000)
            upgrade(cluster, cluster.nodes[0])
            traffic.more(1000)
            for node in cluster.nodes[:2]:
                asked.remove(node)
                node.kill()
                traffic.more(500)
                node.start().wait_ready(30)
                cluster.settle()
                asked.append(node)
                say(f"  ok  {node.name} was killed and is back, beside nodes of the other program")
            requests += [named_request(cluster, f"mixed-{n}") for n in range(10)]
            for node in cluster.nodes[1:]:
                is_waiting = "until all members are upgraded" in run(program(), "status", "--host", cluster.nodes[0].url)
                check(is_waiting == (release.version in FEWER_FEATURES), "a3 status says whether new features wait for the upgrade")
                upgrade(cluster, node)
                traffic.more(1000)
            wait_until("the feature level has risen", lambda: all(map(has_all_features, cluster.nodes)), 30)
            say("  ok  the feature level has risen by itself")
            traffic.more(1000)
        traffic.prove()
        for request in requests:
            again(cluster.nodes, *request)
        say(f"  ok  {len(requests)} requests repeated under their Idempotency-Key have their first answer, and change nothing")
        wait_until("all copies are equal", lambda: in_step(cluster.nodes[0], deep="true"), 30, every=0.5)
        say("  ok  all copies are equal")


def test_secured(release: Release) -> None:
    """Under load, a released cluster becomes secured, changes its CA, and becomes open again, all node by node."""
    with Cluster(rf=3, executable=release.program, REQUEST_TIMEOUT="5s") as cluster:
        first = cluster.nodes[0]
        traffic = Traffic(cluster.nodes, keys=50, plain=1, strict=1, counters=(1,))
        new, old = cluster.secure("new.pem"), cluster.secure("old.pem")
        both = {"MESH_INSECURE": "true", "HTTP_INSECURE": "true"}

        def restart_all(what: str, *files: str, **settings: str) -> None:
            ca = os.path.join(cluster.folder, "+".join(map(os.path.basename, ("cas", *files))))
            pathlib.Path(ca).write_text("".join(pathlib.Path(file).read_text() for file in files))
            for node in cluster.nodes:
                node.executable = program()
                # An empty variable counts as not set.
                node.settings.update(dict.fromkeys(both, ""), CLUSTER_CA=ca if files else "", **settings)
                cluster.restart(node)
                traffic.more(30)
            say(f"  ok  {what}")

        with traffic:
            restart_all("all nodes have the CA, and accept clients without a token", old, **both)
            check(first.metric("a3_http_requests_without_token_total"), "a metric counts these clients")
            Client.token = old_token = create_token(first, old, "old", "--admin")
            restart_all("all nodes demand TLS of each other, and tokens of clients", old)
            restart_all("all nodes trust the new CA, too", old, new)
            restart_all("all nodes use the new CA", new, old)
            heir = first.ask("POST", "/tokens", json.dumps({"name": "heir", "admin": True})).json()["token"]
            Client.token = create_token(first, os.path.join(cluster.folder, "cas+new.pem+old.pem"), "new", "--admin")
            restart_all("all nodes have only the new CA", new)
            statuses = [first.ask("GET", "/kv", headers={"Authorization": f"Bearer {token}"}).status for token in (old_token, heir)]
            check(statuses == [401, 401], "the token of the old CA opens nothing, nor does a token that it has created")
            check("is not the CA" not in pathlib.Path(first.log).read_text(), "no round counts as a mistake")
            restart_all("all nodes accept clients without a token again", new, **both)
            Client.token = None
            restart_all("the cluster is open again")
        traffic.prove()


@pytest.mark.parametrize("release", since("0.2.0"), indirect=True)
def test_tokens(release: Release) -> None:
    """A secured cluster is upgraded under load. Its CA and its tokens last, and so do its revocations."""
    cluster = Cluster(rf=3, executable=release.program, REQUEST_TIMEOUT="5s")
    ca = os.path.join(cluster.folder, "released.pem")
    run(release.program, "ca", "new", ca)
    valid: list[str] = []
    revoked: list[str] = []

    def create_and_revoke(node: Node) -> None:
        kept, ended = (node.ask("POST", "/tokens", json.dumps({"name": name, "read": [""]})).json() for name in ("kept", "ended"))
        check(not node.ask("DELETE", f"/tokens/{ended['id']}").json()["missing"], f"{node.name} revokes a token at all members")
        valid.append(kept["token"])
        revoked.append(ended["token"])

    def judge() -> None:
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
                # From the second round on, the first node has today's program and the last one that of the release.
                for asked in (cluster.nodes[0], cluster.nodes[-1]):
                    create_and_revoke(asked)
                upgrade(cluster, node)
                judge()
                traffic.more(100)
        traffic.prove()
        for node in cluster.nodes:
            node.kill()
        cluster.start()
        judge()
    finally:
        cluster.close()


def test_fallbacks(release: Release) -> None:
    """With two copies, plain requests go on while a node is down, and nodes of both programs keep hints for each other."""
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
        check(not refused, f"no living node failed a request: {load.summary(refused or None)}")
        wait_until("all copies are equal", lambda: in_step(cluster.nodes[0], deep="true"), 30, every=0.5)
        say("  ok  all copies are equal")


def blocks(heading: str) -> list[str]:
    """The blocks of commands below a heading of the page."""
    return [block["text"] for block in BLOCK.finditer(PAGE.split(f"### {heading}\n")[1].split("\n#")[0])]


def type_at(node: Node, release: Release, block: str) -> None:
    """Types commands on the machine of a node. A folder stands for that machine, and this check for its systemd."""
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


def runs(node: Node, release: Release) -> bool:
    return filecmp.cmp(f"/proc/{node.process.pid}/exe", release.program, shallow=False)


def test_back(release: Release) -> None:
    """All nodes are upgraded with a held feature level. Under load, they return to the released program as the page says."""
    [level] = re.findall(rf"^\|.*{release.version}.*\| (\d+) \|$", PAGE, re.MULTILINE)
    with Cluster(rf=3, executable=release.program, REQUEST_TIMEOUT="5s", FEATURE_LEVEL_MAX=level) as cluster:
        for node in cluster.nodes:
            upgrade(cluster, node)
        asked = list(cluster.nodes)
        with Traffic(asked, keys=100, plain=1, strict=1, counters=(1,)) as traffic:
            traffic.more(500)
            check(f"feature level {level}, capped by" in run(program(), "status", "--host", asked[0].url), "a3 status shows the held level")
            for node in cluster.nodes:
                asked.remove(node)
                type_at(node, release, *blocks("Node by node"))
                check(runs(node, release), f"{node.name} runs the released program again")
                asked.append(node)
            traffic.more(500)
        traffic.prove()
        wait_until("all copies are equal", lambda: in_step(cluster.nodes[0], deep="true"), 30, every=0.5)


def test_back_at_once(release: Release) -> None:
    """The level rises when no node holds it. The cluster, with one copy of each key, then returns as the page says."""
    with Cluster(rf=1, REQUEST_TIMEOUT="5s", FEATURE_LEVEL_MAX="0") as cluster:
        first = cluster.nodes[0]
        for node in cluster.nodes:
            check(not has_all_features(first), f"{node.name} holds the level")
            del node.settings["FEATURE_LEVEL_MAX"]
            cluster.restart(node)
        wait_until("the feature level has risen", lambda: all(map(has_all_features, cluster.nodes)), 30)
        stored = {key: (key.encode(), first.put(key, key).version) for key in map(str, range(100))}
        for block, nodes in zip(blocks("All nodes at once"), ([first], cluster.nodes, cluster.nodes, [first]), strict=True):
            for node in nodes:
                type_at(node, release, block)
        check(runs(first, release), "the released program runs")
        check({key: (first.get(key).body, first.get(key).version) for key in stored} == stored, "all keys have their values and versions")


@pytest.mark.parametrize("release", ["0.1.0", "0.2.0"], indirect=True)
def test_updates(release: Release) -> None:
    """Updates change nothing while a member runs the released program, and work after the last upgrade."""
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
            *todays, released = (node.ask(method, f"/kv/{key}{query}", sent, headers) for node in cluster.nodes)
            found = {(answer.status, answer.json().get("code"), answer.json().get("outcome")) for answer in todays}
            check(found == {(503, "not-upgraded", "not_applied")}, f"{key}: upgraded nodes return 503 not-upgraded")
            check(released.status == 400 and stored(key) == before[key], f"{key}: {last.name} returns 400, and nothing has changed")
        upgrade(cluster, last)
        wait_until("the feature level has risen", lambda: all(map(has_all_features, cluster.nodes)), 30)
        for node, (key, (method, query, sent, headers, _, new)) in zip(cluster.nodes, kinds.items()):
            status = node.ask(method, f"/kv/{key}{query}", sent, headers).status
            check((status, *stored(key)[:2]) == (200, new, before[key][1]), f"{key} works at {node.name}, and keeps the expiry time")


@pytest.mark.parametrize("release", FEWER_FEATURES, indirect=True)
def test_too_late(release: Release) -> None:
    """The released program cannot join a cluster that has newer features, and is told why."""
    with Cluster(rf=3) as cluster:
        http, mesh = free_ports(2)
        late = Node(4, http, mesh, cluster.folder, dict(cluster.nodes[0].settings), release.program)
        cluster.nodes.append(late.start())
        wait_until(f"{late.name} has the reason in its log", lambda: "too old" in late.tail(), 30)
        check(len(cluster.nodes[0].ask("GET", "/cluster").json()["members"]) == 3, f"{late.name} has not joined, and its log says why")


@pytest.mark.parametrize("release", ["0.3.0"], indirect=True)
def test_full_of_copies(release: Release) -> None:
    """A node whose disk is full of the values of expired sessions has room again after the upgrade."""
    with on_small_disks(Cluster(count=1, rf=1, executable=release.program)) as [node]:
        kept, numbers = os.urandom(50_000), iter(range(10_000))
        check(node.put("kept", kept, {"If-None-Match": "*"}).ok, "a value without an expiry time is stored")
        while create_session(node, next(numbers)).ok:
            pass
        check(used(node) > 0.8, f"the released program is full after {next(numbers)} sessions")
        node.stop()
        node.executable = program()
        node.start().wait_ready()
        wait_until("the space returns", lambda: used(node) < 0.4, 60)
        check(create_session(node, next(numbers)).ok, f"today's program takes sessions, with {used(node):.0%} of the disk in use")
        check(node.ask("PATCH", "/kv/kept?ttl=1h").ok and node.get("kept").body == kept, "the live value is whole")


def has_all_features(node: Node) -> bool:
    cluster = node.ask("GET", "/cluster").json()
    return bool(cluster["features"] == cluster["features_supported"])


def hand_off(cluster: Cluster, node: Node, executable: str) -> None:
    """Kills a node until all others keep hints for it. It gets them with that program."""
    node.kill()
    wait_until(f"all others keep hints for {node.name}", lambda: all(other.hints() for other in cluster.others(node)), 20)
    node.executable = executable
    node.start().wait_ready(30)
    cluster.settle()
    cluster.drained(30)
    say(f"  ok  {node.name} was killed and has its hints, with {'today' if executable == program() else 'the release'}'s program")


def upgrade(cluster: Cluster, node: Node) -> None:
    node.executable = program()
    try:
        cluster.restart(node)
    except Failed as problem:
        raise Failed(f"{node.name} runs today's program, and the cluster does not recover: {problem}") from None
    say(f"  ok  {node.name} runs today's program")


def named_request(cluster: Cluster, key: str) -> tuple[Any, ...]:
    """Sends a request with an Idempotency-Key and writes over its value; returns what `again` needs to repeat it."""
    first_node, _, last_node = cluster.nodes
    request = {"Idempotency-Key": f"request-{key}"}
    first = definite(first_node, key, b"the first", request)
    second = definite(last_node, key, b"the second", match(first.version))
    if not (first.ok and second.ok):
        raise Failed(f"{key}, stored and changed: {first}, {second}")
    return key, request, (first.status, first.version), second


def test_mixed(release: Release) -> None:
    """Nodes of both programs bootstrap a cluster, transfer slots to each other and return the same keys to both clients."""
    cluster = Cluster(rf=2, executable=release.program, REQUEST_TIMEOUT="5s")
    cluster.nodes[0].executable = program()
    with cluster:
        store_many([node.http for node in cluster.nodes], 1000)
        today, *_, released = cluster.nodes
        for copies, node in (("3", today), ("2", released), ("3", released)):
            run(program(), "replication-factor", copies, "--wait", "--yes", "--host", node.url)
        say("  ok  the cluster changed its number of copies, from 2 to 3, 2 and 3")
        exports = set()
        for executable in (release.program, program()):
            run(executable, "smoke", "--hosts", ",".join(node.url for node in cluster.nodes))
            exports |= {run(executable, "export", "--prefix", "key-", "--host", node.url) for node in cluster.nodes}
        check([text.count("\n") for text in exports] == [1001], "both programs export the same 1,000 keys from every node")
        wait_until("all copies are equal", lambda: in_step(today, deep="true") and in_step(released, deep="true"), 30, every=0.5)
        say("  ok  all copies are equal")

"""A revoked token is never accepted, even if a client keeps trying it while nodes are restarted, replaced or restored."""

import collections
import contextlib
import json
import os
import pathlib
import shutil
import signal
import subprocess
import threading
from collections.abc import Iterator

import pytest
from cluster import Answer, Client, Cluster, Node, check, create_token, program, run, wait_until
from faults.disks import fill, small_disk
from faults.sick import injected
from release import PREVIOUS, Release

# A new instance replaces a member that has been down for a minute.
REPLACED_SECONDS = 60 + 60


@contextlib.contextmanager
def secured(count: int) -> Iterator[Cluster]:
    cluster = Cluster(count, rf=count, GOSSIP_INTERVAL="200ms")
    try:
        cluster.start_for_load(is_secured=True)
        yield cluster
    finally:
        cluster.close()


def a3(node: Node, *arguments: str) -> str:
    """Runs a command with the settings of a node, which include the CA."""
    return str(run(program(), *arguments, env=node.environment(A3_HOST=node.url)))


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def leaked(node: Node) -> dict[str, str]:
    """Creates an admin token, and returns its `id` and `token`."""
    return dict(node.ask("POST", "/tokens", json.dumps({"name": "leaked", "admin": True})).json())


def revoke(node: Node, token: dict[str, str]) -> Answer:
    return node.ask("DELETE", f"/tokens/{token['id']}")


@contextlib.contextmanager
def refused(what: str, token: dict[str, str], *nodes: Node) -> Iterator[None]:
    """Sends requests with the token while the block runs and until every node returns 401. No request may succeed."""
    stopped, headers = threading.Event(), bearer(token["token"])
    statuses: collections.Counter[int] = collections.Counter()

    def ask() -> None:
        clients = [Client(node.http, timeout=2) for node in nodes]
        while not stopped.wait(0.002):
            for client in clients:
                statuses[client.ask("GET", "/metrics", headers=headers).status] += 1
                statuses[client.ask("POST", "/tokens", '{"name": "heir", "admin": true}', headers).status] += 1

    requester = threading.Thread(target=ask)
    requester.start()
    try:
        yield
        wait_until(
            f"{what}: every node returns 401",
            lambda: all(node.ask("GET", "/metrics", headers=headers).status == 401 for node in nodes),
            30,
        )
    finally:
        stopped.set()
        requester.join()
    check(statuses.keys() <= {0, 401, 503}, f"{what}: the token is never accepted (statuses {dict(sorted(statuses.items()))})")


def responds(node: Node) -> None:
    wait_until(f"{node.name} responds", lambda: node.ask("GET", "/livez").ok, 30)


def test_restart() -> None:
    """A node that missed a revocation rejects the token after a restart, whether its peers are running, paused or down."""
    with secured(3) as cluster:
        first, second, late = cluster.nodes
        for pause in (False, True):
            token = leaked(first)
            late.kill()
            check(revoke(first, token).ok, f"the token is revoked while {late.name} is down")
            with refused("with paused peers" if pause else "with running peers", token, late):
                for node in (first, second) if pause else ():
                    node.send(signal.SIGSTOP)
                responds(late.start())
                if pause:
                    wait_until(f"{late.name} has stopped waiting for its paused peers", lambda: "ready at" in late.tail(), 30)
                for node in (first, second):
                    node.send(signal.SIGCONT)
            cluster.wait_ready()
        token = leaked(first)
        late.kill()
        check(revoke(first, token).ok, "another token is revoked before all nodes are killed")
        first.kill()
        second.kill()
        with refused("with all peers down", token, late):
            late.start()
            wait_until(
                "/readyz reports that the node is waiting for the token list",
                lambda: b"waiting for: tokens" in late.ask("GET", "/readyz").body,
                30,
            )
            check(late.ask("GET", "/cluster").status == 503, "even a valid token gets a 503")
            check("leaked" in a3(late, "token", "ls"), "a command that authenticates with the CA still works")
            second.start()
        check(late.wait_ready().ask("GET", "/cluster").ok, "with two of three members, valid tokens work again")


def test_minority() -> None:
    """A revocation fails without a majority and succeeds on a later retry. One of two members can then start alone."""
    with secured(2) as cluster:
        first, second = cluster.nodes
        token = leaked(first)
        second.kill()
        check(revoke(first, token).status == 503, "one member out of two cannot durably revoke a token")
        second.start().wait_ready()
        a3(first, "token", "revoke", "leaked")
        first.kill()
        second.kill()
        with refused("one of two members starts alone", token, second):
            check(second.start().wait_ready().ask("GET", "/cluster").ok, "the node accepts valid tokens")


def test_restore() -> None:
    """A revocation survives when a single-node cluster is restored from a backup."""
    with secured(1) as cluster:
        [node], file = cluster.nodes, os.path.join(cluster.folder, "backup.db")
        token = leaked(node)
        check(revoke(node, token).ok, "the token is revoked before the backup")
        a3(node, "backup", "--node", file)
        node.kill()
        shutil.rmtree(node.data)
        with refused("a3 restore", token, node):
            a3(node, "restore", file)
            node.start().wait_ready()
        listed = {one["name"]: one["revoked"] for one in node.ask("GET", "/tokens").json()["tokens"]}
        check(listed == {"script": False, "leaked": True}, "the token list is unchanged")


def test_restore_of_previous_release(tmp_path: pathlib.Path) -> None:
    """A backup of a secured node needs its CA, even if its release did not record that."""
    release = Release(PREVIOUS, tmp_path)
    with contextlib.closing(Cluster(1, rf=1, executable=release.program)) as cluster:
        cluster.start_for_load(is_secured=True)
        file = str(tmp_path / "backup.db")
        a3(cluster.nodes[0], "backup", "--node", file)

    summary = run(program(), "restore", file, "--data-dir", str(tmp_path / "restored"))

    check("CLUSTER_CA=" in summary, "the restore says that the node needs its CA")
    check((tmp_path / "restored" / "ca-ids").exists(), "the directory is marked as secured")


def test_all_lost() -> None:
    """A revoked token stays invalid when all nodes are lost and a new cluster with the same CA imports a backup."""
    with secured(3) as cluster:
        first, file = cluster.nodes[0], os.path.join(cluster.folder, "backup.db")
        token = leaked(first)
        check(first.put("key", b"value", consistency="all").ok and revoke(first, token).ok, "the token is revoked")
        a3(first, "backup", "--node", file)
        for node in cluster.nodes:
            node.kill()
            shutil.rmtree(node.data)
        with refused("a new cluster", token, *cluster.nodes):
            for node in cluster.nodes:
                node.start()
            for node in cluster.nodes:
                node.wait_ready(30)
            lines = pathlib.Path(cluster.folder, "backup.ndjson")
            lines.write_text(subprocess.check_output([program(), "export", "--backup", file], text=True))
            a3(first, "import", str(lines))
        check(b"another cluster" in first.get("key").body, "the old cluster's other tokens are rejected with an explanation")
        Client.token = create_token(first, first.settings["CLUSTER_CA"], "new", "--admin")
        check(first.get("key").body == b"value", "a new token reads the data")


def test_full_disk() -> None:
    """A revocation can be stored on a full disk. A node that cannot write at all never acknowledges one, even on a retry."""
    with small_disk() as disk, secured(2) as cluster:
        first, full = cluster.nodes
        token = leaked(first)
        full.stop()
        full.data = shutil.copytree(full.data, os.path.join(disk, "node"))
        full.start().wait_ready()
        cluster.settle()
        reserve = pathlib.Path(disk, "reserve")
        reserve.write_bytes(bytes(2 << 20))
        fill(disk)
        reserve.unlink()
        wait_until("the disk is full", lambda: not full.put("key", os.urandom(2000), consistency="all").ok, 60, every=0)
        answer = revoke(first, leaked(first))
        check(answer.status == 200, f"a revocation succeeds on a full disk: {answer.status}")
        with injected(full, "pwrite64", "error=ENOSPC"):
            wait_until("revocations start to fail", lambda: revoke(first, leaked(first)).status != 200, 30, every=0)
            statuses = [revoke(node, token).status for node in (first, first, full, full)]
        check(statuses == [503] * 4, f"with no disk space at all, the revocation fails on both nodes: {statuses}")
        with refused("a full disk", token, first, full):
            wait_until("the revocation succeeds", lambda: revoke(first, token).ok, 30)
            first.kill()
            full.kill()
            full.start().wait_ready()
            first.start()


@pytest.mark.parametrize("from_backup", [False, True], ids=["empty", "older-backup"])
def test_replacement(from_backup: bool) -> None:
    """A replacement node rejects a revoked token, whether it starts empty or from a backup that predates the revocation."""
    with secured(3) as cluster:
        (first, _, lost), file = cluster.nodes, os.path.join(cluster.folder, "backup.db")
        token = leaked(first)
        a3(lost, "backup", "--node", file)
        check(revoke(first, token).ok, "the token is revoked")
        lost.kill()
        shutil.rmtree(lost.data)
        with refused("a new instance", token, lost):
            if from_backup:
                a3(lost, "restore", file)
            wait_until(f"{lost.name} is down", lambda: lost.name in first.ask("GET", "/cluster/health").json()["members_down"], 30)
            lost.start().wait_ready(REPLACED_SECONDS)
        check(lost.ask("GET", "/cluster").ok, "the replacement accepts valid tokens")


def test_recover() -> None:
    """A revocation survives when two of three members are lost, the survivor recovers the cluster, and new nodes join."""
    with secured(3) as cluster:
        last, *lost = cluster.nodes
        token = leaked(last)
        check(revoke(lost[0], token).ok, "the token is revoked")
        with refused("a3 recover", token, *cluster.nodes):
            for node in cluster.nodes:
                node.kill()
            for node in lost:
                shutil.rmtree(node.data)
            responds(last.start())
            wait_until("the survivor has loaded its topology", lambda: "ready at" in last.tail(), 30)
            a3(last, "recover", "--yes")
            check(last.wait_ready().ask("GET", "/cluster").ok, "the last member accepts valid tokens")
            for node in lost:
                node.start().wait_ready(60)

"""Revoked stays revoked: a client asks with a revoked token, without a pause, while nodes start again, are replaced or restored."""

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

# A new instance replaces a member that has been down for a minute.
REPLACED_SECONDS = 60 + 60


@contextlib.contextmanager
def secured(count: int) -> Iterator[Cluster]:
    cluster = Cluster(count, rf=count, REQUEST_TIMEOUT="5s", GOSSIP_INTERVAL="200ms")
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
    """Returns the `id` and the `token` of a new administrator."""
    return dict(node.ask("POST", "/tokens", json.dumps({"name": "leaked", "admin": True})).json())


def revoke(node: Node, token: dict[str, str]) -> Answer:
    return node.ask("DELETE", f"/tokens/{token['id']}")


@contextlib.contextmanager
def refused(what: str, token: dict[str, str], *nodes: Node) -> Iterator[None]:
    """Asks the nodes with the token while the block runs, and then until each has returned 401. No request may succeed."""
    is_over, headers = threading.Event(), bearer(token["token"])
    statuses: collections.Counter[int] = collections.Counter()

    def ask() -> None:
        clients = [Client(node.http, timeout=2) for node in nodes]
        while not is_over.wait(0.002):
            for client in clients:
                statuses[client.ask("GET", "/metrics", headers=headers).status] += 1
                statuses[client.ask("POST", "/tokens", '{"name": "heir", "admin": true}', headers).status] += 1

    asking = threading.Thread(target=ask)
    asking.start()
    try:
        yield
        wait_until(f"{what}: 401", lambda: all(node.ask("GET", "/metrics", headers=headers).status == 401 for node in nodes), 30)
    finally:
        is_over.set()
        asking.join()
    check(statuses.keys() <= {0, 401, 503}, f"{what}: the token has no success (statuses {dict(sorted(statuses.items()))})")


def responds(node: Node) -> None:
    wait_until(f"{node.name} responds", lambda: node.ask("GET", "/livez").ok, 30)


def test_restart() -> None:
    """A node that missed the revocation starts again: beside the others, beside paused ones, and alone."""
    with secured(3) as cluster:
        first, second, late = cluster.nodes
        for pause in (False, True):
            token = leaked(first)
            late.kill()
            check(revoke(first, token).ok, f"the token is revoked while {late.name} is down")
            with refused("beside paused members" if pause else "beside the others", token, late):
                for node in (first, second) if pause else ():
                    node.send(signal.SIGSTOP)
                responds(late.start())
                if pause:
                    wait_until(f"{late.name} has given up on them", lambda: "ready at" in late.tail(), 30)
                for node in (first, second):
                    node.send(signal.SIGCONT)
            cluster.wait_ready()
        token = leaked(first)
        late.kill()
        check(revoke(first, token).ok, "another one is revoked, and all nodes are killed")
        first.kill()
        second.kill()
        with refused("alone", token, late):
            late.start()
            wait_until("its readiness names the list", lambda: b"waiting for: tokens" in late.ask("GET", "/readyz").body, 30)
            check(late.ask("GET", "/cluster").status == 503, "a valid token gets 503, too")
            check("leaked" in a3(late, "token", "ls"), "a command with the CA works")
            second.start()
        check(late.wait_ready().ask("GET", "/cluster").ok, "with two of three members, valid tokens work again")


def test_minority() -> None:
    """A revocation fails without a majority. It works when it is repeated, and one of two members can start alone."""
    with secured(2) as cluster:
        first, second = cluster.nodes
        token = leaked(first)
        second.kill()
        check(revoke(first, token).status == 503, "one of two members cannot revoke a token for good")
        second.start().wait_ready()
        a3(first, "token", "revoke", "leaked")
        first.kill()
        second.kill()
        with refused("one of two starts alone", token, second):
            check(second.start().wait_ready().ask("GET", "/cluster").ok, "it accepts valid tokens")


def test_restore() -> None:
    """The only member is restored from a backup."""
    with secured(1) as cluster:
        [node], file = cluster.nodes, os.path.join(cluster.folder, "backup.db")
        token = leaked(node)
        check(revoke(node, token).ok, "the token is revoked before the backup")
        a3(node, "backup", file)
        node.kill()
        shutil.rmtree(node.data)
        with refused("a3 restore", token, node):
            a3(node, "restore", file)
            node.start().wait_ready()
        listed = {one["name"]: one["revoked"] for one in node.ask("GET", "/tokens").json()["tokens"]}
        check(listed == {"script": False, "leaked": True}, "the list is as it was")


def test_all_lost() -> None:
    """All nodes are lost. A new cluster with the same CA imports a backup."""
    with secured(3) as cluster:
        first, file = cluster.nodes[0], os.path.join(cluster.folder, "backup.db")
        token = leaked(first)
        check(first.put("key", b"value", consistency="all").ok and revoke(first, token).ok, "the token is revoked")
        a3(first, "backup", file)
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
        check(b"another cluster" in first.get("key").body, "the other tokens of the old cluster are refused with the reason")
        Client.token = create_token(first, first.settings["CLUSTER_CA"], "new", "--admin")
        check(first.get("key").body == b"value", "a new token reads the data")


def test_full_disk() -> None:
    """A full disk has room for a revocation. A node that cannot write does not count as informed, however often it is asked."""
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
        check(answer.status == 200, f"a revocation has room on a full disk: {answer.status}")
        with injected(full, "pwrite64", "error=ENOSPC"):
            wait_until("no token fits", lambda: revoke(first, leaked(first)).status != 200, 30, every=0)
            statuses = [revoke(node, token).status for node in (first, first, full, full)]
        check(statuses == [503] * 4, f"without any room, the revocation fails at both nodes: {statuses}")
        with refused("a full disk", token, first, full):
            wait_until("the revocation succeeds", lambda: revoke(first, token).ok, 30)
            first.kill()
            full.kill()
            full.start().wait_ready()
            first.start()


@pytest.mark.parametrize("from_backup", [False, True], ids=["empty", "older-backup"])
def test_replacement(from_backup: bool) -> None:
    """A node replaces a member, with an empty directory or a backup that is older than the revocation."""
    with secured(3) as cluster:
        (first, _, lost), file = cluster.nodes, os.path.join(cluster.folder, "backup.db")
        token = leaked(first)
        a3(lost, "backup", file)
        check(revoke(first, token).ok, "the token is revoked")
        lost.kill()
        shutil.rmtree(lost.data)
        with refused("a new instance", token, lost):
            if from_backup:
                a3(lost, "restore", file)
            wait_until(f"{lost.name} is down", lambda: lost.name in first.ask("GET", "/cluster/health").json()["members_down"], 30)
            lost.start().wait_ready(REPLACED_SECONDS)
        check(lost.ask("GET", "/cluster").ok, "it accepts valid tokens")


def test_recover() -> None:
    """Two of three members are lost. The last one starts again and recovers the cluster, and new nodes join."""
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
            wait_until("it has its topology", lambda: "ready at" in last.tail(), 30)
            a3(last, "recover", "--yes")
            check(last.wait_ready().ask("GET", "/cluster").ok, "the last member accepts valid tokens")
            for node in lost:
                node.start().wait_ready(60)

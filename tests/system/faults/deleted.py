"""Deleted keys stay deleted and versions keep increasing when a purge is followed by an import, a disk rollback or a recovery."""

import argparse
import json
import pathlib
import shutil
import signal
import time

from cluster import Client, Cluster, Failed, Node, check, free_ports, healthy, path_of, wait_until

from .aging import copied, put_back, told
from .recovery import a3

SETTINGS = {"GC_GRACE": "2s", "GOSSIP_INTERVAL": "200ms"}
KEYS = 150
CREATE = {"If-None-Match": "*"}


def send_all(node: Node, method: str, prefix: str, headers: dict[str, str] | None = None, **query: str) -> list[str]:
    """Sends a write for each key with this prefix, and returns the versions."""
    client, versions = Client(node.http), []
    for number in range(KEYS):
        answer = client.ask(method, path_of(f"{prefix}{number}", **query), b"v" if method == "PUT" else None, headers)
        if not answer.ok:
            raise Failed(f"{method} {prefix}{number}: {answer}")
        versions.append(answer.version)
    return versions


def statuses(node: Node, prefix: str, consistency: str) -> list[int]:
    client = Client(node.http)
    return [client.ask("GET", path_of(f"{prefix}{number}", consistency=consistency)).status for number in range(KEYS)]


def delete_and_purge(node: Node, prefix: str) -> None:
    send_all(node, "DELETE", prefix, consistency="all")
    wait_until("the tombstones are purged", lambda: node.ask("GET", "/tombstones").json()["tombstones"] == 0, 60, every=0.2)


def version_parts(version: str) -> list[int]:
    return [int(part, 16) for part in version.split("-")]


def are_newer(later: list[str], earlier: list[str]) -> bool:
    return all(version_parts(one) > version_parts(other) for one, other in zip(later, earlier, strict=True))


def start_join(cluster: Cluster) -> Node:
    """Starts one more node, and pauses it as soon as it is a member."""
    first, (http, grpc) = cluster.nodes[0], free_ports(2)
    node = Node(len(cluster.nodes) + 1, http, grpc, cluster.folder, first.settings, first.executable)
    cluster.nodes.append(node.start())
    wait_until(f"{node.name} joins", lambda: len(first.ask("GET", "/cluster").json()["members"]) == node.num, 30, every=0.002)
    node.send(signal.SIGSTOP)
    return node


def old_exports(_options: argparse.Namespace) -> None:
    """Importing an export from before a purge restores neither deleted keys nor old versions."""
    with Cluster(rf=3, **SETTINGS) as cluster:
        node = cluster.nodes[0]
        send_all(node, "PUT", "gone-", ttl="6s")
        expired_at = time.monotonic() + 7
        exports = [node.ask("GET", "/export").body]
        last = send_all(node, "PUT", "gone-")
        exports.append(node.ask("GET", "/export").body)
        delete_and_purge(node, "gone-")
        wait_until("the values of the first export have expired", lambda: time.monotonic() > expired_at, 10)
        for export in exports:
            counts = node.ask("POST", "/import", export, {"Content-Type": "application/x-ndjson"}).json()
            check(counts["older"] == counts["lines"] > 0, f"the import skips {counts['older']} of {counts['lines']} lines as outdated")
        check(set(statuses(node, "gone-", "quorum")) == {404}, "no deleted key has reappeared")
        check(are_newer(send_all(node, "PUT", "gone-", CREATE), last), "recreated keys get higher versions")


def older_purged(_options: argparse.Namespace) -> None:
    """No deleted key reappears when a disk is rolled back to before a purge, even after a rolling restart or a full shutdown."""
    with Cluster(rf=3, **SETTINGS) as cluster:
        first, older, third = cluster.nodes
        for prefix in ("rolling-", "stopped-"):
            send_all(first, "PUT", prefix, consistency="all")
            copy = copied(older)
            older.start()
            cluster.wait_ready()
            send_all(first, "PUT", f"kept-{prefix}", consistency="all")
            delete_and_purge(first, prefix)
            older.stop()
            put_back(older, copy)
            shutil.rmtree(copy)
            if prefix == "rolling-":
                cluster.restart(first, settle=False)
                cluster.restart(third, settle=False)
                older.start().wait_ready(60)
                wait_until("n2 detects the rollback even though its peers have restarted", lambda: told(older), 20)
            else:
                first.stop()
                third.stop()
                older.start().wait_ready(30)
                first.start().wait_ready(30)
                third.start().wait_ready(30)
            reappeared = statuses(older, prefix, "one").count(200)
            check(reappeared == 0, f"{prefix}: {reappeared} of {KEYS} deleted keys have reappeared")
            cluster.settle(30)
            wait_until("the live keys are readable", lambda kept=f"kept-{prefix}": set(statuses(older, kept, "all")) == {200}, 30)
            wait_until("the deleted keys stay deleted", lambda gone=prefix: set(statuses(older, gone, "all")) == {404}, 30)


def older_join(_options: argparse.Namespace) -> None:
    """A disk is rolled back while a third node joins, and the join still completes."""
    with Cluster(count=2, rf=2, **SETTINGS) as cluster:
        first, older = cluster.nodes
        copy = copied(older)
        older.start()
        cluster.wait_ready()
        # Disk marks are recorded once per second, and reach the peers with later messages.
        until = time.monotonic() + 3
        while time.monotonic() < until:
            send_all(first, "PUT", "kept-", consistency="all")
        joining = start_join(cluster)
        older.kill()
        joining.send(signal.SIGCONT)
        put_back(older, copy)
        older.start()
        wait_until("n2 notices the loss", lambda: told(older), 20)
        older.wait_ready(30)
        wait_until("the join completes", lambda: first.ask("GET", "/cluster/change").status == 404, 60)
        cluster.settle(30)
        check(set(statuses(older, "kept-", "all")) == {200}, "every key is readable at consistency `all` after the join")


def only_copy(_options: argparse.Namespace) -> None:
    """Lock ETags are never reused, even after a node loses the only replica of its slots."""
    with Cluster(rf=1, **SETTINGS) as cluster:
        first, lost, _ = cluster.nodes
        before = send_all(first, "PUT", "lock-", CREATE)
        lost.stop()
        pathlib.Path(lost.data, "a3.db").unlink()
        lost.start()
        cluster.wait_ready(30)
        take_lost_locks(first, before)


def take_lost_locks(node: Node, before: list[str]) -> None:
    """Acquires the locks that were lost, and checks that their previous holders cannot release them."""
    client, taken = Client(node.http), 0
    for number, earlier in enumerate(before):
        path = path_of(f"lock-{number}")
        answer = client.ask("PUT", path, b"second", CREATE)
        if answer.status == 412:
            continue
        stale = client.ask("DELETE", path, headers={"If-Match": f'"{earlier}"'})
        if not (answer.ok and are_newer([answer.version], [earlier]) and stale.status == 412):
            raise Failed(f"{path} went from version {earlier} to {answer.version}; a delete by its previous holder returned {stale}")
        taken += 1
    check(taken > 0, f"{taken} lost locks are reacquired with higher versions, and a stale If-Match fails")


def recover_purged(_options: argparse.Namespace) -> None:
    """`a3 recover` keeps all keys when run during a join after a purge, and never reuses an ETag when slots were lost."""
    with Cluster(rf=3, **SETTINGS) as growing, Cluster(rf=2, **SETTINGS) as losing:
        first = growing.nodes[0]
        for prefix in ("kept-", "gone-"):
            send_all(first, "PUT", prefix, consistency="all")
        delete_and_purge(first, "gone-")
        locks = send_all(losing.nodes[0], "PUT", "lock-", CREATE)
        joining = start_join(growing)
        for node in (*growing.nodes[1:3], *losing.nodes[1:]):
            node.kill()
        recover_at(losing.nodes[0])
        take_lost_locks(losing.nodes[0], locks)
        joining.send(signal.SIGCONT)
        wait_until("n1 has heard from the resumed node", lambda: lost_members(first) == ["n2", "n3"], 30)
        recover_at(first)
        wait_until("the replicas are rebuilt", lambda: first.ask("GET", "/cluster/change").status == 404, 60)
        wait_until("the cluster is healthy", lambda: healthy(first) and healthy(joining), 30)
        # A purge sends the floors to both replicas.
        send_all(first, "PUT", "later-")
        delete_and_purge(first, "later-")
        found = statuses(joining, "kept-", "linearizable").count(200)
        check(found == KEYS, f"{found} of {KEYS} keys are readable")
        check(set(statuses(joining, "gone-", "linearizable")) == {404}, "no deleted key has reappeared")


def lost_members(node: Node) -> list[str]:
    plan = node.ask("GET", "/cluster/recovery", timeout=30).json()
    return [member["node"] for member in plan["members"] if member["state"] == "lost"]


def recover_at(node: Node) -> None:
    code, out, stderr = a3("recover", "--host", node.url, "--yes", "-o", "json")
    check(code == 0, f"recovered with {json.loads(out)['members']}" if code == 0 else stderr)

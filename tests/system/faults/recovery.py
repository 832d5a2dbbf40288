"""Clusters that lost their majority, and go on with the members that are left (docs/operations/)."""

import argparse
import json
import shutil
import signal
import subprocess

from cluster import Client, Cluster, Failed, Node, check, healthy, path_of, program, wait_until

KEYS = 200
# Faster gossip detects a node that is down sooner.
SETTINGS = {"GOSSIP_INTERVAL": "200ms"}


def a3(*arguments: str) -> tuple[int, str, str]:
    """Runs a command without a terminal: its exit code, and what it printed."""
    done = subprocess.run(
        [program(), *arguments], check=False, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=180
    )
    return done.returncode, done.stdout, done.stderr


def fill(cluster: Cluster) -> None:
    """Keys of which each member has a copy on its disk, written with a condition."""
    client = Client(cluster.nodes[0].http)
    for n in range(KEYS):
        answer = client.ask("PUT", path_of(f"key-{n}", consistency="all"), b"1")
        answer = client.ask("PUT", path_of(f"key-{n}"), f"value {n}", {"If-Match": f'"{answer.version}"'})
        if not answer.ok:
            raise Failed(f"key-{n}: {answer}")


def all_there(node: Node, title: str) -> None:
    """Each key has its value, and takes a conditional write; a new key can be created."""
    client = Client(node.http)
    for n in range(KEYS):
        found = client.ask("GET", path_of(f"key-{n}", consistency="linearizable"))
        same = client.ask("PUT", path_of(f"key-{n}"), found.body, {"If-Match": f'"{found.version}"'})
        if found.body != f"value {n}".encode() or not same.ok:
            raise Failed(f"key-{n} at {node.name}: {found}, {same}")
    created = client.ask("PUT", path_of(title), b"1", {"If-None-Match": "*"})
    check(created.ok, f"{title}: {KEYS} keys are read and written with conditions at {node.name}")


def recovered(node: Node, lost: str) -> None:
    """Recovers the cluster at that node, after a refusal for want of a terminal."""
    code, _, told = a3("recover", "--host", node.url)
    check(code == 2 and "--yes" in told and "nothing was changed" in told, "without a terminal it needs --yes")
    code, out, told = a3("recover", "--host", node.url, "--yes", "-o", "json")
    members = json.loads(out)["members"] if code == 0 else told
    check(members == [node.name], f"{node.name} goes on alone, {lost} given up")
    code, _, told = a3("recover", "--host", node.url, "--yes")
    check(code == 1 and "no recovery is needed" in told, "the same command once more changes nothing")
    events = json.dumps(node.ask("GET", "/cluster/events").json())
    check("recovered the cluster" in events, f"the events of {node.name} have the recovery")


def stopped(node: Node, what: str) -> None:
    code = node.exit_code(30)
    said = "a3 recover removed it" in node.tail() or "has n" in node.tail()
    check(code == 78 and said, f"{what}: {node.name} ends with exit code {code} and says why")


def disks_lost(count: int, waiting: bool) -> None:
    """All members but one lose their disks, and come back with empty ones: before the recovery (`waiting`), or after it."""
    with Cluster(count, rf=count, **SETTINGS) as cluster:
        fill(cluster)
        first, *others = cluster.nodes
        code, _, told = a3("recover", "--host", first.url, "--yes")
        check(code == 1 and "no recovery is needed" in told, "a healthy cluster is not recovered")
        for node in others:
            node.kill()
            shutil.move(node.data, node.data + "-old")
            if waiting:
                node.start()
        recovered(first, ", ".join(node.name for node in others))
        if not waiting:
            all_there(first, f"one of {count}")
            for node in others:
                node.start()
        for node in others:
            node.wait_ready(60)
        wait_until("no slot moves any more", lambda: first.ask("GET", "/cluster/change").status == 404, 60)
        wait_until("all copies are made again", lambda: all(map(healthy, cluster.nodes)), 30)
        all_there(others[-1], f"{count} again")
        back = others[0]
        back.stop()
        empty, back.data = back.data, back.data + "-old"
        back.start()
        stopped(back, "with its disk of before")
        back.data = empty
        back.start().wait_ready(30)


def came_back() -> None:
    """Two of three members were paused, and are given up. They were a majority."""
    with Cluster(3, rf=3, **SETTINGS) as cluster:
        fill(cluster)
        first, *others = cluster.nodes
        for node in others:
            node.send(signal.SIGSTOP)
        recovered(first, "n2 and n3")
        for node in others:
            node.send(signal.SIGCONT)
        for node in others:
            stopped(node, "it lived after all")
        all_there(first, "alone")


def recover(_options: argparse.Namespace) -> None:
    """All members but one are lost: `a3 recover` goes on with what is left, and fences those that come back."""
    disks_lost(2, waiting=False)
    disks_lost(3, waiting=True)
    came_back()

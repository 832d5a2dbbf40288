"""Recovery of a cluster that has lost its majority, using the surviving members (docs/operations/)."""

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
    """Runs an `a3` command without a terminal, and returns its exit code, stdout and stderr."""
    done = subprocess.run(
        [program(), *arguments], check=False, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=180
    )
    return done.returncode, done.stdout, done.stderr


def fill(cluster: Cluster) -> None:
    """Stores the keys on every member, and then updates each with a conditional write."""
    client = Client(cluster.nodes[0].http)
    for n in range(KEYS):
        answer = client.ask("PUT", path_of(f"key-{n}", consistency="all"), b"1")
        answer = client.ask("PUT", path_of(f"key-{n}"), f"value {n}", {"If-Match": f'"{answer.version}"'})
        if not answer.ok:
            raise Failed(f"key-{n}: {answer}")


def verify_all_keys(node: Node, title: str) -> None:
    """Checks that every key has its value and accepts a conditional write, and that a new key can be created."""
    client = Client(node.http)
    for n in range(KEYS):
        found = client.ask("GET", path_of(f"key-{n}", consistency="linearizable"))
        rewritten = client.ask("PUT", path_of(f"key-{n}"), found.body, {"If-Match": f'"{found.version}"'})
        if found.body != f"value {n}".encode() or not rewritten.ok:
            raise Failed(f"key-{n} at {node.name}: {found}, {rewritten}")
    created = client.ask("PUT", path_of(title), b"1", {"If-None-Match": "*"})
    check(created.ok, f"{title}: {KEYS} keys can be read and conditionally written on {node.name}")


def recover_on(node: Node, lost: str) -> None:
    """Recovers the cluster on this node, after checking that the command refuses to run without confirmation."""
    code, _, stderr = a3("recover", "--host", node.url)
    check(code == 2 and "--yes" in stderr and "nothing was changed" in stderr, "without a terminal, a3 recover requires --yes")
    code, out, stderr = a3("recover", "--host", node.url, "--yes", "-o", "json")
    members = json.loads(out)["members"] if code == 0 else stderr
    check(members == [node.name], f"{node.name} is the only member after the removal of {lost}")
    code, _, stderr = a3("recover", "--host", node.url, "--yes")
    check(code == 1 and "no recovery is needed" in stderr, "running a3 recover again changes nothing")
    events = json.dumps(node.ask("GET", "/cluster/events").json())
    check("recovered the cluster" in events, f"the event log of {node.name} records the recovery")


def check_fenced(node: Node, what: str) -> None:
    code = node.exit_code(30)
    has_logged_reason = "a3 recover removed it" in node.tail() or "has n" in node.tail()
    check(code == 78 and has_logged_reason, f"{what}: {node.name} exits with code {code} and logs the reason")


def disks_lost(count: int, waiting: bool) -> None:
    """All members but one lose their disks and restart with empty ones, either before the recovery (`waiting`) or after it."""
    with Cluster(count, rf=count, **SETTINGS) as cluster:
        fill(cluster)
        first, *others = cluster.nodes
        code, _, stderr = a3("recover", "--host", first.url, "--yes")
        check(code == 1 and "no recovery is needed" in stderr, "a3 recover refuses to run on a healthy cluster")
        for node in others:
            node.kill()
            shutil.move(node.data, node.data + "-old")
            if waiting:
                node.start()
        recover_on(first, ", ".join(node.name for node in others))
        if not waiting:
            verify_all_keys(first, f"one of {count}")
            for node in others:
                node.start()
        for node in others:
            node.wait_ready(60)
        wait_until("all slots have finished moving", lambda: first.ask("GET", "/cluster/change").status == 404, 60)
        wait_until("all replicas are rebuilt", lambda: all(map(healthy, cluster.nodes)), 30)
        verify_all_keys(others[-1], f"{count} again")
        returning = others[0]
        returning.stop()
        new_directory, returning.data = returning.data, returning.data + "-old"
        returning.start()
        check_fenced(returning, "restarted on its old disk")
        returning.data = new_directory
        returning.start().wait_ready(30)


def paused_majority_returns() -> None:
    """A recovery removes two of three members while they are paused. They must exit on resuming, although they form a majority."""
    with Cluster(3, rf=3, **SETTINGS) as cluster:
        fill(cluster)
        first, *others = cluster.nodes
        for node in others:
            node.send(signal.SIGSTOP)
        recover_on(first, "n2 and n3")
        for node in others:
            node.send(signal.SIGCONT)
        for node in others:
            check_fenced(node, "resumed after its removal")
        verify_all_keys(first, "alone")


def recover(_options: argparse.Namespace) -> None:
    """After all members but one are lost, `a3 recover` continues with the survivor and fences off any that return."""
    disks_lost(2, waiting=False)
    disks_lost(3, waiting=True)
    paused_majority_returns()

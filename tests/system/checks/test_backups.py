"""Backs up a secured cluster and restores the backup into a cluster of a different size."""

import json
import os
import pathlib
import subprocess
import tempfile
import time
from collections.abc import Callable
from typing import Any

import pytest
from cluster import Cluster, Node, check, create_token, program, say, spawn, wait_until
from load import store_many


class Operator:
    """Runs CLI commands that authenticate with the CA file."""

    def __init__(self, ca: str, folder: pathlib.Path) -> None:
        self.env, self.ca, self.folder = {**os.environ, "CLUSTER_CA": ca}, ca, folder

    def command(self, node: Node, *arguments: str) -> list[str]:
        return [program(), *arguments, "--host", f"127.0.0.1:{node.http}"]

    def a3(self, node: Node, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(self.command(node, *arguments), env=self.env, capture_output=True, text=True, check=False)

    def result(self, node: Node, *arguments: str) -> Any:
        begin, done = time.monotonic(), self.a3(node, *arguments, "-o", "json")
        check(done.returncode == 0, f"a3 {arguments[0]} took {time.monotonic() - begin:.1f} s {done.stderr}".rstrip())
        return json.loads(done.stdout)

    def interrupt(self, node: Node, after: str, *arguments: str) -> None:
        log = self.folder.with_name(arguments[0] + ".log")
        process = spawn(self.command(node, *arguments), log, self.env)
        wait_until(f"a3 {arguments[0]} shows its progress", lambda: after in log.read_text(), 300, every=0.005)
        process.kill()
        process.wait()

    def manifests(self) -> list[Any]:
        return [json.loads(file.read_text()) for file in sorted(self.folder.glob("*/manifest.json"))]


Step = Callable[[Cluster, Operator], object]


def status_with(token: str, node: Node) -> int:
    return int(node.ask("GET", "/kv/counter", headers={"Authorization": f"Bearer {token}"}).status)


def interrupted_backups(old: Cluster, operator: Operator) -> None:
    first, backup = old.nodes[0], ("backup", "--cluster", str(operator.folder), "--keep", "2")
    for _ in range(2):
        operator.result(first, *backup)
    operator.interrupt(first, "saved", *backup)
    interrupted = operator.manifests()[-1]
    check(not interrupted["finished"], f"a backup is killed after {interrupted['keys']:,} keys")
    old.nodes[2].kill()
    changed, deleted = "key-0000000000", "key-0000000001"
    check(first.put(changed, b"new").ok and first.delete(deleted).ok, "two keys of its first part are changed")
    done = operator.result(first, *backup)
    part = pathlib.Path(done["folder"], "keys-000001.ndjson")
    saved = {line.get("key"): line.get("value") for line in map(json.loads, part.read_text().splitlines())}
    manifests = operator.manifests()
    check(done["complete"], "the next backup completes while a node is down")
    check(saved[changed] == "new" and deleted not in saved, "it reflects both changes")
    check(len(manifests) == 2, "the two most recent backups are kept")


def incomplete(old: Cluster, operator: Operator) -> None:
    old.nodes[1].kill()
    done = operator.a3(old.nodes[0], "backup", "--cluster", str(operator.folder), "--keep", "2")
    *before, last = operator.manifests()
    check(done.returncode == 1 and last["missing_slots"] and not last["complete"], f"with two nodes dead: {done.stderr.splitlines()[-1]}")
    check([manifest["complete"] for manifest in before] == [True, True], "an incomplete backup does not replace a complete one")


def interrupted_restore(new: Cluster, operator: Operator) -> None:
    first, folder = new.nodes[0], str(operator.folder)
    operator.result(first, "backup", "--cluster", folder, "--keep", "1")
    check(len(operator.manifests()) == 4, "backing up the new cluster deletes none of the old cluster's backups")
    operator.interrupt(first, "restored part 1", "restore", folder)
    done = operator.result(first, "restore", folder)
    check(done["parts_skipped"] >= 1, f"a killed restore resumes where it stopped: {done}")
    part = pathlib.Path(done["folder"], "keys-000001.ndjson")
    part.write_bytes(part.read_bytes().replace(b"0", b"1", 1))
    damaged = operator.a3(first, "restore", done["folder"])
    check(damaged.returncode == 1 and "SHA-256" in damaged.stderr, "a modified backup file is rejected")


@pytest.mark.gate
def test_restore() -> None:
    """A new cluster gets every key, version, expiry time and access token."""
    move(1000, lambda old, operator: operator.result(old.nodes[0], "backup", "--cluster", str(operator.folder)),
         lambda new, operator: operator.result(new.nodes[0], "restore", str(operator.folder)))


def test_interrupted() -> None:
    """After an interruption, a three-part backup starts over, and its restore resumes. Nodes fail during the backups."""
    move(110_000, interrupted_backups, interrupted_restore, afterward=incomplete)


def strict_export(node: Node) -> bytes:
    """Retries until an export is strict, because on a busy machine a fallback may stand in for a slow replica."""

    def attempt() -> bytes:
        body: bytes = node.ask("GET", "/export", timeout=300).body
        return body if body.endswith(b'"strict":true}}\n') else b""

    return bytes(wait_until("an export is strict", attempt, 300, every=0.5))


def records(export: bytes) -> list[bytes]:
    """Omits the summary line, which also says whether all nodes were up."""
    return export.splitlines()[:-1]


def move(keys: int, back_up: Step, restore: Step, afterward: Step | None = None) -> None:
    old, new = Cluster(rf=3), Cluster(count=4, rf=2)
    with tempfile.TemporaryDirectory(prefix="a3-backups-") as folder:
        try:
            operator, first = Operator(str(old.start_for_load(True)), pathlib.Path(folder, "all")), old.nodes[0]
            store_many([node.http for node in old.nodes], keys)
            answers = [
                first.ask("PATCH", "/kv/counter?add=7"),
                first.put("session", b"\xff\x00", ttl="1h"),
                first.put("gone", b""),
                first.delete("gone"),
            ]
            valid, revoked = (create_token(first, operator.ca, name, "--read", "") for name in ("valid", "revoked"))
            check(
                all(answer.ok for answer in answers) and operator.a3(first, "token", "revoke", "revoked").returncode == 0,
                f"{keys:,} keys are stored, and a token is revoked",
            )
            back_up(old, operator)
            exported = first.ask("GET", "/export", timeout=300).body
            if afterward:
                afterward(old, operator)
            for node in old.nodes:
                node.kill()

            say("A new cluster of four nodes, with the same CA")
            for node in new.nodes:
                node.settings["CLUSTER_CA"] = operator.ca
                node.start()
            for node in new.nodes:
                node.wait_ready(60)
            check(status_with(valid, new.nodes[0]) == 401, "the new cluster rejects the old tokens before the restore")
            restore(new, operator)
            check(records(strict_export(new.nodes[1])) == records(exported), "every key, version and expiry time is restored")
            statuses = [(status_with(valid, node), status_with(revoked, node)) for node in new.nodes]
            (listed,) = (token for token in new.nodes[0].ask("GET", "/tokens").json()["tokens"] if token["revoked"])
            new.nodes[0].ask(
                "PATCH", "/tokens", json.dumps({"tokens": [{**listed, "revoked": False, "expires_ms": int(time.time() * 1000)}]})
            )
            check(listed in new.nodes[0].ask("GET", "/tokens").json()["tokens"], "restoring a token cannot undo its revocation")
            check(statuses == [(200, 401)] * 4, "a valid token works again, and a revoked one stays revoked")
        finally:
            old.close()
            new.close()

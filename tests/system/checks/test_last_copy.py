"""Operator mistakes and failing disks do not destroy the last copy of a key, and the node explains how to recover."""

import contextlib
import json
import os
import pathlib
import sqlite3
from collections.abc import Iterator

import pytest
from cluster import ROOT, Cluster, Node, Skipped, check, debian, note, program, python_with, run, spawn, wait_until
from faults.recovery import a3

KEYS = {f"key-{number}" for number in range(100)}
VALUE = b"v" * 500
PAGE_BYTES = 4096


def fill(node: Node) -> None:
    check(all(node.put(key, VALUE, consistency="all", timeout="10s").ok for key in sorted(KEYS)), f"{len(KEYS)} keys are stored")


def readable(node: Node) -> set[str]:
    return {key for key in KEYS if node.get(key, consistency="all", timeout="10s").body == VALUE}


def exported(database: pathlib.Path) -> tuple[int, set[str]]:
    code, lines, _ = a3("export", "--backup", str(database))
    return code, {line["key"] for line in map(json.loads, lines.splitlines()) if "key" in line}


@pytest.mark.gate
def test_stopped() -> None:
    """A killed or stopped node's database can be exported without modifying it, as can the intact part of a damaged one."""
    with Cluster(count=1, rf=1) as cluster:
        [node] = cluster.nodes
        database = pathlib.Path(node.data, "a3.db")
        fill(node)
        check("is running" in a3("export", "--backup", str(database))[2], "the database of a running node is refused")

        def export_all(what: str) -> None:
            before = {file: file.read_bytes() for file in database.parent.iterdir()}
            check(exported(database) == (0, KEYS), f"the export contains all keys of a {what} node")
            check({file: file.read_bytes() for file in database.parent.iterdir()} == before, "no file has changed")

        node.kill()
        export_all("killed")
        node.start().wait_ready().stop()
        export_all("stopped")
        content = database.read_bytes()
        page = content.rindex(VALUE) // PAGE_BYTES * PAGE_BYTES
        for damaged in (content[:page], content[:page] + bytes(PAGE_BYTES) + content[page + PAGE_BYTES:]):
            database.write_bytes(damaged)
            code, keys = exported(database)
            check(code == 1 and 0 < len(keys) < len(KEYS), f"with a page missing, the export saves {len(keys)} keys and reports failure")


def test_given_up() -> None:
    """A node rejoins with REJOIN after `a3 recover`, and logs a command that recovers its keys."""
    with Cluster(count=2, rf=1, REJOIN="true") as cluster:
        first, lost = cluster.nodes
        fill(first)
        lost.kill()
        run(program(), "recover", "--yes", "--host", first.url)
        lost.start()
        wait_until("the node logs the export command", lambda: "To read them: a3 " in lost.tail(100), 60)
        lost.wait_ready()
        wait_until("the node has rejoined", lambda: first.ask("GET", "/cluster/change").status == 404, 60)
        check(readable(first) < KEYS, "some keys are missing before the import")
        run(program(), *lost.tail(1000).split("To read them: a3 ")[1].split('"')[0].split(), "old.ndjson", cwd=cluster.folder)
        note(run(program(), "import", "old.ndjson", "--host", first.url, cwd=cluster.folder))
        check(readable(first) == KEYS, "all keys are restored")


def test_line_ends() -> None:
    """A database still opens if its schema came from a checkout with CRLF line endings."""
    with Cluster(count=1, rf=1) as cluster:
        [node] = cluster.nodes
        fill(node)
        node.stop()
        with contextlib.closing(sqlite3.connect(pathlib.Path(node.data, "a3.db"))) as database:
            database.executescript("PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = replace(sql, char(10), char(13, 10))")
        check(readable(node.start().wait_ready()) == KEYS, "all keys are readable")


@contextlib.contextmanager
def on_bad_disk(node: Node) -> Iterator[None]:
    if os.geteuid() != 0 or not os.path.exists("/dev/fuse"):
        raise Skipped("a disk with a bad page needs root and /dev/fuse")
    debian("libfuse3-3", "/usr/share/doc/libfuse3-3")
    folder, node.data = node.data, node.data + "-mount"
    os.mkdir(node.data)
    spawn([python_with("fuse", "mfusepy==3.1.1"), f"{ROOT}/tests/system/shared/bad_disk.py", folder, node.data], node.log)
    wait_until("the disk is mounted", lambda: os.path.ismount(node.data), 30)
    try:
        yield
    finally:
        node.kill()
        run("umount", "--lazy", node.data)


@pytest.mark.parametrize("count", [1, 3])
def test_bad_page(count: int) -> None:
    """When reading a page fails with EIO, a node with peers sets its database aside, while a lone node serves the other pages."""
    with Cluster(count, rf=count) as cluster:
        node = cluster.nodes[0]
        folder = pathlib.Path(node.data)
        fill(node)
        node.stop()
        content = (folder / "a3.db").read_bytes()
        (folder / "a3.db").write_bytes(b"unreadable".ljust(len(VALUE)).join(content.rsplit(VALUE, 1)))
        with on_bad_disk(node):
            keys = readable(node.start().wait_ready(300))
            check("the disk cannot read a page" in node.tail(1000), "the node starts and logs the read error")
            check(keys == KEYS if count > 1 else 0 < len(keys) < len(KEYS), f"the node serves {len(keys)} keys")
            node.kill()
            [old] = folder.glob("a3.db.damaged-*[0-9]" if count > 1 else "a3.db")
            code, keys = exported(pathlib.Path(node.data, old.name))
            check(code == 1 and keys, f"the export of {old.name} saves {len(keys)} keys and reports failure")


def test_replaced_ca() -> None:
    """When a node starts with the wrong CA, both it and its peers report the problem until the original CA is restored."""
    with contextlib.closing(Cluster(rf=3)) as cluster:
        wrong = cluster.secure("wrong.pem")
        environment = {**os.environ, "CLUSTER_CA": str(cluster.start_for_load(is_secured=True))}
        first, _, last = cluster.nodes
        wait_until("the node remembers its CA", pathlib.Path(last.data, "ca-ids").read_text, 30)
        last.stop()
        last.start(CLUSTER_CA=wrong)
        wait_until(
            "/readyz reports the untrusted connection",
            lambda: b"no trusted connection to n1" in last.ask("GET", "/readyz?verbose").body,
            30,
        )
        check("is not the CA of this node's cluster" in last.tail(100) and not last.ready(), "the node logs that its CA is wrong")

        def status() -> str:
            return str(run("sh", "-c", f'"$0" status --host {first.url} || true', program(), env=environment))

        wait_until(
            "a3 status on another member reports the untrusted connection",
            lambda: "no trusted connection to n3" in status(),
            60,
            every=1,
        )
        check(first.ready(), "the other member stays ready")
        cluster.restart(last)
        check("trusted" not in status() and last.tail(1000).count("is not the CA") == 1, "the errors stop once the original CA is restored")

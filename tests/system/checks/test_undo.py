"""Uses backups to recover from mistakes and data loss while clients keep using the cluster."""

import argparse
import contextlib
import http.server
import json
import os
import pathlib
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from cluster import ROOT, Cluster, Node, check, debian, note, program, run, wait_until
from load import store_many
from release import PREVIOUS, Release
from shops import PRICE, Customer, Shop, Worker, decided, log_in

FLAGS = json.dumps({"banner": "Sale", "orders_a_minute": 10**6})


def a3(*arguments: object, code: int = 0) -> str:
    done = subprocess.run([program(), *map(str, arguments)], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == code, f"a3 {arguments} exited with code {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout if "json" in arguments else done.stdout + done.stderr


def back_up(*options: object) -> pathlib.Path:
    return pathlib.Path(json.loads(a3("backup", "--cluster", "backups", *options, "-o", "json"))["folder"])


def exported(node: Node, prefix: str = "") -> dict[str, Any]:
    return {line["key"]: line for line in map(json.loads, node.ask("GET", f"/export?prefix={prefix}").body.splitlines()[:-1])}


def order_of(version: str) -> list[int]:
    return [int(part, 16) for part in version.split("-")]


def use(cluster: Cluster) -> Node:
    os.environ["A3_HOST"] = ",".join(node.url for node in cluster.nodes)
    return cluster.nodes[0]


def lose_all(cluster: Cluster) -> None:
    """Destroys all nodes, and starts an empty cluster with the current binary at the same addresses."""
    for node in cluster.nodes:
        node.kill()
        shutil.rmtree(node.data)
        node.executable = program()
    cluster.start()


@pytest.fixture
def cluster(tmp_path: pathlib.Path) -> Iterator[Cluster]:
    os.chdir(tmp_path)
    with Cluster(rf=3, REQUEST_TIMEOUT="10s") as started:
        use(started)
        yield started


@pytest.mark.gate
def test_prefix(cluster: Cluster) -> None:
    """The keys under a prefix are restored with new versions, and no other key changes."""
    node = cluster.nodes[0]
    for key in ("config", "config/changed", "config/gone", "config/same", "orders/1", "state"):
        assert node.put(key, b"\xffold", ttl="1h").ok
    saved = exported(node)
    back_up()
    assert all(node.put(key, b"new").ok for key in ("config", "config/changed", "config/new", "state"))
    assert node.delete("config/gone").ok and node.delete("orders/1").ok
    before, restore = exported(node), ("restore", "backups", "--prefix", "config/")

    assert "deleted after the backup: config/gone" in a3(*restore, code=1)
    advice = a3("restore", "backups")
    assert advice.index("--missing") < advice.index("--overwrite")
    assert "to restore 1 key and replace 1 value, add --yes" in a3(*restore, "--overwrite", code=2)
    preview = a3(*restore, "--overwrite", "--dry-run")
    assert preview.startswith("different  config/changed\nmissing    config/gone\n") and "would stay: config/new" in preview
    assert "no key that begins with konfig/" in a3(*restore, "--prefix", "konfig/", "--overwrite", "--yes", code=1)
    a3(*restore, "--prefix", "", "--overwrite", "--yes", code=2)
    assert exported(node) == before

    undo = (*restore, "--prefix", "state", "--prefix", "config/g", "--overwrite", "--yes")
    a3(*undo)
    after = exported(node)
    assert [key for key in after if after[key] != before.get(key)] == ["config/changed", "config/gone", "state"]
    for key in ("config/changed", "config/gone", "state"):
        assert node.get(key).body == b"\xffold" and abs(after[key]["expires_at_ms"] - saved[key]["expires_at_ms"]) < 15_000
    a3(*undo)
    assert exported(node) == after, "repeating the restore writes nothing"


@pytest.mark.gate
@contextlib.contextmanager
def losing_first_import(node: Node, lost: list[bytes]) -> Iterator[str]:
    """Yields the address of a proxy that passes the first import on, but answers it with 503."""

    class Proxy(http.server.BaseHTTPRequestHandler):
        def read_chunks(self) -> Iterator[bytes]:
            while length := int(self.rfile.readline(), 16):
                yield self.rfile.read(length)
                self.rfile.readline()
            self.rfile.readline()

        def forward(self) -> None:
            is_chunked = "Transfer-Encoding" in self.headers
            request = b"".join(self.read_chunks()) if is_chunked else self.rfile.read(int(self.headers["Content-Length"] or 0))
            answer = node.ask(self.command, self.path, request or None)
            status, body = answer.status, answer.body
            if self.path.startswith("/import") and not lost:
                lost.append(body)
                status, body = 503, b'{"code": "unavailable", "outcome": "unknown"}'

            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("Content-Type", answer.headers["Content-Type"])
            self.send_header("X-Request-Id", answer.headers["X-Request-Id"])
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_POST = forward

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{proxy.server_port}"


@pytest.mark.parametrize("mode", ["--missing", "--overwrite"], ids=["missing", "overwrite"])
def test_retried_part(cluster: Cluster, mode: str) -> None:
    """A restore counts the keys that it stored before it had to retry, and no others."""
    node = cluster.nodes[0]
    assert all(node.put(key, b"old").ok for key in ("gone/1", "gone/2", "kept"))
    back_up()
    assert node.delete("gone/1").ok and node.delete("gone/2").ok

    lost: list[bytes] = []
    with losing_first_import(node, lost) as address:
        result = json.loads(a3("restore", "backups", mode, "--yes", "--host", address, "-o", "json"))

    assert json.loads(lost[0])["stored"] == 2
    assert result["stored"] == 2, result


def test_damage(cluster: Cluster) -> None:
    """A damaged backup is detected before any key is written, and before an older backup is deleted."""
    node = cluster.nodes[0]
    node.put("key", b"value")
    older, last = back_up(), back_up()
    node.delete("key")
    assert a3("backup", "--verify", "backups").count("1 key, intact") == 2
    part, manifest = last / "keys-000001.ndjson", last / "manifest.json"
    for file, old, new in ((part, "value", "valte"), (part, "", None), (manifest, "", None), (manifest, '"keys": 1', '"keys": 0')):
        intact = file.read_text()
        file.unlink()
        if new:
            file.write_text(intact.replace(old, new))
        assert last.name in a3("backup", "--verify", "backups", code=1)
        assert "nothing was written" in a3("restore", "backups", "--missing", "--yes", code=1)
        file.write_text(intact)
    assert not exported(node)
    manifest.write_text(manifest.read_text().replace('"keys": 1', '"keys": 3'))
    a3("restore", "backups", "--missing", "--yes", "--skip-damaged", code=1)
    assert node.get("key").body == b"value"
    back_up("--keep", 2)
    assert older.exists()
    back_up("--keep", 2)
    assert not older.exists() and not last.exists()


@pytest.mark.gate
def test_lost_cluster(cluster: Cluster) -> None:
    """Writes made before and during a restore are preserved and reported, and versions keep increasing."""
    node, keys = cluster.nodes[0], [f"key-{number:010}" for number in range(200)]
    store_many([node.http], len(keys))
    for counter in ("early", "late"):
        node.put(counter, b"7")
    back_up()
    lost = node.ask("PATCH", "/kv/late?add=1").version
    lose_all(cluster)
    assert node.ask("PATCH", "/kv/early?add=1").ok and all(node.delete(key, {"Idempotency-Key": "1"}).ok for key in keys[:20])
    with ThreadPoolExecutor(4) as pool:
        writes = pool.map(lambda key: node.put(key, b"new", {"Idempotency-Key": "1"}).ok, keys[20:])
        left_out = json.loads(a3("restore", "backups", "-o", "json"))["left_out"]
    assert all(writes) and {key: line["value"] for key, line in exported(node, "key-").items()} == dict.fromkeys(keys[20:], "new")
    assert sorted(left_out["deleted"]["keys"]) == keys[:20] and "early" in left_out["changed"]["keys"]
    added = node.ask("PATCH", "/kv/late?add=2")
    assert added.json()["value"] == 9 and order_of(added.version) > order_of(lost)


@pytest.mark.gate
def test_tables(cluster: Cluster) -> None:
    """A prefix keeps imported tables apart, and replaced values are counted."""
    for name in ("users", "orders"):
        pathlib.Path(f"{name}.csv").write_text(f"id,table\n1,{name}\n2,{name}\n")
    table = ("import", "--key-column", "id", "--prefix")
    assert "replaced" not in a3(*table, "users/", "users.csv") + a3(*table, "orders/", "orders.csv")
    a3(*table, "users/", "orders.csv", "--if-absent")
    assert cluster.nodes[0].get("users/1").json()["table"] == "users"
    assert "replaced 2 existing values" in a3(*table, "users/", "orders.csv")


def test_purged(cluster: Cluster) -> None:
    """A restore into a cluster that has purged tombstones fails, and explains how to proceed."""
    store_many([cluster.nodes[0].http], 1000)
    back_up()
    with Cluster(count=1, rf=1, GC_GRACE="2s") as new:
        node = use(new)
        assert all(node.delete(f"other/{number}").ok for number in range(50)) and node.put("key-0000000000", b"new").ok
        wait_until("the tombstones are purged", lambda: node.metric("a3_tombstones_purged_total") >= 50, 120)
        assert "again with --missing" in a3("restore", "backups", code=1) and len(exported(node)) < 1000
        note(a3("restore", "backups", "--missing", "--yes"))
        assert len(exported(node)) == 1000 and node.get("key-0000000000").body == b"new"
        a3("restore", "backups")


def open_shop(node: Node, tree: pathlib.Path = pathlib.Path(ROOT)) -> list[Worker]:
    shop = Shop("fastapi", pathlib.Path.cwd(), tree)
    assert node.put("flags/shop", FLAGS).ok and node.put("stock/mug", "10000").ok and node.put("leaders/shipping", "", ttl="1ms").ok
    return [Worker(shop, {}) for _ in range(2)]


def wait_for_banner(workers: list[Worker], banner: str) -> None:
    wait_until(
        f"every worker shows the banner {banner}",
        lambda: all(worker.front_page().get("banner") == banner for worker in workers),
        60,
    )


def test_shop_mistake(cluster: Cluster) -> None:
    """While a shop takes orders, its flags and a 3 MB Terraform state are destroyed and then restored."""
    node, state = cluster.nodes[0], json.dumps({"serial": 7, "resources": "x" * 3_000_000}).encode()
    workers = open_shop(node)
    assert node.ask("POST", "/tfstate/terraform/prod", state).ok
    # Each customer places only a few orders, because the default rate limit applies while the flags are missing.
    customers = [Customer("ada", workers)]
    wait_until("the shop makes a sale", lambda: customers[0].bought, 60)
    back_up()
    customers[0].leave()
    customers.append(Customer("bob", workers))
    a3("delete", "--prefix", "flags/", "--yes")
    wait_for_banner(workers, "Mugs!")
    note(a3("restore", "backups", "--prefix", "flags/", "--overwrite", "--yes"))
    wait_for_banner(workers, "Sale")
    assert node.ask("POST", "/tfstate/terraform/prod", b'{"serial": 8}').ok
    wait_until("the shop makes more sales", lambda: len(customers[1].bought) > 3, 60)
    a3("restore", "backups", "--prefix", "terraform/prod", "--overwrite", "--yes")
    check(node.ask("GET", "/tfstate/terraform/prod").body == state, "the Terraform state is restored")
    customers[1].leave()
    sold = sum(len(customer.bought) for customer in customers)
    charged = sum(int(line["value"]) for line in exported(node, "charged/").values())
    check((int(node.get("stock/mug").body), charged) == (10_000 - sold, PRICE * sold), f"stock and charges match all {sold} orders")


@pytest.mark.parametrize("version", ["current", PREVIOUS])
def test_shop_loss(tmp_path: pathlib.Path, tmp_path_factory: pytest.TempPathFactory, version: str) -> None:
    """All nodes are lost and restored while a shop keeps running."""
    os.chdir(tmp_path)
    old, tree = program(), pathlib.Path(ROOT)
    if version != "current":
        # The current package cannot hold an election on the nodes of that release.
        release = Release(version, tmp_path_factory.mktemp("release"))
        release.sources("examples")
        old, tree = release.program, release.clients().parent

    with Cluster(rf=3, executable=old, REQUEST_TIMEOUT="10s") as cluster:
        node = use(cluster)
        workers = open_shop(node, tree)
        ports, issued = [worker.port for worker in workers], []

        def buy(cookie: dict[str, str], order: int) -> None:
            assert decided(ports, "PUT", f"/orders/{order}", None, cookie).ok
            wait_until("the leader ships the order", lambda: any(key.endswith(f"/{order}") and "shipped" in line["value"]
                                                     for key, line in exported(node, "orders/").items()), 60)
            wait_until("a worker holds the leader key", lambda: node.get("leaders/shipping").ok, 60)
            issued.append([order_of(node.get(key).version) for key in ("stock/mug", "leaders/shipping")])

        ada = log_in(ports, "ada")
        buy(ada, 1)
        run(old, "backup", "--cluster", "backups")
        buy(ada, 2)
        lose_all(cluster)
        wait_for_banner(workers, "Mugs!")
        wait_until("a worker becomes the leader on the new cluster", lambda: node.get("leaders/shipping").ok, 60)
        bob = log_in(ports, "bob")
        note(a3("restore", "backups"))
        wait_for_banner(workers, "Sale")
        buy(bob, 3)
        buy(ada, 4)
        check(
            all(new > lost for lost, new in zip(*issued[1:3], strict=True)),
            "the stock's ETag and the fencing token are higher than before the loss",
        )
        check(int(node.get("stock/mug").body) == 10_000 - 3, "only the order placed after the backup and before the failure is lost")


@pytest.mark.alone
def test_many_keys(options: argparse.Namespace, tmp_path: pathlib.Path) -> None:
    """`--verify`, `--dry-run` and `du` use about the same amount of memory for ten times as many keys."""
    os.chdir(tmp_path)
    debian("time", "/usr/bin/time")
    peaks: dict[str, int] = {}
    with Cluster(count=1, rf=1) as cluster:
        for keys in (options.keys // 10, options.keys):
            store_many([use(cluster).http], keys)
            backup = str(back_up())
            for command in (("backup", "--verify", backup), ("restore", backup, "--overwrite", "--dry-run"), ("du",)):
                begin = time.monotonic()
                peak = int(run("/usr/bin/time", "--format=%M", program(), *command).split()[-1]) // 1024
                check(
                    peak < peaks.setdefault(command[0], peak) + 40,
                    f"a3 {command[0]}, {keys:,} keys: {time.monotonic() - begin:.1f} s, {peak} MiB",
                )

"""Rows that are edited or deleted in a running node's database are restored from other replicas."""

import contextlib
import pathlib
import sqlite3
from collections.abc import Iterator

import pytest
from cluster import Cluster, Node, check, free_ports, note, program, run, wait_until

KEYS = [f"key-{number}" for number in range(200)]
VALUE = b"original"
EDIT = "UPDATE records SET value = CAST('edited' AS BLOB)"
DELETE = "DELETE FROM records"


def sql(node: Node, statement: str, *parameters: bytes) -> list[tuple[object, ...]]:
    path = pathlib.Path(node.data, "a3.db")
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as database:
        return database.execute(statement, parameters).fetchall()


def damage(node: Node, statement: str, key: str) -> None:
    sql(node, f"{statement} WHERE key = ?", key.encode())


def row(node: Node, key: str) -> list[tuple[object, ...]]:
    return sql(node, "SELECT hlc, checksum, value, large_bytes FROM records WHERE key = ?", key.encode())


def replicas(cluster: Cluster, key: str) -> list[Node]:
    return [node for node in cluster.nodes if row(node, key)]


def a3(node: Node, *arguments: str) -> str:
    return str(run(program(), *arguments, "--host", node.url))


@contextlib.contextmanager
def filled_cluster(rf: int = 2) -> Iterator[Cluster]:
    """Yields a cluster with all keys in its record caches, and a day to go until the next scrub."""
    with Cluster(rf=rf, ANTI_ENTROPY_INTERVAL="1h") as cluster:
        first = cluster.nodes[0]
        check(all(first.put(key, VALUE, consistency="all", timeout="10s").ok for key in KEYS), "the keys are stored")
        check(all(first.get(key, consistency="all", timeout="10s").ok for key in KEYS), "the keys are cached")
        for node in cluster.nodes:
            node.wait_scrubbed()
        yield cluster


@pytest.mark.gate
def test_repair() -> None:
    """One `a3 repair --wait` restores damaged and deleted rows, whichever node it is sent to."""
    with filled_cluster() as cluster:
        first, _, last = cluster.nodes
        check(first.put("large", VALUE * 1000, consistency="all", timeout="10s").ok, "a large value is stored")
        check(first.put("expiring", VALUE, consistency="all", timeout="10s", ttl="1h").ok, "an expiring value is stored")
        check(first.delete("key-0", consistency="all", timeout="10s").ok, "a tombstone is stored")

        statements = {"large": DELETE, "expiring": DELETE}
        kinds = [DELETE, EDIT, "UPDATE records SET hlc = hlc + 1000000"]
        for number, key in enumerate(KEYS[:30]):
            statements[key] = kinds[number % len(kinds)]

        originals = {}
        for key, statement in statements.items():
            node = replicas(cluster, key)[0]
            originals[node, key] = row(node, key)
            damage(node, statement, key)

        note(a3(last, "repair", "--wait"))

        wrong = [key for (node, key), original in originals.items() if row(node, key) != original]
        check(not wrong, f"all rows are restored (still wrong: {wrong})")
        wait_until("the hashes agree", lambda: first.ask("GET", "/cluster/convergence").json()["status"] == "equal", 30)


def test_summary() -> None:
    """A repair counts a row that another member has restored."""
    with filled_cluster(rf=3) as cluster:
        first, second, _ = cluster.nodes
        damage(second, DELETE, KEYS[0])
        summary = a3(first, "repair", "--wait")
        check("1 sent, 0 received" in summary and "moved" not in summary, summary)


def test_count() -> None:
    """A row counts once, although a read, the scrub and the write that restores it all find it damaged."""
    with filled_cluster(rf=3) as cluster:
        node = cluster.nodes[0]
        damage(node, EDIT, KEYS[0])

        a3(node, "where", KEYS[0])
        a3(node, "repair", "--wait")

        assert "n1 found 1 damaged row since" in a3(node, "status")


def test_inserted_row() -> None:
    """A row that was inserted into the wrong slot is reported once, and the advice for the failed backup works."""
    with filled_cluster() as cluster:
        node = cluster.nodes[0]
        columns = [str(name) for (name,) in sql(node, "SELECT name FROM pragma_table_info('records')")]
        changes = {"slot": "(SELECT max(slot) FROM records)"}
        sql(node, f"INSERT INTO records SELECT {', '.join(changes.get(name, name) for name in columns)} FROM records LIMIT 1")

        for command in (["ls", "--all"], ["ls", "key-9"], ["repair", "--wait"]):
            a3(node, *command)
        assert node.ask("POST", "/backup").json()["code"] == "store-damaged"
        assert "n1 found 1 damaged row since" in a3(node, "status")

        assert "restart the node" in " ".join(run(program(), "explain", "store-damaged").split())
        cluster.restart(node)
        node.wait_scrubbed()
        check(node.ask("POST", "/backup").ok, "the backup succeeds")


def test_key_list() -> None:
    """A single node never lists fewer keys because of a changed or deleted entry, and soon rebuilds its list."""
    with Cluster(1, rf=1) as cluster:
        [node] = cluster.nodes
        check(all(node.put(key, VALUE).ok for key in KEYS), "the keys are stored")

        def listed() -> list[str] | None:
            answer = node.ask("GET", "/kv?limit=1000")
            return [item["key"] for item in answer.json()["items"]] if answer.ok else None

        for statement in ("UPDATE live_keys SET key = CAST('key-8x' AS BLOB)", "DELETE FROM live_keys"):
            damage(node, statement, "key-8")
            check(listed() in (None, sorted(KEYS)), "a listing fails or is complete")
            wait_until("the list is rebuilt", lambda: listed() == sorted(KEYS), 30)


def test_where() -> None:
    """`a3 where` bypasses the cache. A damaged row is then restored, or kept if no intact copy exists."""
    with filled_cluster() as cluster:
        first = cluster.nodes[0]
        damaged_everywhere, edited, deleted = KEYS[:3]

        for node in replicas(cluster, damaged_everywhere):
            damage(node, EDIT, damaged_everywhere)
        names = ", ".join(node.name for node in replicas(cluster, damaged_everywhere))
        check(f"damaged on {names}" in a3(first, "where", damaged_everywhere), "both copies are reported as damaged")

        bad, good = replicas(cluster, edited)
        damage(bad, EDIT, edited)
        check(f"1 copy; damaged on {bad.name}" in a3(first, "where", edited), "one copy is reported as damaged")
        wait_until("the edited row is restored", lambda: row(bad, edited) == row(good, edited), 30)

        bad, good = replicas(cluster, deleted)
        damage(bad, DELETE, deleted)
        check(f"the newest is on {good.name}" in a3(first, "where", deleted), "the deleted copy is missing")
        first.ask("GET", "/cluster/convergence?deep=true", timeout=60)
        wait_until("a deep comparison restores the deleted row", lambda: row(bad, deleted) == row(good, deleted), 30)

        a3(first, "repair", "--wait")
        check(len(replicas(cluster, damaged_everywhere)) == 2, "the rows without a good copy are kept")


def test_replica_down() -> None:
    """One good copy is enough to restore a row, even if the third replica is down."""
    with filled_cluster(rf=3) as cluster:
        bad, good, down = cluster.nodes
        key = KEYS[0]
        down.kill()

        damage(bad, EDIT, key)
        a3(good, "where", key)

        wait_until("the row is restored", lambda: row(bad, key) == row(good, key), 30)


@pytest.mark.parametrize("statement", [EDIT, DELETE], ids=["edited", "deleted"])
def test_join(statement: str) -> None:
    """A join finishes unaided and loses no data, even if every row on one source node is damaged."""
    with filled_cluster() as cluster:
        first = cluster.nodes[0]
        sql(first, statement)

        http_port, mesh_port = free_ports(2)
        fourth = Node(4, http_port, mesh_port, cluster.folder, {"SEEDS": first.settings["SEEDS"]})
        cluster.nodes.append(fourth)
        fourth.start().wait_ready()
        wait_until("the join finishes", lambda: fourth.ask("GET", "/cluster/change").status == 404, 60)

        on_disk: set[object] = set()
        for node in cluster.nodes:
            on_disk.update(key for (key,) in sql(node, "SELECT key FROM records WHERE value = ?", VALUE))
        check(len(on_disk) == len(KEYS), "every key has an intact row")
        check(all(fourth.get(key, timeout="10s").body == VALUE for key in KEYS), "every key is served")

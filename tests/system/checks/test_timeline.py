"""The timeline of `a3 dev` shows each mechanism with its cause, and agrees with the databases."""

import argparse
import contextlib
import itertools
import os
import pathlib
import random
import signal
import sqlite3
import subprocess
import time
import xml.etree.ElementTree
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import WORK, note, path_of, program, wait_until
from dev_cluster import DevCluster, dev_cluster


def shows(cluster: DevCluster, key: str, **fields: object) -> None:
    """Waits for an event, and saves the picture under target/ for inspection."""
    wait_until(
        f"the timeline of {key} shows {fields}",
        lambda: any(fields.items() <= event.items() for event in cluster.events(key)),
        60,
        every=0.3,
    )
    pathlib.Path(WORK, f"timeline-{key}.svg").write_text(cluster.dev("timeline", key, "-o", "svg"))


def key_at(cluster: DevCluster, name: str, *replicas: str) -> str:
    """Returns a key whose preference list starts with these nodes."""
    keys = (f"{name}{n}" for n in itertools.count())
    return next(key for key in keys
                if tuple(cluster.ask("n1", "GET", f"/cluster/placement?key={key}").json()["home_replicas"][:2]) == replicas)


@pytest.mark.gate
def test_repairs() -> None:
    """On a default cluster, the timeline shows a stale read, a hint, read repair, anti-entropy, a delete and an expiry."""
    with dev_cluster(ANTI_ENTROPY_INTERVAL="1h") as cluster:
        hinted, read, compared = keys = [key_at(cluster, name, "n1", "n2") for name in ("hinted", "read", "compared")]
        for key in keys:
            assert cluster.ask("n1", "PUT", f"/kv/{key}?consistency=all", "blue").ok
        cluster.dev("cut", "n2")
        for key in keys:
            assert cluster.ask("n1", "PUT", f"/kv/{key}", "green").ok
        assert cluster.ask("n2", "GET", f"/kv/{hinted}?consistency=one").body == b"blue"
        shows(cluster, hinted, kind="response", anomaly="stale-read")
        shows(cluster, hinted, kind="hinted", node="n3", peer="n2", value="green")
        cluster.dev("heal", "n2", "n1")
        wait_until("both replicas are read", lambda: cluster.ask("n1", "GET", f"/kv/{read}?consistency=all").ok, 30, every=0.5)
        shows(cluster, read, node="n2", cause="read-repair", value="green")
        cluster.dev("heal")
        shows(cluster, hinted, node="n2", cause="hint", peer="n3", value="green")

        cluster.dev("kill", "n2")
        assert cluster.ask("n1", "DELETE", f"/kv/{compared}").ok
        cluster.dev("kill", "n3")
        cluster.dev("start", "n2")
        subprocess.run([program(), "repair", "--host", f"127.0.0.1:{cluster.port + 1}"], check=True)
        shows(cluster, compared, node="n2", cause="anti-entropy", peer="n1", tombstone=True)
        assert cluster.ask("n1", "PUT", f"/kv/{read}?ttl=1s", "gold").ok
        shows(cluster, read, cause="expiry", tombstone=True)


def test_wrong_clock() -> None:
    """A later write loses to an earlier one from a node whose clock is ahead."""
    with dev_cluster() as cluster:
        key = key_at(cluster, "clock", "n1", "n2")
        cluster.dev("cut", "n1")
        cluster.dev("clock", "n1", "+90s")
        assert cluster.ask("n1", "PUT", f"/kv/{key}?consistency=one", "red").ok
        assert cluster.ask("n2", "PUT", f"/kv/{key}", "green").ok
        cluster.dev("heal")
        shows(cluster, key, kind="stored", node="n2", value="red")
        shows(cluster, key, anomaly="lost-write", value="green")


def test_repeated_read() -> None:
    """A read that turns to a fallback asks the home replica again, and the timeline says why."""
    with dev_cluster() as cluster:
        key = key_at(cluster, "again", "n1", "n2")
        assert cluster.ask("n1", "PUT", f"/kv/{key}?consistency=all", "blue").ok

        # The read must begin before n3 suspects n2. Otherwise, it asks the fallback first.
        replica_pid = next(node["pid"] for node in cluster.nodes() if node["node"] == 2)
        os.kill(replica_pid, signal.SIGSTOP)
        read = cluster.ask("n3", "GET", f"/kv/{key}?timeout=9s")
        os.kill(replica_pid, signal.SIGCONT)

        assert read.body == b"blue"
        shows(cluster, key, kind="sent", node="n3", peer="n1", label="again")


def test_duel() -> None:
    """Two proposers compete for the one acceptor that both can reach."""
    with dev_cluster("--rf", "3") as cluster, ThreadPoolExecutor() as pool:
        key = key_at(cluster, "duel", "n1", "n3")
        condition = {"If-Match": cluster.ask("n1", "PUT", f"/kv/{key}?consistency=all", "blue").headers["ETag"]}
        cluster.dev("cut", "n1", "n3")
        cluster.dev("slow", "n2", "100ms")
        answers = pool.map(lambda node, value: cluster.ask(node, "PUT", f"/kv/{key}?timeout=9s", value, condition),
                           ["n1", "n3"], ["gold", "red"])
        assert sum(answer.ok for answer in answers) <= 1
        shows(cluster, key, kind="received", node="n2", failed=True)
        assert {event["node"] for event in cluster.events(key) if (event["kind"], event.get("message")) == ("sent", "prepare")} == {
            "n1", "n3"}


def test_text() -> None:
    """Hostile keys and values are rendered as plain text, and a missing key or cluster produces a clear error."""
    with dev_cluster() as cluster:
        key = '<script>"&\x1b[2J' + "k" * 1000
        for value in [b"</text><script>", bytes(range(256)), "\uffff".encode(), b"", b"x" * (1 << 20)]:
            assert cluster.ask("n1", "PUT", path_of(key), value).ok
        picture = cluster.dev("timeline", key, "-o", "svg")
        assert len(picture) < 100_000 and not xml.etree.ElementTree.fromstring(picture).findall(".//{*}script")
        assert (cluster.dev("timeline", key) + cluster.dev("timeline")).replace("\n", "").isprintable()
        for directory, message in [(cluster.directory, "no recent events"), (cluster.directory / "n1", "Only a3 dev records")]:
            failed = subprocess.run([program(), "dev", "timeline", "k", "--dir", directory], capture_output=True, text=True, check=False)
            assert failed.returncode and message in failed.stderr


def test_truth(options: argparse.Namespace) -> None:
    """Under chaos and kill -9, each node's last value in the timeline matches its database, and linearizable keys show no anomaly."""
    keys = [f"{level}/{n}" for level in ("one", "quorum", "linearizable") for n in range(15)]
    with dev_cluster("--chaos", str(options.seed)) as cluster, ThreadPoolExecutor() as pool:
        end = time.monotonic() + (20 if options.ci else 90)

        def client(number: int) -> None:
            rng = random.Random(options.seed + number)
            while time.monotonic() < end + 1:
                key, method = rng.choice(keys), rng.choice(["GET", "GET", "PUT", "PUT", "PATCH", "DELETE"])
                query = "add=1" if method == "PATCH" else f"consistency={key.split('/')[0]}"
                query += "&ttl=500ms" * (method == "PUT" and rng.random() < 0.2)
                value = str(rng.randrange(10**6)) if method == "PUT" else None
                cluster.ask(f"n{rng.randint(1, 3)}", method, f"/kv/{key}?{query}", value)

        clients = pool.map(client, range(4))
        wait_until("the load has finished", lambda: time.monotonic() > end, 100)
        for node in cluster.nodes():
            if node["pid"]:
                os.kill(node["pid"], signal.SIGKILL)
        list(clients)
        databases = {f"n{node['node']}": next(pathlib.Path(node["data_dir"]).glob("*.db")) for node in cluster.nodes()}
        compared = sum(compare(cluster, databases, key) for key in keys)
        note(f"{compared} of {3 * len(keys)} timeline bands match their node's database; the others end in a gap")
        assert compared > 2.5 * len(keys)


def compare(cluster: DevCluster, databases: dict[str, pathlib.Path], key: str) -> int:
    """Compares each node's timeline band with its database. Returns how many were compared, skipping those that end in a gap."""

    def stored(node: str) -> object:
        with contextlib.closing(sqlite3.connect(f"file:{databases[node]}?mode=ro", uri=True)) as database:
            query = "SELECT printf('%016x-%x-%x', hlc, writer, rmw), CAST(value AS TEXT) FROM records WHERE key = ?"
            return database.execute(query, [key.encode()]).fetchone() or (None, None)

    def bands_if_equal() -> object:
        bands = dict.fromkeys(databases, (None, None))
        for index, event in enumerate(cluster.events(key)):
            assert event.get("follows", -1) < index
            assert event["kind"] not in ("response", "reply") or "follows" in event, event
            assert "anomaly" not in event or not key.startswith("linearizable"), event
            if event["kind"] == "stored":
                bands[event["node"]] = (event["version"], event["value"])
            elif event["kind"] == "gap":
                bands = {node: band for node, band in bands.items() if event["node"] not in (node, None)}
        return all(band == stored(node) for node, band in bands.items()) and [bands]

    # Chaos restarts the nodes, so a repair can fall between the two reads.
    return len(wait_until(f"the timeline of {key} matches the databases", bands_if_equal, 5)[0])

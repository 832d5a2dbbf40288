"""What a cluster meets if it stays up for months: large logs, cleaners of temporary files, tombstones, scrubs and former members."""

import concurrent.futures
import itertools
import pathlib
import socket
import tempfile

import pytest
from cluster import Cluster, check, debian, program, run, wait_until
from dev_cluster import dev_cluster
from faults.degraded import batch, delete_many
from faults.sick import injected

LOG_BYTES_MAX = 16 << 20


def test_log() -> None:
    """A large log is rotated, and both `a3 dev logs` and the timeline go on working."""
    with dev_cluster() as cluster:
        log = cluster.directory / "node1.log"
        with log.open("a") as file:
            file.write(("." * 1023 + "\n") * (LOG_BYTES_MAX // 1024))

        wait_until("the log is truncated", lambda: log.stat().st_size < LOG_BYTES_MAX, 20)
        assert cluster.ask("n1", "PUT", "/kv/after-rotation", "value").ok

        assert (cluster.directory / "node1.log.1").stat().st_size > LOG_BYTES_MAX
        wait_until("the write is logged", lambda: "after-rotation" in cluster.dev("logs", "--no-follow"), 20)
        assert cluster.events("after-rotation")


def test_cleaner(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A killed node starts again after systemd has removed all the temporary files that it may."""
    debian("systemd", "systemd-tmpfiles")
    with tempfile.TemporaryDirectory() as parent:
        rule = tmp_path / "rule.conf"
        rule.write_text(f"e {parent} - - - 0\n")
        unprotected = pathlib.Path(parent, "unprotected")
        unprotected.touch()

        monkeypatch.setattr(tempfile, "tempdir", parent)
        with dev_cluster() as cluster:
            run("systemd-tmpfiles", "--clean", str(rule))

            assert not unprotected.exists()
            assert (cluster.directory / "node2" / "identity").exists()
            cluster.dev("kill", "n2")
            cluster.dev("heal")
            wait_until("n2 is ready", lambda: cluster.ask("n2", "GET", "/readyz").ok, 60)


@pytest.mark.alone
def test_tombstones() -> None:
    """Workers that poll a queue full of tombstones find its job on the first page, and other listings go on."""
    with Cluster(1, rf=1, REQUEST_TIMEOUT="4s") as cluster, concurrent.futures.ThreadPoolExecutor(32) as workers:
        node = cluster.nodes[0]
        delete_many(node, 300_000)
        assert node.put("queue/job", b"todo").ok
        assert node.put("flags/dark-mode", b"on").ok

        # If the polls read every tombstone, they would reach the timeout and return short pages.
        polls = [workers.submit(node.ask, "GET", "/kv?prefix=queue/&limit=1") for _ in range(32)]
        while True:
            assert b"flags/dark-mode" in node.ask("GET", "/kv?prefix=flags/&limit=1").body
            if all(poll.done() for poll in polls):
                break

        found = sum(b"queue/job" in poll.result().body for poll in polls)
        check(found == len(polls), f"{found} of {len(polls)} polls found the job")


def test_scrub_during_writes() -> None:
    """A scrub reports no damage although it reads rows whose commit has not updated the hashes yet."""
    with Cluster(1, rf=1) as cluster:
        node = cluster.nodes[0]
        rounds = itertools.count()

        def write_and_check_scrub() -> bool:
            value = str(next(rounds))
            batch(node, [{"op": "put", "key": f"key-{number}", "value": value} for number in range(200)])
            return bool(node.metric("a3_scrub_last_success_timestamp_seconds"))

        # SQLite releases its locks with fcntl, after the rows have become visible.
        with injected(node, "fcntl", "delay_exit=10ms"):
            wait_until("the first scrub has finished", write_and_check_scrub, 300, every=0)

        assert "damaged rows" not in pathlib.Path(node.log).read_text()


def test_former_member() -> None:
    """The members stop dialing a node that has left."""
    with Cluster(4) as cluster:
        first, *_, leaver = cluster.nodes
        run(program(), "leave", leaver.name, "--yes", "--host", first.url)
        leaver.exit_code(120)

        with socket.create_server(("127.0.0.1", leaver.grpc)) as listener:
            wait_until("nobody has dialed for three seconds", lambda: not is_dialed(listener, 3), 30, every=0)
        assert b'peer="n4"' not in first.ask("GET", "/metrics").body


def is_dialed(listener: socket.socket, seconds: float) -> bool:
    listener.settimeout(seconds)
    try:
        listener.accept()[0].close()
    except TimeoutError:
        return False
    return True

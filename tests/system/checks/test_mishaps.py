"""A learner opens, moves and deletes the files of stopped nodes. The cluster serves every key, or gives advice that works."""

import contextlib
import itertools
import os
import random
import shutil
import signal
import sqlite3
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from cluster import Cluster, Node, adjacent_ports, aim, check, note, program, run, spawn, wait_until
from dev_cluster import DevCluster
from release import PREVIOUS, Release

KEYS = [f"key-{number}" for number in range(30)]
# These are written last. After a crash, they exist only in the write-ahead logs.
LATE_KEYS = [f"late-{number}" for number in range(10)]
NODES = ["n1", "n2", "n3"]


def run_sql(*sessions: str) -> Callable[[Path], None]:
    def act(node: Path) -> None:
        for sql in sessions:
            with contextlib.closing(sqlite3.connect(node / "a3.db")) as database:
                database.executescript(sql)

    return act


def check_out_older_files(node: Path) -> None:
    """Like `git checkout`, this restores the files of an earlier clean stop, and leaves all other files in place."""
    shutil.copytree(node.with_suffix(".committed"), node, dirs_exist_ok=True)


@dataclass
class Mishap:
    act: Callable[[Path], object]
    # The advice to follow if the cluster refuses to start. If there is none, the cluster must start.
    way_out: str | None = None
    loses_late_keys: bool = False


LIST_TABLES = "SELECT name FROM sqlite_schema"
MISHAPS = {
    "tables": Mishap(run_sql(LIST_TABLES)),
    "analyze": Mishap(run_sql("ANALYZE")),
    "view": Mishap(run_sql(LIST_TABLES, "CREATE VIEW names AS SELECT key FROM records")),
    "index": Mishap(run_sql("CREATE INDEX by_time ON records (hlc)")),
    "table": Mishap(run_sql("CREATE TABLE notes AS SELECT * FROM records")),
    "move": Mishap(lambda node: (node / "a3.db").rename(node / "away.db"), "put the original files back"),
    "remove": Mishap(lambda node: (node / "a3.db").unlink(), "Start over"),
    "remove-log": Mishap(lambda node: (node / "a3.db-wal").unlink(missing_ok=True), "--accept-loss", loses_late_keys=True),
    "overwrite-log": Mishap(lambda node: (node / "a3.db-wal").write_text("garbage\n"), "--accept-loss", loses_late_keys=True),
    "checkout": Mishap(check_out_older_files, "--accept-loss", loses_late_keys=True),
}
GATE = {"tables:3:kill", "analyze:3:stop", "move:1:stop", "move:3:kill", "remove-log:3:kill"}
ROWS = [":".join(row) for row in itertools.product(MISHAPS, "123", ["stop", "kill"])]


class Lab:
    """An `a3 dev` cluster that is stopped and restarted in one directory."""

    def __init__(self, directory: Path, port: int) -> None:
        self.directory = directory
        self.port = port
        self.output = ""

    def data_dirs(self) -> list[Path]:
        return [self.directory / f"node{number}" for number in (1, 2, 3)]

    def start(self) -> bool:
        """Returns whether the cluster became ready."""
        log = self.directory.with_suffix(".log")
        log.unlink(missing_ok=True)
        process = spawn([program(), "dev", "--dir", str(self.directory), "--base-port", str(self.port)], log)
        self.cluster = DevCluster(program(), self.directory, self.port, process)

        wait_until("a3 dev is ready or has exited", lambda: process.poll() is not None or "ready in" in log.read_text(), 90)
        self.output = log.read_text()
        return "ready in" in self.output

    def stop(self) -> None:
        self.cluster.process.terminate()
        self.cluster.process.wait()

    def kill(self) -> None:
        for node in self.cluster.nodes():
            os.kill(node["pid"], signal.SIGKILL)
        self.stop()

    def put(self, keys: list[str]) -> None:
        for key in keys:
            wait_until(f"{key} is stored", lambda key=key: self.cluster.ask("n1", "PUT", f"/kv/{key}?consistency=all", key).ok, 30)

    def missing(self, keys: list[str]) -> set[str]:
        return {key for key in keys for node in NODES if self.cluster.ask(node, "GET", f"/kv/{key}").body != key.encode()}

    def increment(self) -> str:
        """Makes a conditional write, and returns its version."""
        current = self.cluster.ask("n1", "GET", "/kv/lock?timeout=20s")
        written = self.cluster.ask("n1", "PUT", "/kv/lock?timeout=20s", "held", {"If-Match": f'"{current.version}"'})
        assert written.ok, written
        return str(written.version)

    def run_advised_commands(self, advice: str, command: str) -> None:
        environment = {**os.environ, "A3_BINARY": program(), "A3_HOST": f"127.0.0.1:{self.port}"}
        for line in advice.splitlines():
            if line.strip().startswith(command):
                note(run("bash", "-o", "pipefail", "-c", f'a3() {{ "$A3_BINARY" "$@"; }}; {line}', env=environment))


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    """A running cluster with KEYS, and a copy of each directory from an earlier clean stop."""
    with contextlib.ExitStack() as stack:
        lab = Lab(tmp_path / "my cluster", adjacent_ports(3, stack))
        stack.callback(lab.stop)
        assert lab.start(), lab.output
        lab.put([*KEYS, "lock"])
        lab.increment()

        lab.stop()
        for node in lab.data_dirs():
            shutil.copytree(node, node.with_suffix(".committed"))
        assert lab.start(), lab.output
        yield lab


@contextlib.contextmanager
def checkpoints_blocked(nodes: list[Path]) -> Iterator[None]:
    """Holds a snapshot of each database, so that later writes stay in its log."""
    with contextlib.ExitStack() as stack:
        for node in nodes:
            reader = stack.enter_context(contextlib.closing(sqlite3.connect(f"{(node / 'a3.db').as_uri()}?mode=ro", uri=True)))
            reader.executescript("BEGIN; SELECT count(*) FROM records")
        yield


def start_over(lab: Lab, survivors: list[Path]) -> list[str]:
    """Imports the remaining databases into a new cluster, and returns the keys that they held."""
    advice = lab.output
    lab.directory = lab.directory.with_name("new")
    assert lab.start(), lab.output
    lab.run_advised_commands(advice, "a3 export")
    lab.put(["new"])

    keys = ["new"]
    for node in survivors:
        with contextlib.closing(sqlite3.connect(node / "a3.db")) as database:
            keys += [key.decode() for (key,) in database.execute("SELECT key FROM records") if key != b"lock"]
    return keys


def move_back(nodes: list[Path]) -> None:
    for node in nodes:
        (node / "away.db").rename(node / "a3.db")


@pytest.mark.parametrize("row", [pytest.param(row, marks=[pytest.mark.gate] if row in GATE else []) for row in ROWS])
def test_mishaps(lab: Lab, row: str) -> None:
    """Applies the same mishap to one, two or all three nodes, after a clean stop or after `kill -9`."""
    name, count, ending = row.split(":")
    mishap = MISHAPS[name]
    victims = lab.data_dirs()[: int(count)]
    with checkpoints_blocked(victims if ending == "kill" else []):
        lab.put(LATE_KEYS)
        last_version = lab.increment()
        getattr(lab, ending)()

    for node in victims:
        mishap.act(node)
    began = time.monotonic()
    is_ready = lab.start()
    aim(time.monotonic() - began < 10, f"a3 dev is ready or gives advice after {time.monotonic() - began:.1f} s")

    # After a clean stop, restoring older files counts as a deliberate rollback, and there is no write-ahead log to remove.
    is_harmful = mishap.way_out is not None and (ending == "kill" or not mishap.loses_late_keys)
    assert is_ready == (not is_harmful or len(victims) == 1), lab.output
    was_rebuilt = "was moved aside" in lab.cluster.dev("logs", "--no-follow", "-n", "1000") if is_ready else False
    check(was_rebuilt == (is_harmful and is_ready), "a node is rebuilt only if it has lost something")

    expected = KEYS if mishap.loses_late_keys and len(victims) > 1 else KEYS + LATE_KEYS
    if not is_ready:
        note(lab.output)
        assert str(mishap.way_out) in lab.output
        assert all(f"  {node}: " in lab.output for node in NODES[: len(victims)])
        if name == "remove":
            expected = start_over(lab, lab.data_dirs()[len(victims) :])
        elif name == "move":
            move_back(victims)
            assert lab.start(), lab.output
        else:
            lab.run_advised_commands(lab.output, "a3 recover")
            assert lab.start(), lab.output
            check(lab.increment() != last_version, "the version of a lost conditional write is not reused")

    wait_until("every node serves every key", lambda: not lab.missing(expected), 10)


def test_undo_after_rebuild(lab: Lab) -> None:
    """A database that is put back after its node was rebuilt counts as a disk rollback."""
    first = lab.data_dirs()[0]
    lab.stop()
    MISHAPS["move"].act(first)
    assert lab.start(), lab.output
    lab.put(LATE_KEYS)

    lab.stop()
    move_back([first])
    assert lab.start(), lab.output

    values = [lab.cluster.ask("n1", "GET", f"/kv/{key}?consistency=one").body.decode() for key in LATE_KEYS]
    assert values == LATE_KEYS


def test_undo_rename(lab: Lab) -> None:
    """A table that was renamed on running nodes can be renamed back after a refused start."""
    lab.put(LATE_KEYS)
    for node in lab.data_dirs():
        run_sql("ALTER TABLE records RENAME TO mine")(node)
    lab.kill()
    assert not lab.start()
    assert "Undo the change" in lab.output

    for node in lab.data_dirs():
        run_sql("ALTER TABLE mine RENAME TO records")(node)

    assert lab.start(), lab.output
    wait_until("every node serves every key", lambda: not lab.missing(KEYS + LATE_KEYS), 10)


@pytest.mark.parametrize("last_run", ["current", "0.6.0"])
def test_copy_link_back(lab: Lab, tmp_path: Path, last_run: str) -> None:
    """After the logs were deleted, copying their links back is advised only if that keeps every key."""
    lab.kill()
    if last_run == "current":
        assert lab.start(), lab.output
        with checkpoints_blocked(lab.data_dirs()):
            lab.put(LATE_KEYS)
            lab.kill()
    else:
        lab.directory = Release(last_run, tmp_path).unpack("outdated-links")
    for node in lab.data_dirs():
        MISHAPS["remove-log"].act(node)

    assert not lab.start()
    is_advised = ".link" in lab.output
    assert is_advised == (last_run == "current"), lab.output
    lab.run_advised_commands(lab.output, "cp " if is_advised else "a3 recover")

    assert lab.start(), lab.output
    wait_until("every node serves every key", lambda: not lab.missing(KEYS + LATE_KEYS if is_advised else KEYS), 10)


def test_stranded_by_release(lab: Lab, tmp_path: Path) -> None:
    """Release 0.6.0 has set all inspected databases aside. The runbook's export brings their keys into a new cluster."""
    lab.stop()
    databases = Release("0.6.0", tmp_path).unpack("stranded").glob("node*/a3.db.damaged-*[0-9]")

    lab.output = "\n".join(f"a3 export --backup '{file}' | a3 import -" for file in databases)
    start_over(lab, [])

    assert not lab.missing(KEYS)


def is_rebuilt(node: Node) -> bool:
    return all(node.get(key, consistency="one").body == key.encode() for key in KEYS)


@pytest.mark.parametrize("peers", ["current", "previous", "tls"])
def test_killed_while_healing(peers: str, tmp_path: Path) -> None:
    """A node that has lost its database rebuilds it automatically, even if it is killed at random points along the way."""
    with contextlib.closing(Cluster()) as cluster:
        victim, *others = cluster.nodes
        if peers == "previous":
            for node in others:
                node.executable = Release(PREVIOUS, tmp_path).program
        cluster.start_for_load(is_secured=peers == "tls")
        assert all(victim.put(key, key, consistency="all", timeout="10s").ok for key in KEYS)

        healing_seconds = 0.0
        for kills in [0, *[3] * 10]:
            victim.kill()
            Path(victim.data, "a3.db").unlink()
            for _ in range(kills):
                victim.start()
                # The steps that change files come early, so favor short delays.
                time.sleep(healing_seconds * random.random() ** 3)
                victim.kill()

            began = time.monotonic()
            victim.start().wait_ready()
            healing_seconds = healing_seconds or time.monotonic() - began
            cluster.settle()
            check(is_rebuilt(victim), f"n1 has all its keys after {kills} kills")


def test_copy_of_waiting_successor(tmp_path: Path) -> None:
    """A directory is copied while its successor waits for admission, and put back after the node has healed."""
    with Cluster() as cluster:
        victim, *others = cluster.nodes
        assert all(victim.put(key, key, consistency="all", timeout="10s").ok for key in KEYS)
        for node in cluster.nodes:
            node.stop()
        Path(victim.data, "a3.db").unlink()

        victim.start()
        wait_until("the successor waits", lambda: b"cannot be used" in victim.ask("GET", "/readyz?verbose").body, 30)
        shutil.copytree(victim.data, tmp_path / "copy", ignore=shutil.ignore_patterns("successor.tmp"))
        for node in others:
            node.start()
        cluster.wait_ready()
        assert all(victim.put(key, key, consistency="all", timeout="10s").ok for key in LATE_KEYS)

        victim.stop()
        shutil.rmtree(victim.data)
        shutil.copytree(tmp_path / "copy", victim.data)
        victim.start().wait_ready()

        assert all(victim.get(key, consistency="one", timeout="10s").body == key.encode() for key in KEYS + LATE_KEYS)

        # By now, yet another instance has taken the place of the one in the copy.
        cluster.settle()
        victim.stop()
        shutil.rmtree(victim.data)
        shutil.copytree(tmp_path / "copy", victim.data)
        assert victim.start().exit_code(60)
        assert "move this directory aside" in " ".join(victim.tail().split())


def test_only_copies_moved_back() -> None:
    """Two of five databases are moved back after their nodes were replaced. The advice keeps the keys that only they hold."""
    keys = [f"key-{number}" for number in range(100)]
    with Cluster(count=5) as cluster:
        victims = cluster.nodes[:2]
        survivor = cluster.nodes[-1]
        assert all(survivor.put(key, key, consistency="all").ok for key in keys)
        for node in victims:
            node.stop()
            MISHAPS["move"].act(Path(node.data))
        for node in victims:
            node.start()
        wait_until("both are being rebuilt", lambda: all("was moved aside" in node.tail(1000) for node in victims), 60)

        for node in cluster.nodes:
            node.stop()
        for node in victims:
            move_back([Path(node.data)])
            assert node.start().exit_code(60) == 78
            assert "move this directory aside" in node.tail(), node.tail()
            assert "a3 export --backup a3.db | a3 import -" in node.tail(), node.tail()
            Path(node.data).rename(f"{node.data}.aside")
        for node in cluster.nodes:
            node.start()

        # Some slots have now lost both replicas.
        wait_until("a recovery is advised", lambda: all("recover.md" in node.tail(5) for node in victims), 300, every=1)
        note(run(program(), "recover", "--yes", "--host", survivor.url))
        cluster.wait_ready(300)
        for node in victims:
            restore = '"$0" export --backup a3.db | "$0" import - --host "$1"'
            run("bash", "-o", "pipefail", "-c", restore, program(), survivor.url, cwd=f"{node.data}.aside")

        assert [key for key in keys if survivor.get(key).body != key.encode()] == []

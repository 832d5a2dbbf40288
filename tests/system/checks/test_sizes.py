"""One tour of everything that a cluster does with its values, at each corner of the sizes that the manual allows.

Every step must finish with exact values and without starting over, while a client that writes small values sees no error.
"""

import argparse
import base64
import contextlib
import dataclasses
import json
import pathlib
import random
import signal
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator

import pytest
from cluster import Answer, Client, Cluster, Failed, Node, aim, check, free_ports, note, path_of, program, run, wait_until
from memory import limited
from release import PREVIOUS, Release
from slow_disk import Disk

MIB = 1 << 20
PREFIX = "files/"
# Three quarters of the memory of the chart's backup job.
JOB_MIB = 384
PATIENCE = 600
SMALL_KEYS = 20


@dataclasses.dataclass(frozen=True)
class Corner:
    node_mib: int
    value_bytes: int
    count: int
    settings: dict[str, str]
    job_mib: int = JOB_MIB
    # A debug build is too slow and too large for cgroups and default timeouts.
    is_strict: bool = True


CORNERS = [
    pytest.param(Corner(256, 1_000_000, 750, {}, job_mib=128), id="default", marks=pytest.mark.alone),
    pytest.param(Corner(256, 32 * MIB, 16, {"VALUE_BYTES_MAX": "32MiB"}), id="eighth", marks=pytest.mark.alone),
    pytest.param(Corner(512, 64 * MIB, 6, {"PREFIX_BYTES_MAX": f"{PREFIX}=64MiB"}), id="prefix", marks=pytest.mark.alone),
    pytest.param(Corner(64, 5 * MIB, 3, {"VALUE_BYTES_MAX": "5MiB", "REQUEST_TIMEOUT": "20s"}, is_strict=False), id="small",
                 marks=pytest.mark.gate),
]


class SmallWriter:
    """Writes a small value every few milliseconds, and records each failure and duration."""

    def __init__(self, node: Node) -> None:
        self.client = Client(node.http, PATIENCE)
        self.results: list[tuple[float, Answer]] = []
        self.stopped = threading.Event()
        self.thread = threading.Thread(target=self.write, daemon=True)
        self.thread.start()

    def write(self) -> None:
        while not self.stopped.wait(0.005):
            began = time.monotonic()
            answer = self.client.ask("PUT", path_of(f"small/{len(self.results) % SMALL_KEYS}"), b"x" * 100)
            self.results.append((time.monotonic() - began, answer))

    def stop(self) -> None:
        self.stopped.set()
        self.thread.join()


class Tour:
    def __init__(self, corner: Corner, folder: pathlib.Path, stack: contextlib.ExitStack) -> None:
        self.corner = corner
        self.folder = folder
        self.keys = [f"{PREFIX}{number:04}" for number in range(corner.count)]
        self.content = random.Random(1).randbytes(corner.value_bytes)

        def limit(executable: str, mib: int) -> str:
            return stack.enter_context(limited(executable, mib)) if corner.is_strict else executable

        self.job = limit(program(), corner.job_mib)
        executables = [limit(program(), corner.node_mib) for _ in range(4)]
        settings = {"MEMORY_BYTES_MAX": f"{corner.node_mib}MiB", "DRAIN_TIME": "0s", **corner.settings}

        self.cluster = Cluster(rf=2, **settings)
        for node, executable in zip(self.cluster.nodes, executables[:3], strict=True):
            node.executable = executable
        stack.enter_context(self.cluster)
        self.first = self.cluster.nodes[0]

        http, grpc = free_ports(2)
        seeds = self.first.settings["SEEDS"]
        self.newcomer = Node(4, http, grpc, self.cluster.folder, {**settings, "SEEDS": seeds}, executables[3])

        self.writer = SmallWriter(self.first)
        stack.callback(self.writer.stop)

    @contextlib.contextmanager
    def step(self, name: str, slowest_aim: float | None = None) -> Iterator[None]:
        began = time.monotonic()
        first_write = len(self.writer.results)
        try:
            yield
        finally:
            self.check_nodes_run()

        # Wait for the write that is under way, which may be the slowest.
        last_write = len(self.writer.results)
        wait_until("the small writer goes on", lambda: len(self.writer.results) > last_write, PATIENCE)
        writes = self.writer.results[first_write:]
        failures = [answer for _, answer in writes if not answer.ok]
        slowest = max(seconds for seconds, _ in writes)

        summary = f"{name}: {time.monotonic() - began:.1f} s, {len(failures)} of {len(writes)} small writes failed"
        check(not failures, f"{summary}, the slowest took {slowest:.2f} s {failures[:1] or ''}")
        if slowest_aim and self.corner.is_strict:
            aim(slowest < slowest_aim, f"{name}: the slowest small write took {slowest:.2f} s")

    def check_nodes_run(self) -> None:
        for node in self.cluster.nodes:
            if node.process.poll() is not None:
                raise Failed(f"{node.name} exited with code {node.process.returncode}:\n{node.tail()}")

    def a3(self, *arguments: str, executable: str | None = None) -> str:
        return str(run(executable or program(), *arguments, "--host", self.first.url, timeout=PATIENCE))

    def value(self, key: str) -> bytes:
        return key.encode() + self.content[len(key):]

    def store(self, key: str, **query: str) -> None:
        answer = self.first.ask("PUT", path_of(key, **query), self.value(key), timeout=PATIENCE)
        if not answer.ok:
            raise Failed(f"PUT {key}: {answer}")

    def store_all(self) -> None:
        for key in self.keys:
            self.store(key)

    def check_value(self, key: str, **query: str) -> None:
        answer = self.first.ask("GET", path_of(key, **query), timeout=PATIENCE)
        if answer.body != self.value(key):
            raise Failed(f"GET {key} returned {answer.status}: {answer.body[:300]!r}")

    def check_all(self, **query: str) -> None:
        for key in self.keys:
            self.check_value(key, **query)

    def delete_all(self) -> None:
        self.a3("delete", "--prefix", PREFIX, "--yes")
        self.wait_until_freed()

    def wait_until_freed(self) -> None:
        def is_freed() -> bool:
            return all(node.metric("a3_store_bytes") < self.corner.value_bytes for node in self.cluster.nodes)

        wait_until("every node has freed the values", is_freed, PATIENCE, every=0.2)

    def load_and_watch(self) -> None:
        with self.step("load and watch"), urllib.request.urlopen(f"{self.first.url}/watch?prefix={PREFIX}", timeout=PATIENCE) as events:
            self.store_all()
            unseen = set(self.keys)
            while unseen:
                line = events.readline()
                if not line:
                    raise Failed(f"the watch ended before it reported {len(unseen)} keys")
                if line.startswith(b"data:"):
                    unseen.discard(json.loads(line[5:]).get("key"))

    def read_in_batches(self) -> None:
        with self.step("read in batches"):
            for start in range(0, len(self.keys), 100):
                keys = self.keys[start:start + 100]
                body = json.dumps({"ops": [{"op": "get", "key": key} for key in keys]}).encode()
                answer = self.first.ask("POST", "/batch", body, {"Content-Type": "application/json"}, PATIENCE)

                for key, result in zip(keys, answer.json()["results"], strict=True):
                    if result.get("problem", {}).get("code") == "batch-answer-full":
                        self.check_value(key)
                    elif "record" not in result or base64.b64decode(result["record"]["value_base64"]) != self.value(key):
                        raise Failed(f"the batch returned {str(result)[:300]} for {key}")

    def export_and_import(self) -> None:
        file = self.folder / "export.ndjson"
        with self.step("export"):
            self.a3("export", "--prefix", PREFIX, str(file))
        with self.step("delete a prefix", slowest_aim=0.5):
            self.delete_all()
        with self.step("import"):
            self.a3("import", "--restamp", str(file))
            self.check_all()
        file.unlink()

    def back_up_and_restore(self) -> None:
        backups = str(self.folder / "backups")
        with self.step("back up"):
            self.a3("backup", "--cluster", backups, executable=self.job)
        with self.step("restore missing values"):
            self.delete_all()
            self.a3("restore", backups, "--prefix", PREFIX, "--missing", "--yes", executable=self.job)
        with self.step("restore over existing values"):
            self.first.put(self.keys[0], b"a mistake")
            self.a3("restore", backups, "--prefix", PREFIX, "--overwrite", "--yes", executable=self.job)
            self.check_all()

    def hand_off(self) -> None:
        absent = self.cluster.nodes[-1]
        with self.step("hand off"):
            absent.stop(PATIENCE)
            self.content = self.content[::-1]
            self.store_all()
            absent.start().wait_ready(PATIENCE)
            self.cluster.drained(PATIENCE)
            self.cluster.settle(PATIENCE)
            self.check_all(consistency="all")

    def change_topology(self, name: str, change: Callable[[], object]) -> None:
        """Checks that no node starts over, or fetches more than it stores."""
        def received() -> dict[str, float]:
            return {node.name: node.metric('a3_anti_entropy_bytes_total{direction="received"}') for node in self.cluster.nodes}

        with self.step(name):
            before = received()
            change()
            self.cluster.settle(PATIENCE)
            self.check_all(consistency="all")

            after = received()
            for node in self.cluster.nodes:
                self.check_stores_what_it_fetched(node, after[node.name] - before.get(node.name, 0))
                if "cannot transfer or drop slots" in pathlib.Path(node.log).read_text():
                    raise Failed(f"{node.name} started a transfer over:\n{node.tail()}")

    def check_stores_what_it_fetched(self, node: Node, fetched: float) -> None:
        """Polls, because a node samples its size only at intervals."""
        def stores_enough() -> bool:
            return bool(fetched <= node.metric("a3_store_bytes") + self.corner.value_bytes)

        wait_until(f"{node.name} stores the {fetched:,.0f} bytes that it fetched", stores_enough, 30)

    def join(self) -> None:
        self.cluster.nodes.append(self.newcomer)
        self.newcomer.start().wait_ready(PATIENCE)
        wait_until("the join is complete", lambda: self.first.ask("GET", "/cluster/change").status == 404, PATIENCE)

    def leave(self) -> None:
        self.a3("leave", self.newcomer.name, "--yes", "--wait")
        self.cluster.nodes.remove(self.newcomer)
        self.newcomer.exit_code(PATIENCE)

    def expire(self) -> None:
        """As after a weekend with the cluster off, all values expire at once."""
        with self.step("store with an expiry time"):
            # The first round measures how long the second one will take.
            began = time.monotonic()
            self.store_all()
            expires_at = time.monotonic() + 1.5 * (time.monotonic() - began) + 2
            for key in self.keys:
                ttl = f"{max(expires_at - time.monotonic(), 1) * 1000:.0f}ms"
                self.store(key, ttl=ttl)
        with self.step("expire", slowest_aim=0.5):
            self.wait_until_freed()


@pytest.mark.parametrize("corner", CORNERS)
def test_tour(corner: Corner, tmp_path: pathlib.Path) -> None:
    """Load, watch, read, export, import, back up, restore, hand off, add a copy, join, leave, delete and expire."""
    with contextlib.ExitStack() as stack:
        tour = Tour(corner, tmp_path, stack)
        tour.load_and_watch()
        tour.read_in_batches()
        tour.export_and_import()
        tour.back_up_and_restore()
        tour.hand_off()
        tour.change_topology("raise the replication factor", lambda: tour.a3("replication-factor", "3", "--yes", "--wait"))
        tour.change_topology("join", tour.join)
        tour.change_topology("leave", tour.leave)
        tour.expire()


@pytest.mark.parametrize("fault", ["dead-node", "slow-disks"])
def test_many_keys(fault: str, options: argparse.Namespace, tmp_path: pathlib.Path) -> None:
    """Nodes of 256 MiB import a million keys, while a client that writes small values sees no error."""
    file = tmp_path / "keys.ndjson"
    with file.open("w") as lines:
        lines.writelines(json.dumps({"key": f"{PREFIX}{number}", "value": f"{number:100}"}) + "\n" for number in range(options.keys))

    with contextlib.ExitStack() as stack:
        disks = Disk(25).variables() if fault == "slow-disks" else {}
        cluster = Cluster(rf=2, MEMORY_BYTES_MAX="256MiB", **disks)
        for node in cluster.nodes:
            node.executable = stack.enter_context(limited(program(), 256))
        first, _, last = stack.enter_context(cluster).nodes
        if fault == "dead-node":
            last.kill()

        writer = SmallWriter(first)
        stack.callback(writer.stop)
        run(program(), "import", str(file), "--host", first.url, timeout=3 * PATIENCE)
        writer.stop()

        failures = [answer for _, answer in writer.results if not answer.ok]
        check(not failures, f"{len(failures)} of {len(writer.results)} small writes failed {failures[:1] or ''}")
        note(f"the slowest small write took {max(seconds for seconds, _ in writer.results):.2f} s")

        usage = json.loads(run(program(), "du", PREFIX, "--output=json", "--host", first.url, timeout=PATIENCE))
        check(usage["keys"] == options.keys, f"the cluster has {usage['keys']:,} of the {options.keys:,} keys")


@pytest.mark.gate
def test_busy_replica() -> None:
    """A quorum write waits for a replica as long as a value of another prefix may occupy it. A linearizable write does not."""
    with Cluster(count=2, rf=2, PREFIX_BYTES_MAX=f"{PREFIX}=64MiB") as cluster:
        coordinator, replica = cluster.nodes
        check(coordinator.put("small", b"before").ok, "a write succeeds before the stall")

        replica.send(signal.SIGSTOP)
        stall = threading.Timer(2, replica.send, [signal.SIGCONT])
        stall.start()
        answer = coordinator.put("small", b"during")
        stall.join()

        check(answer.ok, f"a plain write outlasts a stall of 2 s: {answer}")

        cluster.settle(PATIENCE)
        replica.send(signal.SIGSTOP)
        stall = threading.Timer(6, replica.send, [signal.SIGCONT])
        stall.start()
        answer = coordinator.ask("PUT", path_of("other", consistency="linearizable"), b"during")
        stall.join()

        check(answer.status in (503, 504), f"a linearizable write gives up during a stall of 6 s: {answer}")


def test_previous_release(tmp_path: pathlib.Path) -> None:
    """The previous release restores a new backup that has several parts."""
    previous = Release(PREVIOUS, tmp_path).program
    values = {f"{PREFIX}{number}": random.Random(number).randbytes(MIB) for number in range(60)}

    with Cluster(count=1, rf=1) as cluster:
        node, = cluster.nodes
        check(all(node.put(key, value).ok for key, value in values.items()), "the values are stored")
        run(program(), "backup", "--cluster", str(tmp_path / "backups"), "--host", node.url)
    check(len(list(tmp_path.glob("backups/*/keys-*"))) == 2, "the backup has two parts")

    with Cluster(count=1, rf=1, executable=previous) as cluster:
        node, = cluster.nodes
        run(previous, "restore", str(tmp_path / "backups"), "--host", node.url)
        check(all(node.get(key).body == value for key, value in values.items()), f"{PREVIOUS} restores every value")

"""The defaults work between distant nodes, with curl, the CLI, and both the current and the released clients."""

import contextlib
import itertools
import json
import os
import pathlib
import statistics
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from apps.remote import Project
from cluster import Cluster, Node, check, debian, program, run, wait_until
from release import Release
from sites import SITES, Sites

# Takes the name of an operation, a key and a value.
Call = Callable[[str, str, object], Any]
PACKAGES = ("blocking", "js", "blocking 0.7.0", "js 0.7.0")
TOOLS = ("curl", "cli", *PACKAGES)
INCREMENTS_PER_CLIENT = 4

pytestmark = pytest.mark.parametrize("rf", [2, 3])


class Tools:
    """Gives all of `TOOLS` the same interface."""

    def __init__(self, folder: pathlib.Path) -> None:
        debian("curl", "curl")
        self.value_file = folder / "value"
        self.current = Project(folder / "current")
        self.released = Project(folder / "released", Release("0.7.0", folder).clients())

    @contextlib.contextmanager
    def connect(self, tool: str, nodes: list[Node], site: int) -> Iterator[Call]:
        """Yields a client that knows `nodes`, and prefers the one at `site`."""
        urls = [node.url for node in sorted(nodes, key=lambda node: node.num != site)]
        if tool in PACKAGES:
            kind, _, version = tool.partition(" ")
            with (self.released if version else self.current).client(kind, urls) as client:
                yield client
        else:
            command = self.curl if tool == "curl" else self.cli
            yield lambda *call: command(urls[0], *call)

    def curl(self, url: str, operation: str, key: str, value: object) -> Any:
        command = ("curl", "--silent", "--show-error", "--fail-with-body")
        if operation == "add":
            return json.loads(run(*command, "-X", "PATCH", f"{url}/kv/{key}?add={value}"))["value"]

        self.value_file.write_text(str(value))
        return run(*command, "--upload-file", str(self.value_file), f"{url}/kv/{key}")

    def cli(self, url: str, operation: str, key: str, value: object) -> Any:
        if operation == "add":
            return int(run(program(), "add", key, str(value), "--host", url))

        self.value_file.write_text(str(value))
        return run(program(), "put", key, f"@{self.value_file}", "--host", url)


@pytest.fixture
def tools(tmp_path: pathlib.Path) -> Tools:
    return Tools(tmp_path)


def wait_until_measured(cluster: Cluster, round_trip_ms: int) -> None:
    def has_measured() -> bool:
        return all(node.metric("a3_peer_round_trip_seconds") * 1000 >= round_trip_ms for node in cluster.nodes)

    wait_until("every node has measured the distance", has_measured, 60, every=0.5)


@contextlib.contextmanager
def slow_n3(rf: int, executable: str) -> Iterator[tuple[Sites, Cluster]]:
    with Sites([0, 400, 400]) as sites, contextlib.closing(sites.cluster(rf)) as cluster:
        for node in cluster.nodes:
            del node.settings["ZONE"]
            node.executable = executable
            node.start()
        for node in cluster.nodes:
            node.wait_ready()

        wait_until("n3 is reported as slow", lambda: b"n3 is slow" in cluster.nodes[0].ask("GET", "/cluster/health").body, 60)
        yield sites, cluster


def key_proposed_by_n3(cluster: Cluster, prefix: str) -> str:
    keys = (f"{prefix.replace(' ', '-')}-{number}" for number in range(1000))
    return next(key for key in keys if cluster.nodes[0].ask("GET", f"/cluster/placement?key={key}").json()["home_replicas"][0] == "n3")


def check_increments(tools: Tools, sites: Sites, cluster: Cluster, tool: str, client_count: int) -> None:
    key = key_proposed_by_n3(cluster, f"{tool} {client_count}")

    def increment(client: int) -> list[int]:
        site = SITES[client % len(SITES)]
        with sites.at(site), tools.connect(tool, cluster.nodes, site) as call:
            return [call("add", key, 1) for _ in range(INCREMENTS_PER_CLIENT)]

    with ThreadPoolExecutor(client_count) as pool:
        sums = sorted(value for values in pool.map(increment, range(client_count)) for value in values)

    total = client_count * INCREMENTS_PER_CLIENT
    assert sums == list(range(1, total + 1)), tool
    check(cluster.nodes[0].get(key).json() == total, f"{tool}: {client_count} clients count to exactly {total}")


def test_counter(tools: Tools, rf: int) -> None:
    """Up to eight clients increment one key while the sites are 300 ms apart."""
    with Sites([300, 300, 300]) as sites, sites.cluster(rf) as cluster:
        wait_until_measured(cluster, 2 * 300)
        for tool in TOOLS:
            for client_count in (1, 2, 8):
                check_increments(tools, sites, cluster, tool, client_count)


def test_slow_node(tools: Tools, rf: int) -> None:
    """Counters keep working on a node that is as slow as after `a3 dev slow 3 200ms`."""
    with slow_n3(rf, program()) as (sites, cluster):
        check(b"a3 zone n3" in cluster.nodes[0].ask("GET", "/cluster/health").body, "the status suggests a zone")
        for tool in TOOLS:
            check_increments(tools, sites, cluster, tool, client_count=2)


def test_import(tmp_path: pathlib.Path, rf: int) -> None:
    """An import of 40 values of 256 KiB crosses links of 20 Mbit/s."""
    file = tmp_path / "values.ndjson"
    with Sites([20, 20, 20], uplink_mbit=20) as sites, sites.cluster(rf) as cluster, sites.at(1):
        url = cluster.nodes[0].url
        for command in ([program(), "import", str(file), "--host", url], ["curl", "-sSf", "--data-binary", f"@{file}", f"{url}/import"]):
            values = {f"key-{number}": os.urandom(128 * 1024).hex() for number in range(40)}
            file.write_text("".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in values.items()))

            run(*command)

            stored = {key: cluster.nodes[0].get(key, timeout="9s").body.decode() for key in values}
            check(stored == values, f"{os.path.basename(command[0])} has imported every value")


def test_route(tools: Tools, rf: int) -> None:
    """A client that knows all nodes keeps sending its PUTs to its own site."""
    with Sites([150, 150, 150]) as sites, sites.cluster(rf) as cluster, sites.at(1):
        for tool in PACKAGES:
            key = key_proposed_by_n3(cluster, tool)
            durations = []
            with tools.connect(tool, cluster.nodes, 1) as call:
                call("create", key, 0)
                for value in range(5):
                    started_at = time.monotonic()
                    call("put", key, value)
                    durations.append(time.monotonic() - started_at)

            # A version names the node that coordinated its write.
            version = cluster.nodes[0].get(key).version
            check(version.split("-")[1] == "1", f"{tool}: n1 wrote {version}, and a PUT takes {statistics.median(durations):.2f} s")


def test_large_value(tools: Tools, rf: int) -> None:
    """A PUT of 1 MiB succeeds at 300 ms, even on connections that are in slow start.

    Each client knows only its own node. With several addresses, it would abandon the attempt after 1.6 s, as the manual says.
    """
    value = "7" * 1024 * 1024
    with Sites([300, 300, 300]) as sites, sites.cluster(rf) as cluster:
        wait_until_measured(cluster, 2 * 300)
        for tool, node in zip(TOOLS, itertools.cycle(cluster.nodes)):
            key = key_proposed_by_n3(cluster, tool)
            with sites.at(node.num), tools.connect(tool, [node], node.num) as call:
                call("put", key, value)
            check(node.get(key, timeout="9s").body.decode() == value, f"{tool} has stored the value through {node.name}")


@pytest.mark.parametrize("release", ["0.7.0"], indirect=True)
def test_upgrade(release: Release, rf: int) -> None:
    """A counter on a slow node stays exact during an upgrade, so old and new nodes must agree on its proposer."""
    is_finished = threading.Event()
    sums: list[int] = []

    def count(node: Node, key: str) -> None:
        while not is_finished.is_set():
            sums.append(increment_once(node, key))

    with slow_n3(rf, release.program) as (_, cluster), ThreadPoolExecutor() as pool:
        key = key_proposed_by_n3(cluster, "counter")
        clients = [pool.submit(count, node, key) for node in cluster.nodes]
        try:
            for node in cluster.nodes:
                node.executable = program()
                cluster.restart(node, settle=False)
                goal = len(sums) + 10
                wait_until("the counter grows", lambda goal=goal: len(sums) >= goal, 120)
        finally:
            is_finished.set()
        for client in clients:
            client.result()

        assert sorted(sums) == list(range(1, len(sums) + 1))
        check(cluster.nodes[0].get(key, consistency="linearizable").json() == len(sums), f"the counter is exactly {len(sums)}")


def increment_once(node: Node, key: str) -> int:
    """Retries an increment until it is acknowledged, and returns the sum. The old nodes need the explicit timeout."""
    headers = {"Idempotency-Key": str(uuid.uuid4())}

    def attempt() -> int | None:
        response = node.ask("PATCH", f"/kv/{key}?add=1&timeout=5s", headers=headers)
        return response.json()["value"] if response.ok else None

    return int(wait_until("the increment is acknowledged", attempt, 300))

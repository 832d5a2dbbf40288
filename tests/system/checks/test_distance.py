"""The defaults work between distant nodes, with curl, the CLI, and both the current and the released clients."""

import contextlib
import itertools
import json
import os
import pathlib
import signal
import statistics
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import pytest
from apps.remote import Project
from cluster import Answer, Cluster, Node, aim, check, debian, program, run, wait_until
from release import PREVIOUS, Release
from sites import SITES, Sites

# Takes the name of an operation, a key and a value.
Call = Callable[[str, str, object], Any]
PACKAGES = ("blocking", "js", "blocking released", "js released")
TOOLS = ("curl", "cli", *PACKAGES)
INCREMENTS_PER_CLIENT = 4
COUNTERS_PER_WRITER = 6
PARALLEL_READS = 8
# The layout of `benches/run failover`.
UNEVEN_ROUND_TRIPS_MS = (80, 150, 230)
STALL_SECONDS = 0.4
STALLED_WRITES = 120
WRITES_PER_OUTAGE = 80
WRITES_PER_SECOND = 20

pytestmark = pytest.mark.parametrize("rf", [2, 3])


class Tools:
    """Gives all of `TOOLS` the same interface."""

    def __init__(self, folder: pathlib.Path) -> None:
        debian("curl", "curl")
        self.folder = folder
        self.current = Project(folder / "current")
        self.released = Project(folder / "released", Release(PREVIOUS, folder).clients())

    @contextlib.contextmanager
    def connect(self, tool: str, nodes: list[Node], site: int) -> Iterator[Call]:
        """Yields a client that knows `nodes`, and prefers the one at `site`."""
        urls = [node.url for node in sorted(nodes, key=lambda node: node.num != site)]
        if tool in PACKAGES:
            kind, _, is_released = tool.partition(" ")
            with (self.released if is_released else self.current).client(kind, urls) as client:
                yield client
        else:
            commands: dict[str, Callable[..., Any]] = {"curl": self.curl, "curl-idempotent": self.idempotent_curl, "cli": self.cli}
            yield lambda *call: commands[tool](urls[0], *call)

    def value_file(self, key: str, value: object) -> pathlib.Path:
        file = self.folder / f"{key}.value"
        file.write_text(str(value))
        return file

    def idempotent_curl(self, url: str, operation: str, key: str, value: object) -> Any:
        return self.curl(url, operation, key, value, "--header", f"Idempotency-Key: {uuid.uuid4()}")

    def curl(self, url: str, operation: str, key: str, value: object, *flags: str) -> Any:
        command = ("curl", "--silent", "--show-error", "--fail-with-body", *flags)
        if operation == "add":
            return json.loads(run(*command, "-X", "PATCH", f"{url}/kv/{key}?add={value}"))["value"]

        return run(*command, "--upload-file", str(self.value_file(key, value)), f"{url}/kv/{key}")

    def cli(self, url: str, operation: str, key: str, value: object) -> Any:
        if operation == "add":
            return int(run(program(), "add", key, str(value), "--host", url))

        return run(program(), "put", key, f"@{self.value_file(key, value)}", "--host", url)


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


@contextlib.contextmanager
def distant_sites(rf: int, executable: str) -> Iterator[tuple[Sites, Cluster]]:
    with Sites(UNEVEN_ROUND_TRIPS_MS) as sites:
        cluster = sites.cluster(rf)
        for node in cluster.nodes:
            node.executable = executable

        with cluster:
            wait_until_measured(cluster, max(UNEVEN_ROUND_TRIPS_MS))
            yield sites, cluster


def key_proposed_by(node: Node, prefix: str) -> str:
    keys = (f"{prefix.replace(' ', '-')}-{number}" for number in range(1000))
    return next(key for key in keys if node.ask("GET", f"/cluster/placement?key={key}").json()["home_replicas"][0] == node.name)


def key_proposed_by_n3(cluster: Cluster, prefix: str) -> str:
    return key_proposed_by(cluster.nodes[2], prefix)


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
            answer = node.get(key, timeout="9s")
            check(answer.body.decode() == value, f"{tool} has stored the value through {node.name} (status {answer.status})")


def test_default_timeout(rf: int) -> None:
    """At 300 ms, every node can read and list what the defaults can write."""
    large_value = b"7" * 200_000
    small_values = {f"small/{number:04}": os.urandom(150).hex() for number in range(1000)}
    lines = "".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in small_values.items())

    with Sites([300, 300, 300]) as sites, sites.cluster(rf) as cluster:
        wait_until_measured(cluster, 2 * 300)

        # This comes first, while the connections are still in slow start.
        large_key = key_proposed_by_n3(cluster, "large")
        assert cluster.nodes[2].put(large_key, large_value).ok
        for node in cluster.nodes:
            check(node.get(large_key).body == large_value, f"{node.name} reads 200 kB")

        assert cluster.nodes[0].ask("POST", "/import", lines, timeout=120).ok
        for node in cluster.nodes:
            check(list_values(node, "small/") == small_values, f"{node.name} lists 1,000 values")


def list_values(node: Node, prefix: str) -> dict[str, str]:
    values: dict[str, str] = {}
    cursor = ""
    while True:
        response = node.ask("GET", f"/kv?prefix={prefix}&values=true&limit=1000{cursor}")
        assert response.ok, response

        page = response.json()
        values |= {item["key"]: item["value"] for item in page["items"]}
        if page["next"] is None:
            return values
        cursor = f"&cursor={page['next']}"


def test_linearizable_put(rf: int) -> None:
    """Both rounds of a linearizable PUT fit into the default timeout, at 300 ms and as after `a3 dev slow 3 300ms`."""
    for round_trips_ms, size in (([300, 300, 300], 60_000), ([0, 600, 600], 1)):
        with Sites(round_trips_ms) as sites, sites.cluster(rf) as cluster:
            wait_until_measured(cluster, 600)
            for node in cluster.nodes:
                response = node.put(key_proposed_by_n3(cluster, node.name), b"7" * size, consistency="linearizable")
                check(response.ok, f"{node.name} answers a PUT of {size} B with {response.status}")


@dataclass
class Writer:
    """Increments its own counters in turn, or PUTs a new key each time, so that some writes depend on the lost site."""

    tool: str
    site: int
    operation: str
    counts: dict[str, int] = field(default_factory=dict)
    durations: list[float] = field(default_factory=list)

    def write_next(self, call: Call, prefix: str) -> None:
        # Each PUT gets a new key, because a later PUT to the same key would hide its loss.
        key_number = len(self.durations)
        if self.operation == "add":
            key_number %= COUNTERS_PER_WRITER

        key = f"{prefix}-{self.tool}-{self.site}-{key_number}"
        count = self.counts.get(key, 0) + 1

        started_at = time.monotonic()
        if self.operation == "add":
            assert call("add", key, 1) == count, key
        else:
            call("put", key, count)

        self.durations.append(time.monotonic() - started_at)
        self.counts[key] = count


@contextlib.contextmanager
def losing(sites: Sites, node: Node, fault: str) -> Iterator[None]:
    if fault == "killed":
        node.kill()
        yield
        node.start()
    elif fault == "frozen":
        node.send(signal.SIGSTOP)
        yield
        node.send(signal.SIGCONT)
    else:
        sites.cut_off(node.num)
        yield
        sites.reconnect()


def wait_until_reconnected(cluster: Cluster) -> None:
    """After a short cut, the cluster looks healthy while TCP is still backing off.

    During that time, requests that need every replica may fail, and the next outage would be a second fault.
    """
    def all_links_work() -> bool:
        return all(node.put(f"link-{number}", b"v", consistency="all").ok for node in cluster.nodes for number in range(8))

    wait_until("every node can write to every replica", all_links_work, 60)
    cluster.settle()


def write_during_fault(tools: Tools, sites: Sites, cluster: Cluster, victim: Node, fault: str) -> list[Writer]:
    """Writes at the other two sites before, during and after the fault. Raises the first error that a tool reports."""
    # With two copies, only plain writes survive the loss of a replica.
    operation, curl = ("add", "curl-idempotent") if cluster.rf == 3 else ("put", "curl")
    writers = [Writer(tool, node.num, operation) for tool in (curl, "cli", "blocking", "js") for node in cluster.others(victim)]
    is_finished = threading.Event()

    def write(writer: Writer) -> None:
        with sites.at(writer.site), tools.connect(writer.tool, cluster.nodes, writer.site) as call:
            while not is_finished.is_set():
                writer.write_next(call, victim.name)

    def have_reached(goals: list[int]) -> bool:
        for client in clients:
            if client.done():
                client.result()
        return all(len(writer.durations) >= goal for writer, goal in zip(writers, goals, strict=True))

    def wait_for_writes(per_writer: int) -> None:
        goals = [len(writer.durations) + per_writer for writer in writers]
        wait_until("every client makes progress", lambda: have_reached(goals), 120)

    with ThreadPoolExecutor(len(writers)) as pool:
        clients = [pool.submit(write, writer) for writer in writers]
        try:
            wait_for_writes(per_writer=COUNTERS_PER_WRITER)
            with losing(sites, victim, fault):
                wait_for_writes(per_writer=3 * COUNTERS_PER_WRITER)
            cluster.wait_ready()
            wait_for_writes(per_writer=COUNTERS_PER_WRITER)
        finally:
            is_finished.set()

    for client in clients:
        client.result()
    return writers


def read_all(node: Node, keys: list[str]) -> dict[str, Any]:
    def read(key: str) -> Any:
        return node.get(key, consistency="linearizable").json()

    with ThreadPoolExecutor(PARALLEL_READS) as pool:
        return dict(zip(keys, pool.map(read, keys), strict=True))


# The clients keep their default timeouts, which leave no time to spare for a busy machine.
@pytest.mark.alone
@pytest.mark.parametrize("fault", ["killed", "frozen", "cut"])
def test_failover(tools: Tools, fault: str, rf: int) -> None:
    """Whichever site is lost, no write that is safe to retry fails at the other two or is lost, and every count stays exact."""
    with distant_sites(rf, program()) as (sites, cluster):
        for victim in cluster.nodes:
            writers = write_during_fault(tools, sites, cluster, victim, fault)
            if fault == "cut":
                wait_until_reconnected(cluster)

            counts = {key: count for writer in writers for key, count in writer.counts.items()}
            assert read_all(victim, list(counts)) == counts

            # The first write includes the start of the client.
            slowest = max(max(writer.durations[1:]) for writer in writers)
            aim(slowest < 2, f"{victim.name} is {fault}: the slowest of {sum(counts.values())} writes takes {slowest:.1f} s")


def stall(victim: Node, others: list[Node]) -> None:
    """Freezes a node briefly while many writes wait for it, which raises the others' timeouts for it."""
    def put(number: int) -> None:
        others[number % len(others)].put(f"stall-{number}", b"v", consistency="all", timeout="9s")

    victim.send(signal.SIGSTOP)
    with ThreadPoolExecutor(STALLED_WRITES) as pool:
        pool.map(put, range(STALLED_WRITES))
        time.sleep(STALL_SECONDS)
        victim.send(signal.SIGCONT)


def write_while_cut_off(sites: Sites, cluster: Cluster, victim: Node, counters: list[str]) -> list[Answer]:
    """Starts each write on schedule, without retries, and cuts the victim off after the first quarter."""
    survivors = cluster.others(victim)

    def write(number: int) -> Answer:
        node = survivors[number // 2 % len(survivors)]
        counter = counters[number // 4 % len(counters)]
        if cluster.rf == 3 and number % 2:
            return node.ask("PATCH", f"/kv/{counter}?add=1", headers={"Idempotency-Key": str(uuid.uuid4())})
        return node.put(f"plain-{number}", b"v")

    with ThreadPoolExecutor(WRITES_PER_OUTAGE) as pool:
        writes = []
        for number in range(WRITES_PER_OUTAGE):
            if number == WRITES_PER_OUTAGE // 4:
                sites.cut_off(victim.num)
            writes.append(pool.submit(write, number))
            time.sleep(1 / WRITES_PER_SECOND)

    sites.reconnect()
    return [write.result() for write in writes]


@pytest.mark.alone
@pytest.mark.parametrize("round_trip_ms", [0, 30, 55, 100, 300])
def test_outages(round_trip_ms: int, rf: int) -> None:
    """After a stall, three outages in a row fail no plain write, and with three copies no increment with an idempotency key."""
    with Sites([round_trip_ms] * 3) as sites, sites.cluster(rf) as cluster:
        wait_until_measured(cluster, round_trip_ms)

        for outage, victim in enumerate([cluster.nodes[0], cluster.nodes[1], cluster.nodes[0]]):
            counters = [key_proposed_by(victim, f"counter {outage} {number}") for number in range(4)]
            stall(victim, cluster.others(victim))

            answers = write_while_cut_off(sites, cluster, victim, counters)

            failures = [answer for answer in answers if not answer.ok]
            check(not failures, f"{victim.name} is cut off: {len(failures)} of {len(answers)} writes fail {failures[:1] or ''}")
            wait_until_reconnected(cluster)
            if rf == 3:
                total = sum(victim.get(counter, consistency="linearizable").json() for counter in counters)
                check(total == WRITES_PER_OUTAGE // 2, f"the counters add up to {total}")


@pytest.mark.parametrize("distance", ["slow", "distant"])
def test_upgrade(tmp_path: pathlib.Path, distance: str, rf: int) -> None:
    """A counter on a slow or distant node stays exact during an upgrade, so old and new nodes must agree on its proposer."""
    layout = slow_n3 if distance == "slow" else distant_sites
    is_finished = threading.Event()
    sums: list[int] = []

    def count(node: Node, key: str) -> None:
        while not is_finished.is_set():
            sums.append(increment_once(node, key))

    with layout(rf, Release(PREVIOUS, tmp_path).program) as (_, cluster), ThreadPoolExecutor() as pool:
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
    """Retries an increment until it is acknowledged, and returns the sum."""
    headers = {"Idempotency-Key": str(uuid.uuid4())}

    def attempt() -> int | None:
        response = node.ask("PATCH", f"/kv/{key}?add=1", headers=headers)
        return response.json()["value"] if response.ok else None

    return int(wait_until("the increment is acknowledged", attempt, 300))

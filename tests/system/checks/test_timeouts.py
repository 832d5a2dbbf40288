"""With the default settings, requests wait for slow nodes, and give up on silent ones."""

import collections
import contextlib
import itertools
import json
import os
import pathlib
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from apps.remote import Project, Raised, Remote
from cluster import ROOT, Answer, Client, Cluster, Node, aim, check, path_of, program, run, wait_until
from faults.network import Network
from packages import python_app
from pages import save_files
from release import PREVIOUS, Release
from slow_disk import Disk, frozen_disk

DISKS = [Disk(25), Disk(100), Disk(250), Disk(25, stall_ms=1500)]
CLIENT_COUNT = 4
# Long enough for two stalls.
LOAD_SECONDS = 13
ROUNDS_MIN = 8
# Enough slow replies to raise a peer's timeout to its maximum.
STALLED_WRITES = 120
FAULTS = ("killed", "cut", "paused", "frozen-disk")
DJANGO = ("django==5.2.20",)


def run_clients(count: int, work: Callable[[int, int], None]) -> int:
    """Lets each client repeat `work(client, round)` for a while, and returns the total number of rounds."""
    ends_at = time.monotonic() + LOAD_SECONDS

    def repeat(client: int) -> int:
        rounds = 0
        while rounds < ROUNDS_MIN or time.monotonic() < ends_at:
            work(client, rounds)
            rounds += 1
        return rounds

    with ThreadPoolExecutor(count) as pool:
        return sum(pool.map(repeat, range(count)))


def fallback_requests(cluster: Cluster) -> int:
    return int(sum(node.metric("a3_stand_ins_total") for node in cluster.nodes))


# On a saturated machine, the nodes of a new cluster can disagree on the proposer, which leaves an increment's outcome unknown.
@pytest.mark.alone
@pytest.mark.parametrize("rf", [2, 3])
@pytest.mark.parametrize("disk", DISKS, ids=str)
def test_slow_disk(disk: Disk, rf: int) -> None:
    """No PUT, GET, create or increment fails, although the clients never retry."""
    failures: list[str] = []

    def work(client: int, number: int) -> None:
        node = cluster.nodes[client % len(cluster.nodes)]
        answers = {
            "PUT": node.put(f"plain/{client}", str(number)),
            "GET": node.get(f"plain/{client}"),
            "create": node.put(f"created/{client}/{number}", b"v", {"If-None-Match": "*"}),
            "increment": node.ask("PATCH", path_of("counter", add=1)),
        }
        failures.extend(f"{name}: {answer}" for name, answer in answers.items() if not answer.ok)

    with disk.cluster(rf) as cluster:
        rounds = run_clients(CLIENT_COUNT, work)

        check(not failures, f"{len(failures)} of {4 * rounds} requests failed {failures[:3] or ''}")
        check(cluster.nodes[0].get("counter").json() == rounds, f"the counter is exactly {rounds}")


@pytest.mark.parametrize("disk", DISKS, ids=str)
def test_shop(disk: Disk, tmp_path: pathlib.Path) -> None:
    """The README's shop and its test pass."""
    save_files(pathlib.Path(ROOT, "README.md"), tmp_path)
    python = python_app(tmp_path, "pytest==9.1.1")
    environment = {**os.environ, **disk.variables(), "A3_BINARY": program()}

    for rf in ("2", "3"):
        printed = run(program(), "dev", "--rf", rf, "--", python, "shop.py", cwd=tmp_path, env=environment)
        check("left: [2, 2, 1]" in printed, f"the shop works with {rf} copies")

    printed = run(python, "-m", "pytest", "test_shop.py", cwd=tmp_path, env=environment)
    check("1 passed" in printed, "its test passes")


@pytest.mark.parametrize("kind", ["blocking", "js"])
def test_steady_load(kind: str, tmp_path: pathlib.Path) -> None:
    """The packages' PUTs have a short deadline, but equally slow replicas still get no fallback."""
    project = Project(tmp_path)
    with Disk(250).cluster(rf=2) as cluster, contextlib.ExitStack() as stack:
        addresses = [node.url for node in cluster.nodes]
        clients = [stack.enter_context(project.client(kind, addresses)) for _ in range(CLIENT_COUNT)]

        def put(client: int, number: int) -> None:
            clients[client]("put", f"{client}/{number}", number)

        # Each node needs about fifty slow replies from each peer to adapt its timeout.
        run_clients(6 * CLIENT_COUNT, lambda client, number: cluster.nodes[client % 3].put(f"early/{client}/{number}", b"v"))
        hints_before = fallback_requests(cluster)
        puts = run_clients(CLIENT_COUNT, put)
        hints = fallback_requests(cluster) - hints_before

        check(2 * hints < puts, f"none of {puts} PUTs fails, and most need no hint")
        aim(10 * hints < puts, f"{hints} hints for {puts} PUTs")


def key_stored_on(cluster: Cluster, homes: list[str], prefix: str) -> str:
    """Returns a key with these home replicas. The first one is its proposer."""
    def homes_of(key: str) -> list[str]:
        return list(cluster.nodes[0].ask("GET", f"/cluster/placement?key={key}").json()["home_replicas"])

    return next(key for key in (f"{prefix}-{number}" for number in range(1000)) if homes_of(key) == homes)


@contextlib.contextmanager
def paused_for(node: Node, seconds: float) -> Iterator[None]:
    node.send(signal.SIGSTOP)
    resumption = threading.Timer(seconds, node.send, [signal.SIGCONT])
    resumption.start()
    yield
    resumption.join()


def stall(cluster: Cluster, victim: Node) -> None:
    """Pauses a node while the others write to it, which raises their timeouts for it."""
    writers = itertools.islice(itertools.cycle(cluster.others(victim)), STALLED_WRITES)
    key = key_stored_on(cluster, [victim.name, cluster.others(victim)[0].name], "stalled")
    with paused_for(victim, 0.8), ThreadPoolExecutor(STALLED_WRITES) as pool:
        list(pool.map(lambda node: node.put(key, b"v", consistency="all", timeout="9s"), writers))


@contextlib.contextmanager
def suffering(network: Network, cluster: Cluster, victim: Node, fault: str) -> Iterator[None]:
    if fault == "killed":
        victim.kill()
        yield
        victim.start()
    elif fault == "cut":
        network.cut(victim, cluster.others(victim))
        yield
        network.heal(victim, cluster.others(victim))
    elif fault == "paused":
        victim.send(signal.SIGSTOP)
        yield
        victim.send(signal.SIGCONT)
    else:
        with frozen_disk(victim):
            yield


def result_of(client: Remote, call: str, key: str) -> str:
    try:
        client(call, key, 1)
    except Raised as error:
        return error.kind if error.status >= 500 else f"{error.kind} with status {error.status}: {error}"
    return "ok"


@pytest.mark.parametrize("history", ["healthy", "slow-disks", "stalled"])
@pytest.mark.parametrize("fault", FAULTS)
def test_lost_replica(fault: str, history: str, tmp_path: pathlib.Path) -> None:
    """Just after one of two replicas is lost, the released packages get a node's error before they hang up.

    Python raises it as `TooFewCopies`, on which Django's cache relies.
    """
    project = Project(tmp_path / "project", Release(PREVIOUS, tmp_path).clients(), DJANGO)
    expected = {
        ("blocking", "cache_set"): "ok",
        ("blocking", "put"): "ok",
        ("blocking", "add"): "TooFewCopies",
        ("js", "add"): "StoreError",
    }

    disk = Disk(100 if history == "slow-disks" else 0)
    with Network() as network, contextlib.closing(disk.cluster(rf=2)) as cluster, contextlib.ExitStack() as stack:
        network.link(cluster.nodes)
        cluster.start()
        survivor, victim, fallback = cluster.nodes

        calls: dict[tuple[str, str, str, str], tuple[Remote, str, str]] = {}
        address_lists = {"one address": [fallback.url], "several": [survivor.url, fallback.url]}
        home_orders = {"proposer": [victim.name, survivor.name], "acceptor": [survivor.name, victim.name]}
        for (kind, call), addresses, role in itertools.product(expected, address_lists, home_orders):
            key = key_stored_on(cluster, home_orders[role], str(len(calls)))
            client = stack.enter_context(project.client(kind, address_lists[addresses]))
            wait_until(f"{call} works", lambda client=client, call=call, key=key: result_of(client, call, key) == "ok", 60)
            calls[kind, call, addresses, role] = (client, call, key)

        if history == "stalled":
            stall(cluster, victim)
        with suffering(network, cluster, victim, fault), ThreadPoolExecutor(len(calls)) as pool:
            results = list(pool.map(lambda call: result_of(*call), calls.values()))

        for (kind, call, addresses, role), result in zip(calls, results, strict=True):
            check(result == expected[kind, call], f"{kind} {call} with {addresses}, after the {role} is lost: {result}")


def test_explicit_timeout() -> None:
    """`?timeout=5s` outlasts a pause of 3 s, whereas the default gives up on the paused node."""
    with Cluster() as cluster:
        survivor, victim, fallback = cluster.nodes

        requests = []
        for homes, node in itertools.product(([victim.name, survivor.name], [survivor.name, victim.name]), (survivor, fallback)):
            key = key_stored_on(cluster, homes, node.name)
            requests += [(node, "PATCH", f"{path_of(key)}?add=1"), (node, "PUT", path_of(key, consistency="all"))]

        def send_all(query: str) -> list[Answer]:
            with ThreadPoolExecutor(len(requests)) as pool:
                futures = [pool.submit(node.ask, method, path + query, b"1" if method == "PUT" else None)
                           for node, method, path in requests]
                return [future.result() for future in futures]

        with paused_for(victim, 3), ThreadPoolExecutor(2) as pool:
            with_timeout, by_default = pool.map(send_all, ("&timeout=5s", ""))

        check(all(answer.ok for answer in with_timeout), f"with a timeout: {[answer.status for answer in with_timeout]}")
        check(all(answer.status in (409, 503, 504) for answer in by_default), f"without: {[answer.status for answer in by_default]}")


def test_overload() -> None:
    """Requests that get no permit are rejected after REQUEST_TIMEOUT, while those that have one may wait much longer."""
    cluster = Disk(0).cluster(rf=3)
    for node in cluster.nodes:
        node.settings["MEMORY_BYTES_MAX"] = "64MiB"

    with cluster, contextlib.ExitStack() as frozen:
        node = cluster.nodes[0]
        for member in cluster.nodes[1:]:
            frozen.enter_context(frozen_disk(member))

        def timed_put(number: int) -> tuple[float, str]:
            started_at = time.monotonic()
            answer = node.put(f"key-{number}", b"v")
            return time.monotonic() - started_at, answer.json()["code"]

        with ThreadPoolExecutor(60) as pool:
            results = list(pool.map(timed_put, range(60)))

        rejections = [seconds for seconds, code in results if code == "overloaded"]
        check(rejections, f"some PUTs are rejected: {collections.Counter(code for _, code in results)}")
        aim(max(rejections) < 2, f"the slowest rejection took {max(rejections):.1f} s")


@pytest.mark.parametrize("command", ["restore", "import"])
def test_retried_import(command: str, tmp_path: pathlib.Path) -> None:
    """A restore or import that writes only absent keys counts each of them as stored, although a replica stalls."""
    keys = [f"k/{number:04}" for number in range(500)]
    lines = tmp_path / "keys.ndjson"
    lines.write_text("".join(json.dumps({"key": key, "value": "v"}) + "\n" for key in keys))
    arguments = {
        "restore": ("restore", str(tmp_path / "backups"), "--missing", "--yes"),
        "import": ("import", str(lines), "--if-absent"),
    }

    with Disk(100).cluster(rf=2) as cluster, ThreadPoolExecutor(1) as pool:
        node, victim, _ = cluster.nodes

        def a3(*words: str) -> str:
            return str(run(program(), *words, "--host", node.url))

        a3("import", str(lines))
        a3("backup", "--cluster", str(tmp_path / "backups"))

        # The second round shows that the first one's results are not mistaken for its own.
        for _ in range(2):
            a3("delete", "--prefix", "k/", "--yes")
            running = pool.submit(a3, *arguments[command], "-o", "json")
            with contextlib.closing(Client(node.http)) as client:
                wait_until("the first key is back", lambda client=client: client.ask("GET", path_of(keys[0])).ok, 60)
            with paused_for(victim, 2.5):
                report = json.loads(running.result())

            check((report["stored"], report["older"]) == (len(keys), 0), f"it stored {report['stored']}, and left out {report['older']}")
            check(all(node.get(key).body == b"v" for key in keys), "every key is back")

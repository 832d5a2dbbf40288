"""Runs the same scenarios with all three clients at their default settings, mostly over an unreliable link."""

import argparse
import contextlib
import itertools
import os
import pathlib
import random
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from typing import TypeVar

import pytest
from apps.bad_link import BadLink, Fate
from apps.model import Model
from apps.remote import KINDS, Project, Raised, Remote
from cluster import Cluster, aim, check, create_token, note, program, run, wait_until
from faults.network import Network
from packages import CLIENTS, LEFT_BY_TOOLS

T = TypeVar("T")
LATE = [Fate("held", "silence"), Fate("held", "reset"), Fate("held", "502")]
FATES = [*LATE, *LATE, Fate("delayed"), Fate("never", "silence"), Fate("never", "reset"), Fate("now", "silence"), Fate("now", "reset")]
CALLS = ["put", "put", "put_many", "delete", "delete", "add", "create"]


@pytest.fixture
def project(tmp_path: pathlib.Path) -> Project:
    return Project(tmp_path)


def with_each(scenario: Callable[[str], T]) -> list[T]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(scenario, KINDS))


def urls(cluster: Cluster) -> list[str]:
    return [node.url for node in cluster.nodes]


@contextlib.contextmanager
def behind_link(project: Project, kind: str, cluster: Cluster, **variables: str) -> Iterator[tuple[Remote, BadLink]]:
    link = BadLink([node.http for node in cluster.nodes])
    with project.client(kind, link.addresses, **variables) as client:
        yield client, link


def random_program(project: Project, kind: str, cluster: Cluster, seed: int, steps: int) -> str | None:
    """Returns the history if a result contradicts the model."""
    rng = random.Random(seed)
    models = {f"{kind}/{seed}/{n}": Model() for n in range(2)}
    history: list[str] = []
    with behind_link(project, kind, cluster) as (client, link):
        def agrees(name: str, key: str, value: int = 0) -> bool:
            history.append(f"{name} {key} {value} {[' '.join(fate) for fate in link.fates]}")
            try:
                result = client(name, key, value)
            except Raised as raised:
                history[-1] += f" raised {raised.error}"
                if raised.may_be_applied:
                    models[key].raised((name, value))
                return True
            history[-1] += f" -> {result}"
            return models[key].allows((name, value), result)

        for step in range(1, steps + 1):
            link.fates = rng.choices(FATES, k=rng.choice([0, 0, 0, 0, 0, 1, 1, 1, 2, 5]))
            is_right = agrees(rng.choice([*CALLS, "get"]), rng.choice(list(models)), step)
            link.fates = []
            if rng.random() < 0.4 or step == steps:
                link.deliver_held()
            if not (is_right and all(agrees("get", key) for key in models)):
                return "\n".join(history)
    raised_calls = sum(" raised " in line for line in history)
    check(raised_calls < steps / 2, f"{kind}, seed {seed}: {len(history)} calls agree with the model; {raised_calls} raised an error")
    return None


def overlapping_program(project: Project, kind: str, cluster: Cluster, seed: int, steps: int) -> str | None:
    """Starts writes while earlier ones are held back. Returns the history unless they take effect in call order."""
    rng = random.Random(seed)
    with behind_link(project, kind, cluster) as (client, link):
        client("put", kind, 0)  # The client learns the cluster's time.
        for step in range(0, steps, 7):
            key = f"{kind}/{seed}/overlap/{step}"
            calls = [("put", 1), *((rng.choice(CALLS), 10 ** n) for n in range(1, 7))]
            # The first put loses an attempt, which blocks later writes to the key. The next write is slow, and a later one may fail.
            fates = [Fate("held", "reset"), Fate(), Fate("delayed"), *rng.sample([rng.choice(FATES), Fate(), Fate()], 3)]

            link.fates = list(fates)
            replies = client("overlap", key, calls)
            link.fates = []
            link.deliver_held()
            history = [*zip(calls, replies, strict=True), (("get", 0), {"result": client("get", key)})]

            model = Model()
            for call, reply in history:
                if reply.get("may_be_applied"):
                    model.raised(call)
                elif "result" in reply and not model.allows(call, reply["result"]):
                    return "\n".join(map(str, [key, fates, *history]))
            assert sum("result" in reply for reply in replies) > 1, history
    return None


@pytest.mark.parametrize("copies", [pytest.param(2, marks=pytest.mark.gate), 3])
def test_model(project: Project, options: argparse.Namespace, copies: int) -> None:
    """Random call sequences match a model while the link drops requests, delays them and resets connections."""
    seeds, steps = ([options.seed], 20) if options.ci else (range(options.seed, options.seed + 4), 80)
    with Cluster(rf=copies) as cluster, ThreadPoolExecutor(12) as pool:
        runs = itertools.product((random_program, overlapping_program), KINDS, seeds)
        for running in [pool.submit(scenario, project, kind, cluster, seed, steps) for scenario, kind, seed in runs]:
            assert not running.result(), running.result()


def project_with_bug(folder: pathlib.Path, right: str, wrong: str) -> Project:
    """Installs both packages, with the same piece of their code replaced."""
    clients = shutil.copytree(CLIENTS, folder / "clients", ignore=LEFT_BY_TOOLS)
    for sources in ("js/lib/*.js", "python/a3_store/*.py"):
        [file] = [file for file in clients.glob(sources) if right in file.read_text()]
        file.write_text(file.read_text().replace(right, wrong))
    return Project(folder, clients)


def test_model_can_fail(tmp_path: pathlib.Path) -> None:
    """The gate's random program catches clients that send no deadline, so that a delayed attempt can undo a later write."""
    project = project_with_bug(tmp_path, '"A3-Deadline"', '"Ignored"')
    with Cluster() as cluster:
        assert all(with_each(lambda kind: random_program(project, kind, cluster, 1, 20)))


def test_overlap_can_fail(tmp_path: pathlib.Path) -> None:
    """The overlapping program catches clients that release all held writes at once."""
    project = project_with_bug(tmp_path, "POSITION_MAX = 256", "POSITION_MAX = 0")
    with Cluster() as cluster:
        assert all(with_each(lambda kind: overlapping_program(project, kind, cluster, 1, 20)))


def test_wrong_clock(project: Project) -> None:
    """A delayed write cannot resurrect a deleted key, even if it is the first write of a client whose clock is an hour off."""
    def scenario(kind: str) -> None:
        for ahead, fates in itertools.product(("3600", "-3600"), ([LATE[1]], [Fate(), LATE[1]])):
            with behind_link(project, kind, cluster, CLOCK_AHEAD=ahead) as (client, link):
                link.fates = list(fates)
                client("put", kind, 1)
                assert client("get", kind) == 1 and link.held
                client("delete", kind)
                link.deliver_held()
                assert client("get", kind) is None

    with Cluster() as cluster:
        with_each(scenario)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_packet_loss(project: Project, scheme: str) -> None:
    """An abandoned request leaves nothing for TCP to retransmit."""
    cluster = Cluster()
    with Network() as network, contextlib.closing(cluster):
        ca = cluster.start_for_load(is_secured=scheme == "https")
        port, variables = cluster.nodes[0].http, {}
        if ca:
            (project.folder / "ca.pem").write_text(run(program(), "ca", "cert", ca))
            variables = {"A3_CA_FILE": "ca.pem", "A3_TOKEN": create_token(cluster.nodes[0], ca, "app", "--admin")}
        for kind in KINDS:
            with project.client(kind, [url.replace("http", scheme) for url in urls(cluster)], **variables) as client:
                client("get", kind)
                network.firewall(f"table inet loss {{ chain in {{ type filter hook input priority 0; tcp dport {port} drop; }}; }}")
                client("put", kind, 1)
                client("delete", kind)
                unsent = [line for line in run("ss", "-Htn", f"dport = {port}").splitlines() if line.split()[2] != "0"]
                network.firewall("delete table inet loss")
                assert not unsent and client("get", kind) is None, (kind, unsent)


def test_dead_connections(project: Project) -> None:
    """The next call succeeds after all pooled connections have died silently."""
    def scenario(kind: str) -> None:
        with behind_link(project, kind, cluster) as (client, link):
            for _ in range(3):  # Once the client has learned the routes, it connects to every node.
                client("burst", kind, 30)
            link.dead_before = time.monotonic()
            assert [client("get", f"{kind}{n}") for n in range(30)] == [1] * 30

    with Cluster() as cluster:
        with_each(scenario)


@pytest.mark.alone
def test_burst(project: Project) -> None:
    """10,000 concurrent calls succeed on a bounded number of connections."""
    with Cluster() as cluster, ThreadPoolExecutor() as pool:
        for kind in KINDS:
            with project.client(kind, urls(cluster)) as client:
                burst, peak_files = pool.submit(client, "burst", kind, 10_000), 0
                while not wait([burst], 0.05).done:
                    peak_files = max(peak_files, len(os.listdir(f"/proc/{client.process.pid}/fd")))
                check(burst.result() == 10_000 and peak_files < 3 * 128 + 30, f"{kind}: at most {peak_files} open files")


def test_long_outage(project: Project) -> None:
    """With two replicas and one of them down for a while, an increment fails immediately and suggests a fix."""
    with Cluster() as cluster:
        first, second, third = cluster.nodes
        key = next(key for key in map(str, range(99)) if "n3" in first.put(key, b"0").json()["replicas"])
        third.kill()
        wait_until("both nodes report that n3 has been down for over 4 s", lambda: all(
            node.ask("PATCH", f"/kv/{key}?add=1").json().get("down_for_ms", 0) > 4000 for node in (first, second)), 60)
        for kind in KINDS:
            with behind_link(project, kind, cluster) as (client, link):
                client("get", key)
                link.fates, begin = [Fate()] * 100, time.monotonic()
                assert "replication-factor 3" in pytest.raises(Raised, client, "add", key, 1).value.error
                assert 100 - len(link.fates) <= 4
                aim((took := time.monotonic() - begin) < 0.5, f"{kind}: the error arrived after {took:.2f} s")


def test_long_outage_of_a_majority(project: Project) -> None:
    """With three replicas and two of them down for a while, calls fail immediately."""
    def reports_long_outage(method: str, path: str, body: bytes | None = None) -> bool:
        answer = survivor.ask(method, path, body, headers={"Content-Type": "application/json"}).json()
        problem = answer["results"][0]["problem"] if "results" in answer else answer
        return bool(problem.get("down_for_ms", 0) > 4000)

    with Cluster(rf=3) as cluster:
        survivor, *others = cluster.nodes
        for node in others:
            node.kill()
        wait_until("n1 reports an outage of over 4 s", lambda: reports_long_outage("PATCH", "/kv/key?add=1"), 60)
        check(reports_long_outage("GET", "/kv"), "so does a listing")
        check(reports_long_outage("POST", "/batch", b'{"ops": [{"op": "add", "key": "key"}]}'), "so does a batch")

        calls = {"add": ["key"], "get": ["key"], "put": ["key", "value"]}
        for kind in KINDS:
            with project.client(kind, urls(cluster)) as client:
                pytest.raises(Raised, client, "get", "key")  # This call also waits for the process to start.
                for call, arguments in calls.items():
                    started_at = time.monotonic()
                    with pytest.raises(Raised):
                        client(call, *arguments)
                    seconds = time.monotonic() - started_at
                    check(seconds < 3, f"{kind}: {call} fails after {seconds:.2f} s, long before its timeout")


def test_leaders(project: Project, options: argparse.Namespace) -> None:
    """Two leaders never work at the same time during 20 restarts with SIGTERM."""
    def scenario(kind: str) -> None:
        journal = project.folder / f"{kind}.journal"
        journal.touch()
        with Cluster(rf=3) as cluster, contextlib.ExitStack() as stack:
            workers: list[Remote] = []
            for restart in range(5 if options.ci else 21):
                workers.append(stack.enter_context(project.client(kind, urls(cluster))))
                workers[-1]("lead", str(journal), (0.5, 3)[restart % 2])
                if restart:
                    workers[-2].process.terminate()
                    workers[-2].process.wait(30)
                wait_until("the standby becomes the leader", lambda: str(workers[-1].process.pid) in journal.read_text().split(), 30)
        terms = [int(pid) for pid, _ in itertools.groupby(journal.read_text().split())]
        assert terms == [worker.process.pid for worker in workers]
        note(f"{kind}: {len(terms)} leadership terms without overlap")

    with_each(scenario)

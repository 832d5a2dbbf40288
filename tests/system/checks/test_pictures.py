"""Timelines collapse the repeated requests of programs that poll, lock and retry, without hiding any other request.

Leaves each picture and its JSON under target/scripts/, as picture-KEY.svg and picture-KEY.json.
"""

import argparse
import contextlib
import itertools
import json
import os
import pathlib
import random
import re
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from xml.etree import ElementTree

import pytest
from cluster import WORK, note, run, wait_until
from dev_cluster import DevCluster, dev_cluster

SCREEN_WIDTH = 1366
POLLS = 1000
DEADLINE = 120


@pytest.fixture
def dev() -> Iterator[DevCluster]:
    with dev_cluster("--rf", "3") as cluster:
        yield cluster


def check_picture(dev: DevCluster, key: str, *patterns: str, may_scroll: bool = False) -> str:
    """Checks that the picture fits the screen and that its visible text matches the patterns. Returns that text."""
    outputs = {extension: dev.dev("timeline", key, "-o", extension) for extension in ("json", "svg")}
    for extension, output in outputs.items():
        pathlib.Path(WORK, f"picture-{key}.{extension}").write_text(output)

    picture = ElementTree.fromstring(outputs["svg"])
    text = " ".join((label.text or "").strip() for label in picture.findall(".//{*}text"))

    note(f"{key}: {picture.attrib['width']} by {picture.attrib['height']} px")
    assert may_scroll or int(picture.attrib["width"]) <= SCREEN_WIDTH
    for pattern in patterns:
        assert re.search(pattern, text), text
    return text


def count_lines_on_terminal(dev: DevCluster, key: str) -> int:
    screen, terminal = os.openpty()
    lines = 0
    with subprocess.Popen([dev.binary, "dev", "timeline", key, "--dir", str(dev.directory)], stdout=terminal) as process:
        os.close(terminal)
        with contextlib.suppress(OSError):  # Linux reports the end of the output as an error.
            while chunk := os.read(screen, 4096):
                lines += chunk.count(b"\n")
    os.close(screen)

    assert process.returncode == 0
    return lines


def poll_through_partition(dev: DevCluster, key: str, levels: dict[str, str]) -> None:
    """Polls each node at its consistency level, while n3 is cut off, misses a write and is reconnected."""
    polls: list[str] = []
    done = threading.Event()

    def poll(node: str) -> None:
        while not done.wait(0.02):
            dev.ask(node, "GET", f"/kv/{key}?consistency={levels[node]}")
            polls.append(node)

    def await_polls() -> None:
        goal = len(polls) + POLLS // 4
        wait_until("the clients have polled", lambda: len(polls) >= goal, DEADLINE)

    assert dev.ask("n1", "PUT", f"/kv/{key}?consistency=all", "blue").ok
    with ThreadPoolExecutor() as pool:
        clients = pool.map(poll, levels)
        try:
            await_polls()
            dev.dev("cut", "n3")
            await_polls()
            assert dev.ask("n1", "PUT", f"/kv/{key}", "green").ok
            await_polls()
            dev.dev("heal")
            wait_until("n3 catches up", lambda: dev.ask("n3", "GET", f"/kv/{key}?consistency=one").body == b"green", DEADLINE)
            await_polls()
        finally:
            done.set()
        list(clients)


@pytest.mark.parametrize("clients", ["one", "three"])
def test_polling(dev: DevCluster, clients: str) -> None:
    """Clients poll a key through a partition."""
    key, levels = ("color", {"n3": "one"}) if clients == "one" else ("theme", {"n1": "quorum", "n2": "quorum", "n3": "one"})
    poll_through_partition(dev, key, levels)

    check_picture(dev, key, "PUT blue", "PUT green", r"GET \u00d7\d+", "STALE READ", "n3 is cut off")
    assert count_lines_on_terminal(dev, key) < POLLS / 4
    assert dev.dev("timeline", key).count("sends GET") >= POLLS
    assert dev.dev("timeline", key, "--all", "-o", "svg").count(">GET<") >= POLLS


def acquire(dev: DevCluster, node: str, path: str, holder: str) -> dict[str, str]:
    """Waits for a lock, and returns the condition under which its holder may change it."""

    def attempt() -> str | None:
        answer = dev.ask(node, "PUT", path, holder, {"If-None-Match": "*"})
        return answer.headers["ETag"] if answer.ok else None

    return {"If-Match": wait_until(f"{holder} has the lock", attempt, DEADLINE, every=0.1)}


def test_lock(dev: DevCluster) -> None:
    """Three workers take turns on a lock."""

    def work(node: str, holder: str) -> None:
        condition = acquire(dev, node, "/kv/printer?ttl=30s", holder)
        time.sleep(1)  # The work that the others wait for.
        assert dev.ask(node, "DELETE", "/kv/printer", None, condition).ok

    with ThreadPoolExecutor() as pool:
        list(pool.map(work, ("n1", "n2", "n3"), ("ada", "bob", "eve")))

    text = check_picture(dev, "printer", "412", may_scroll=True)
    assert text.count("DELETE") == 3


def test_lease(dev: DevCluster) -> None:
    """A lease expires while its holder is paused, and the holder's late renewal fails."""
    path = "/kv/leader?ttl=3s"
    renewal = dev.ask("n1", "PATCH", path, None, acquire(dev, "n1", path, "ada"))
    acquire(dev, "n2", path, "bob")
    assert not dev.ask("n1", "PATCH", path, None, {"If-Match": renewal.headers["ETag"]}).ok

    check_picture(dev, "leader", "PUT ada", "PUT bob", "expired", "412")


@pytest.mark.parametrize("method", ["PATCH", "PUT"])
def test_renewals(dev: DevCluster, method: str) -> None:
    """Repeated lease renewals are collapsed, as are a rival's attempts to acquire the lease."""
    path = "/kv/renewed?ttl=60s"
    condition = acquire(dev, "n1", path, "ada")
    for _ in range(30):
        renewal = dev.ask("n1", method, path, "ada" if method == "PUT" else None, condition)
        condition = {"If-Match": renewal.headers["ETag"]}
        assert not dev.ask("n2", "PUT", path, "bob", {"If-None-Match": "*"}).ok

    check_picture(dev, "renewed", r"(PATCH|PUT ada) \u00d730", r"PUT bob \u00d730")


def test_lost_updates(dev: DevCluster) -> None:
    """All 100 requests of two racing clients are drawn, as are the messages that a final read sends to the replicas."""
    assert dev.ask("n1", "PUT", "/kv/seats", "50").ok
    for _ in range(25):
        counts = [int(dev.ask("n1", "GET", "/kv/seats").body) for _ in range(2)]
        for count in counts:
            assert dev.ask("n1", "PUT", "/kv/seats", str(count - 1)).ok
    assert dev.ask("n2", "GET", "/kv/seats?consistency=all").ok

    text = check_picture(dev, "seats", may_scroll=True)
    assert re.findall("GET|PUT", text) == ["PUT", *["GET", "GET", "PUT", "PUT"] * 25, "GET"]
    assert "events skipped" not in text
    assert "n2 sends a read to n3" in dev.dev("timeline", "seats", "-o", "svg")


def test_paxos_lesson(dev: DevCluster) -> None:
    """The Paxos lesson begins with an uncontended round, unaffected by ballots from earlier lessons."""
    run(dev.binary, "learn", "--check", "--dir", str(dev.directory), "14", "17")

    key = json.loads(dev.dev("timeline", "-o", "json"))[0]["key"]
    before_duel = itertools.takewhile(lambda event: event["kind"] != "fault", dev.events(key))
    votes = {event["label"] for event in before_duel if event["kind"] == "received" and event["message"] in ("prepare", "accept")}
    assert votes == {"P1", "A1"}


def test_retry(dev: DevCluster) -> None:
    """The response to an increment is lost, and the client retries at another node."""
    path = "/kv/visits?add=1"
    assert dev.ask("n1", "PATCH", path, None, {"Idempotency-Key": "first"}).ok
    dev.dev("drop", "n1")
    assert not dev.ask("n1", "PATCH", path, None, {"Idempotency-Key": "second"}).ok
    assert dev.ask("n2", "PATCH", path, None, {"Idempotency-Key": "second"}).ok
    assert dev.ask("n2", "GET", "/kv/visits").body == b"2"

    check_picture(dev, "visits", "lost", "already applied")


def test_chaos(options: argparse.Namespace) -> None:
    """The picture of a busy key shows an anomaly with the write that it contradicts, and says what it left out."""
    values = itertools.count(100)
    with dev_cluster("--rf", "3", "--chaos", str(options.seed)) as dev, ThreadPoolExecutor() as pool:
        end = time.monotonic() + 45

        def client(number: int) -> None:
            rng = random.Random(options.seed + number)
            while time.monotonic() < end:
                node = f"n{rng.randint(1, 3)}"
                if rng.random() < 0.3:
                    dev.ask(node, "PUT", "/kv/price", str(next(values)))
                else:
                    dev.ask(node, "GET", "/kv/price?consistency=one")
                time.sleep(0.1)  # At this pace, the recording spans several faults.

        list(pool.map(client, range(3)))

        text = check_picture(dev, "price", r"Not shown: .*\d+ requests", may_scroll=True)
        if any("anomaly" in event for event in dev.events("price")):
            contradicted = re.findall(r"(?:STALE READ:|was written after) (\d+) ", text)
            assert any(f"PUT {value}" in text for value in contradicted), text

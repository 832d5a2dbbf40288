"""Each visit counts exactly once, whichever messages are lost and however visits overlap."""

from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlsplit

import pytest
from a3_store.testing import Cluster
from schedules import Schedule, Worker, interleavings, load, step


def test_visits_in_a_row_count_once_when_a_response_is_lost(cluster: Cluster) -> None:
    schedule = Schedule(cluster, "visits")
    count_visit = load("counter").count_visit
    lose_next_response(schedule, 1)

    numbers = []
    for _ in range(3):
        numbers.append(schedule.call("Ada", count_visit, cluster.addresses, schedule.key))
        check_count(schedule, numbers)


@pytest.mark.parametrize("lossy_nodes", [[], [1], [3], [1, 2]], ids=["none", "n1", "n3", "n1+n2"])
def test_overlapping_visits_count_once(cluster: Cluster, lossy_nodes: list[int]) -> None:
    for schedule in interleavings(cluster, "visits"):
        for node in lossy_nodes:
            lose_next_response(schedule, node)
        check_count(schedule, visit_together(schedule))


def test_overlapping_visits_count_once_when_requests_are_lost(cluster: Cluster) -> None:
    cluster.kill(1)
    for schedule in interleavings(cluster, "visits"):
        schedule.log.append("n1 is down")
        check_count(schedule, visit_together(schedule))


def check_count(schedule: Schedule, numbers: list[int]) -> None:
    with schedule.cluster.connect(3, timeout=30) as store:
        entry = store.get(schedule.key, consistency="linearizable")
    count = entry.text() if entry else "0"

    schedule.require(
        count == str(len(numbers)),
        "each visit counts exactly once",
        f"The counter is {count}, but should be {len(numbers)}.",
    )
    schedule.require(
        set(numbers) == set(range(1, len(numbers) + 1)),
        "each visit gets its own number, counting from 1",
        f"The visits got the numbers {numbers}.",
    )


def visit_together(schedule: Schedule) -> list[int]:
    """Ada tries n1 first, and Bob n3. Returns the numbers of their visits."""
    addresses = schedule.cluster.addresses
    ada = Worker(schedule, "Ada", load("counter").count_visit, addresses[:], schedule.key)
    bob = Worker(schedule, "Bob", load("counter").count_visit, addresses[::-1], schedule.key)
    schedule.interleave(ada, bob)
    return [ada.result(), bob.result()]


def lose_next_response(schedule: Schedule, node: int) -> None:
    schedule.cluster.drop(node)
    schedule.log.append(f"n{node} will apply its next write, but lose the response")


@pytest.fixture(autouse=True)
def pausable_requests(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes each HTTP request a step, before which a visitor can pause."""
    nodes = {urlsplit(address).port: node for node, address in enumerate(cluster.addresses, 1)}
    send = HTTPConnection.putrequest

    def step_and_send(connection: HTTPConnection, method: str, url: str, **options: Any) -> None:
        step(f"sends {method} {url} to n{nodes[connection.port]}")
        send(connection, method, url, **options)

    monkeypatch.setattr(HTTPConnection, "putrequest", step_and_send)

"""On three nodes, the later of two acknowledged writes wins, whatever the clocks show."""

import argparse
import contextlib
import itertools
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import Answer, Cluster, Node, aim, check, path_of, wait_until
from dev_cluster import DevCluster, dev_cluster

WRITE_SECONDS = 6
# Just within CLOCK_SKEW_MAX.
LARGEST_SKEW = "-290s"
UNCONTENDED_WRITES = 3000

Fault = Callable[[DevCluster], object]


def restart_n3(cluster: DevCluster) -> None:
    cluster.dev("kill", "3")
    cluster.dev("start", "3")


def pause_n3(cluster: DevCluster) -> None:
    cluster.dev("pause", "3")
    cluster.dev("start", "3")


# What happens again and again to n3, the only node that both coordinators can reach.
FAULTS: dict[str, Fault] = {"steady": lambda _: None, "restarts": restart_n3, "pauses": pause_n3}


@contextlib.contextmanager
def repeating(fault: Callable[[], object], seed: int) -> Iterator[None]:
    stop = threading.Event()
    pauses = random.Random(seed)

    def repeat() -> None:
        while not stop.wait(pauses.uniform(0.2, 1.5)):
            fault()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
        running.result()


def write_pairs(cluster: DevCluster) -> dict[str, bytes | None]:
    """Writes each key at n1 and then at n2. Returns the later value of the keys whose writes both succeeded."""
    expected: dict[str, bytes | None] = {}
    end = time.monotonic() + WRITE_SECONDS

    for number in itertools.takewhile(lambda _: time.monotonic() < end, itertools.count()):
        key = f"key-{number}"
        later_value = b"later" if number % 2 else None
        if not cluster.ask("n1", "PUT", path_of(key), b"earlier").ok:
            continue
        if cluster.ask("n2", "PUT" if later_value else "DELETE", path_of(key), later_value).ok:
            expected[key] = later_value
    return expected


def final_value(cluster: DevCluster, key: str) -> bytes | None:
    def read() -> Answer | None:
        answer = cluster.ask("n1", "GET", path_of(key, consistency="all"))
        return answer if answer.status in (200, 404) else None

    answer = wait_until(f"all replicas of {key} answer", read, 60)
    return bytes(answer.body) if answer.ok else None


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("skew", ["+0s", "-100ms", LARGEST_SKEW], ids=["right", "100ms", "290s"])
@pytest.mark.parametrize("copies", [2, 3])
def test_later_write_wins(copies: int, skew: str, fault: str, options: argparse.Namespace) -> None:
    with dev_cluster(f"--rf={copies}") as cluster:
        cluster.dev("clock", "2", skew)
        cluster.dev("cut", "1", "2")

        with repeating(lambda: FAULTS[fault](cluster), options.seed):
            expected = write_pairs(cluster)
        cluster.dev("heal")

        lost = [key for key, value in expected.items() if final_value(cluster, key) != value]
        check(bool(expected), "some keys were written twice")
        check(not lost, f"{len(lost)} of {len(expected)} later writes were lost {lost[:3] or ''}")


def pause_briefly(node: Node) -> None:
    node.send(signal.SIGSTOP)
    time.sleep(0.5)
    node.send(signal.SIGCONT)


@pytest.mark.parametrize("outage", ["killed", "flapping"])
def test_few_restamps(outage: str) -> None:
    """A handoff floor covers a whole slot, so it also restamps a few writes that have no conflict."""
    with Cluster() as cluster, ThreadPoolExecutor(8) as pool:
        first, victim, third = cluster.nodes
        if outage == "killed":
            victim.kill()

        def write(number: int) -> bool:
            return bool((first, third)[number % 2].put(f"key-{number}", "value").ok)

        def flap() -> None:
            if outage == "flapping":
                pause_briefly(victim)

        with repeating(flap, seed=1):
            successes = sum(pool.map(write, range(UNCONTENDED_WRITES)))

        restamps = sum(node.metric("a3_write_restamps_total") for node in (first, third))
        check(successes == UNCONTENDED_WRITES, f"{successes} of {UNCONTENDED_WRITES} writes succeeded")
        aim(restamps <= UNCONTENDED_WRITES / 50, f"{restamps:.0f} of them were restamped (aim: one in fifty)")

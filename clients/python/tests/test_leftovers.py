"""Tasks that a test leaves open stop with its cluster."""

import threading

import pytest
from both import Connect, until

from a3_store.testing import Cluster


@pytest.mark.usefixtures("healthy")
@pytest.mark.parametrize("created", ["before", "during"])
def test_tasks_stop_with_their_cluster(connect: Connect, created: str) -> None:
    earlier = connect(timeout=30)
    threads = set(threading.enumerate())
    with Cluster(nodes=1):
        store = earlier if created == "before" else connect(timeout=30)
        leader = store.elect("leader", ttl=600)
        until(lambda: leader.is_leader)
        store.elect("leader", ttl=600)
        mirror = store.mirror()
        watch = store.watch("none/")
        next(watch)

    assert not leader.is_leader
    with Cluster(nodes=1) as following:
        following.connect(timeout=30).put("none/a", "")

        assert next(watch, None) is None
        until(lambda: set(threading.enumerate()) <= threads, 10)
        assert mirror.stale
        assert not leader.is_leader
        assert not store.exists("leader")


def test_tasks_of_a_shared_cluster_outlive_a_test(connect: Connect) -> None:
    with Cluster(nodes=1):
        store = connect(timeout=30)
        election = store.elect("leader", ttl=1)
        mirror = store.mirror("a")
        with Cluster(nodes=1):
            store.put("a", "inner")
            until(lambda: "a" in mirror)

        store.put("ab", "outer")

        until(lambda: list(mirror) == ["ab"])
        until(lambda: election.is_leader)

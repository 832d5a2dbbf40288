"""What applications and their tests meet: shutdowns, sleep, forks, large values and notebooks."""

import threading
import time
from unittest import mock

import pytest
from both import Connect, until
from test_lifetimes import run

from a3_store import Change, LockLost, Store, StoreError
from a3_store.django import Cache
from a3_store.testing import Cluster, ClusterError


def test_client_and_mirror_follow_a_test_cluster(healthy: Cluster, connect: Connect, key: str) -> None:
    store, explicit = connect(), connect(healthy.addresses)
    store.put(key, "real")
    flags = store.mirror(key)
    with Cluster(nodes=1, secure=True) as cluster:
        assert not flags and not store.exists(key) and explicit.exists(key)
        store.put(key, "test")
        until(lambda: key in flags)
        assert flags[key] == cluster.connect().get(key)
    until(lambda: key in flags)
    assert flags[key].text() == "real"


def test_work_that_a_test_began_does_not_move_to_real_data(healthy: Cluster, connect: Connect, key: str) -> None:
    store = connect()
    store.put(key, "real")
    with Cluster(nodes=1):
        election, watch = store.elect("leader", ttl=600), store.watch(key)
        assert next(watch).kind == "synced"
        until(lambda: election.is_leader)
    assert not election.is_leader and not list(watch)


def test_close_releases_the_lock_only_after_the_work(healthy: Cluster, key: str) -> None:
    store, step = healthy.connect(), threading.Barrier(2, timeout=30)
    store.elect(key, lambda _: [step.wait(), step.wait()], ttl=600)
    step.wait()
    store.close()
    assert store.exists(key)
    step.wait()
    until(lambda: not store.exists(key))


def test_lock_is_lost_when_the_machine_has_slept(store: Store, key: str) -> None:
    with pytest.raises(LockLost), mock.patch("time.time", return_value=time.time()) as wall, store.lock(key, ttl=600) as lock:
        wall.return_value += 601
        assert not lock.held


def test_mirror_reports_changes_even_if_the_callback_raises(store: Store, key: str) -> None:
    seen = []

    def on_change(change: Change) -> None:
        seen.append((change.kind, len(flags)))
        raise ValueError

    store.put(key, "old")
    flags = store.mirror(key, on_change=on_change)
    store.put(key + "b", "new")
    until(lambda: seen)
    store.delete(key)
    until(lambda: seen == [("put", 2), ("delete", 1)])


def test_first_read_of_a_mirror_is_fresh_after_a_fork(healthy: Cluster, key: str) -> None:
    done = run(healthy, key, """
        store = a3_store.connect(timeout=30)
        flags = store.mirror(key)
        if not os.fork():
            store.put(key, "new")
            sys.exit(key not in flags)
        assert os.wait()[1] == 0
        """)
    assert done.returncode == 0, done.stderr


def test_cache_drops_a_large_value_unless_it_is_the_only_copy(healthy: Cluster, key: str, caplog: pytest.LogCaptureFixture) -> None:
    cache, large = Cache(healthy.addresses, {"OPTIONS": {"prefix": key, "timeout": 30}}), bytes(1_500_000)
    cache.set_many({"a": 1, "b": 1}, timeout=100 * 365 * 86400)
    cache.set("a", large)
    assert cache.set_many({"b": large, "c": 1}) == ["b"] and cache.get_or_set("d", large) == large
    assert cache.get_many("abcd") == {"c": 1} and "too large" in caplog.text
    cache.set("django.contrib.sessions.cached_db1", large)
    for write in (cache.set, cache.add):
        pytest.raises(StoreError, write, "django.contrib.sessions.cache1", large)
    cache.delete_many("abc")
    assert "c" not in cache


@pytest.mark.a3_cluster(copies=2)
def test_cache_works_during_a_topology_change_with_a_dead_node(a3_cluster: Cluster) -> None:
    cache = Cache(a3_cluster.addresses, {})
    a3_cluster.kill(3)
    a3_cluster.run("dev", "add")
    for n in range(60):
        cache.set(n, n)
        assert cache.get(n) == n


def test_notebook_shows_outputs_and_objects(a3_cluster: Cluster) -> None:
    store = a3_cluster.connect(timeout=30)
    store.put("k", "value")
    assert a3_cluster.run("get", "k") == "value" and "n1" in a3_cluster.run("get", "k", "--trace")
    with store.lock("lock") as lock, store.elect("leader") as election, store.mirror() as flags:
        shown = [a3_cluster, store, a3_cluster.connect_async(), lock, election, flags]
    assert "0x" not in repr([*shown, a3_cluster.kill(2), a3_cluster.kill(3)])
    with pytest.raises(ClusterError, match=r"n1 .*\n.*n2 "):
        a3_cluster.run("status")
    a3_cluster.heal(2)
    assert store.get("k")

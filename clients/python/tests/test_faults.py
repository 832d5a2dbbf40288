"""Both clients under faults. These tests take minutes. With `-s`, they print how long the calls took."""

import asyncio
import contextlib
import os
import pathlib
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from both import Connect, until

from a3_store import Store, StoreError
from a3_store.testing import Cluster

KEYS = [f"k/{n}" for n in range(54)]


@contextlib.contextmanager
def timed(what: str) -> Iterator[None]:
    begin = time.monotonic()
    yield
    print(f"{what}: {time.monotonic() - begin:.2f} s", end="; ")


def test_two_copies_serve_without_any_one_node(connect: Connect) -> None:
    with Cluster(copies=2) as cluster:
        for node in (1, 2, 3):
            store = connect(cluster.addresses)
            store.put_many(dict.fromkeys(KEYS, "0"))
            with cluster.kill(node):
                with timed("54 reads and writes"):
                    assert all(store.get(key) and store.put(key, "1") for key in KEYS)
                assert list(store.get_many(KEYS)) == KEYS
                with timed("advice"), pytest.raises(StoreError, match="a3 replication-factor 3"):
                    for key in KEYS:
                        store.add(key) if node < 3 else store.lock("lock/" + key).__enter__()


@pytest.mark.parametrize("fault", ["kill 1", "pause 1", "cut 1", "slow 1 300ms", "slow 1 2s", "freeze 1", "fill 1", "drop"])
def test_three_copies_serve_from_the_first_moment_of_a_fault(a3_cluster: Cluster, connect: Connect, fault: str) -> None:
    store, flags = connect(a3_cluster.addresses), connect(a3_cluster.addresses).mirror("flags/")
    with ThreadPoolExecutor() as pool, store.lock("lock", ttl=9):
        command = pool.submit(a3_cluster.run, "dev", *fault.split())

        def count(key: str) -> None:
            total = left = 0
            while (left := left + command.done()) < 4:
                total += 1
                assert store.add(key) == total and store.put(key + "/plain", "1") and store.get(key)

        with timed("calls"):
            list(pool.map(count, KEYS[:4]))
        command.result()
        versions = connect(a3_cluster.addresses).put_many({"flags/" + key: "on" for key in KEYS})
        with timed("mirror"):
            until(lambda: set(flags) == set(versions) and not flags.stale, 15)


@pytest.mark.parametrize("fault", ["pause", "cut"])
def test_close_releases_locks_without_one_node(a3_cluster: Cluster, connect: Connect, fault: str) -> None:
    store = connect(a3_cluster.addresses)
    elections = [store.elect(key, ttl=600) for key in KEYS[:6]]
    store.mirror()
    until(lambda: all(election.is_leader for election in elections))
    a3_cluster.run("dev", fault, 1)
    with timed("close"):
        store.close()
    with timed("free"):
        until(lambda: not a3_cluster.connect(2).get_many(KEYS), 5)


def test_dead_connections_cost_no_attempts(a3_cluster: Cluster, connect: Connect) -> None:
    store = connect(a3_cluster.addresses)
    with store.lock("lock", ttl=9), ThreadPoolExecutor(64) as pool:
        list(pool.map(store.get, KEYS * 20))
        for node in (1, 2, 3):
            a3_cluster.stop(node).heal()
        with timed("next call"):
            assert store.add("n") == 1


def test_holder_and_waiter_outlast_an_outage(a3_cluster: Cluster, connect: Connect) -> None:
    store = connect(a3_cluster.addresses, timeout=2)
    flags, second = store.mirror(), store.lock("lock")
    with ThreadPoolExecutor() as pool:
        with store.lock("lock", ttl=30) as first:
            waiter = pool.submit(second.__enter__)
            assert not wait([waiter], 1).done
            with a3_cluster.kill(1), a3_cluster.kill(2):
                assert first.sleep(14) and flags.stale
            assert not waiter.done()
        assert waiter.result(30).fence > first.fence
    until(lambda: not flags.stale)


def test_mirror_believes_a_new_cluster(connect: Connect, tmp_path: pathlib.Path) -> None:
    with Cluster(nodes=1) as first:
        store = connect(first.addresses)
        store.put_many({"a": "old", "b": "old"})
        flags = store.mirror()
    until(lambda: flags.stale)
    # The version of a counter is lower than that of a plain write.
    program, port = os.environ["A3_BINARY"], first.addresses[0].rpartition(":")[2]
    command = [program, "dev", "--nodes=1", "--rf=1", "--dir", str(tmp_path / "data")]
    subprocess.run([*command, "--", program, "add", "a"], check=True)
    with subprocess.Popen([*command, "--base-port", port, "--", "cat"], stdin=subprocess.PIPE):
        until(lambda: {key: entry.text() for key, entry in flags.items()} == {"a": "1"})


def test_large_values_are_split_into_batches(store: Store, key: str) -> None:
    values = {f"{key}{n}": bytes([200 + n]) * 2**20 for n in range(20)}
    store.put_many(values)
    assert {name: entry.value for name, entry in store.get_many(values).items()} == values


def test_calls_of_a_large_gather_take_turns(healthy: Cluster, key: str) -> None:
    async def read() -> list[bool]:
        async with healthy.connect_async() as store:
            return await asyncio.gather(*(store.exists(key) for _ in range(10_000)))

    assert not any(asyncio.run(read()))


def test_secured_cluster_is_found_in_the_environment(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    with Cluster(secure=True) as cluster:
        assert pytest.raises(StoreError, connect(cluster.addresses).get, "a").value.code == "untrusted"
        for name, value in cluster.env.items():
            monkeypatch.setenv(name, value)
        store = connect()
        flags = store.mirror()
        store.put("a", "1")
        until(lambda: "a" in flags)
        assert pytest.raises(StoreError, store.put, "a", bytes(10 << 20)).value.status == 413

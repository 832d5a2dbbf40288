"""How watches, mirrors, locks and elections begin and end."""

import asyncio
import os
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor

import pytest
from both import Connect, until

from a3_store import Lock, LockLost, Store, StoreError
from a3_store.testing import Cluster


def run(cluster: Cluster, key: str, program: str) -> "subprocess.CompletedProcess[str]":
    code = f"import a3_store, asyncio, os, signal, sys, time\nkey = {key!r}\n{textwrap.dedent(program)}"
    return subprocess.run([sys.executable, "-c", code], env=os.environ | cluster.env, capture_output=True, text=True, timeout=60,
                          check=False)


def test_mirror_follows_until_it_is_closed(store: Store, key: str) -> None:
    store.put(key, "old")
    flags = store.mirror(key)
    assert flags[key].text() == "old" and not flags.stale
    versions = store.put_many({f"{key}{n}": "new" for n in range(30)})
    store.delete(key)
    until(lambda: {name: entry.version for name, entry in flags.items()} == versions)
    store.close()
    assert flags.stale and len(flags) == 30


def test_close_ends_watches_and_waits_and_releases_locks(healthy: Cluster, store: Store, key: str) -> None:
    watch = store.watch(key + "quiet")
    assert next(watch).kind == "synced"
    with ThreadPoolExecutor() as pool, healthy.connect().lock(key + "theirs"):
        rest, waiter = pool.submit(lambda: list(watch)), pool.submit(store.lock(key + "theirs").__enter__)
        with pytest.raises(LockLost), store.lock(key) as lock:
            store.close()
            assert not lock.held and store.exists(key)
        until(lambda: not store.exists(key), 10)
        assert rest.result(10) == []
        with pytest.raises(StoreError, match="closed"):
            waiter.result(10)


def test_close_leaves_the_lock_to_its_block_without_cancel_on_close(healthy: Cluster, key: str) -> None:
    store = Store(healthy.addresses)

    with store.lock(key) as lock:
        store.close()
        assert lock.held
        assert store.get(key)

    assert not store.get(key)


def test_second_use_of_a_lock_fails_and_leaves_the_first_alone(store: Store, key: str) -> None:
    context = store.lock(key)

    with context as lock:
        with pytest.raises(RuntimeError, match="already used"), context:
            pass
        assert lock.held

    with pytest.raises(RuntimeError, match="already used"), context:
        pass
    assert not store.exists(key)


def test_follower_leads_after_the_leader_closes(healthy: Cluster, connect: Connect, store: Store, key: str) -> None:
    first = store.elect(key, ttl=600)
    until(lambda: first.is_leader)
    fence, second = first.fence, connect(healthy.addresses).elect(key)
    first.close()
    until(lambda: second.is_leader)
    assert fence and second.fence and second.fence > fence and not first.is_leader


def test_leader_resigns_if_its_work_fails(healthy: Cluster, key: str) -> None:
    seen: list[object] = []

    def work(lock: Lock) -> None:
        seen.append(lock.fence)
        assert len(seen) > 1
        seen.append(lock.sleep(600))

    with healthy.connect().elect(key, work, ttl=600):
        until(lambda: len(set(seen)) == 2)
    until(lambda: seen[2:] == [False])


def test_async_work_is_cancelled_if_the_lock_is_lost(healthy: Cluster, key: str) -> None:
    store = healthy.connect_async()

    async def lead() -> None:
        ended = asyncio.Event()

        async def work(_: Lock) -> None:
            try:
                await store.put(key, "another")
                await asyncio.sleep(600)
            finally:
                ended.set()

        async with store, store.elect(key, work, ttl=1.5) as election:
            await asyncio.wait_for(ended.wait(), 30)
            assert not election.is_leader

    asyncio.run(lead())


@pytest.mark.parametrize("program", ["""
    store = a3_store.connect()
    election = store.elect(key, ttl=600)
    while not election.is_leader:
        time.sleep(0.01)
    with store.lock(key + "b", ttl=600):
        for change in store.watch(key):
            os.kill(os.getpid(), signal.SIGINT)
    """, """
    async def main():
        async with a3_store.connect_async() as store, store.lock(key, ttl=600):
            store.elect(key, ttl=600)
            async for change in store.watch(key + "quiet"):
                os.kill(os.getpid(), signal.SIGINT)
    asyncio.run(main())
    """], ids=["blocking", "async"])
def test_ctrl_c_frees_the_locks(healthy: Cluster, key: str, program: str) -> None:
    # If the tests run in the background of a script, the program inherits an ignored SIGINT.
    as_in_a_terminal = "signal.signal(signal.SIGINT, signal.default_int_handler)"
    assert "KeyboardInterrupt" in run(healthy, key, as_in_a_terminal + textwrap.dedent(program)).stderr
    assert not list(healthy.connect().keys(key))


def test_child_leaves_the_locks_and_watches_of_its_parent_alone(healthy: Cluster, key: str) -> None:
    done = run(healthy, key, """
        with a3_store.connect() as store, store.lock(key) as lock:
            flags, watch = store.mirror(key + "flag"), store.watch(key + "flag")
            next(watch)
            if not os.fork():
                signal.alarm(50)
                store.put(key + "flag", "on")
                while not flags:
                    time.sleep(0.01)
                sys.exit(lock.held)
            assert os.wait()[1] == 0 and store.exists(key) and next(watch).value == b"on"
        """)
    assert done.returncode == 0, done.stderr


def test_import_loads_no_http_library(healthy: Cluster) -> None:
    assert run(healthy, "", "print({'aiohttp', 'urllib3'} & set(sys.modules))").stdout == "set()\n"

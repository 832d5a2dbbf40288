"""The writes that follow a lost response, frozen clocks, and slow uploads."""

import asyncio
import socket
from collections.abc import Iterator

import pytest
from both import Connect
from freezegun import freeze_time  # type: ignore[import-not-found, unused-ignore]

import a3_store
from a3_store import StoreError
from a3_store.testing import Cluster


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(nodes=1) as cluster:
        yield cluster


@pytest.fixture
def silent() -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def test_held_writes_keep_their_order_if_one_is_canceled(cluster: Cluster, key: str, caplog: pytest.LogCaptureFixture) -> None:
    async def count() -> list[int]:
        async with a3_store.connect_async(cluster.addresses, timeout=30) as store:
            await store.put(key, "0")
            tasks = [asyncio.create_task(store.add(key)) for _ in range(401)]
            await asyncio.sleep(0)
            tasks.pop(5).cancel()
            return await asyncio.gather(*tasks)

    cluster.drop(1)
    sums = asyncio.run(count())

    assert sums[:255] == list(range(1, 256))
    assert max(sums) == 400
    assert "earlier write" in caplog.text


def test_stalled_queue_fails_with_the_reason(silent: str, key: str) -> None:
    async def save() -> list[str | BaseException]:
        async with a3_store.connect_async(silent, timeout=0.5) as store:
            with pytest.raises(StoreError):
                await store.put(key, "0")
            return await asyncio.gather(*(store.put(key, "1") for _ in range(20)), return_exceptions=True)

    last = asyncio.run(save())[-1]

    assert isinstance(last, StoreError)
    assert "earlier write" in str(last)
    assert not last.may_be_applied


def test_key_is_held_only_in_its_own_cluster(cluster: Cluster, healthy: Cluster, connect: Connect, key: str) -> None:
    cluster.drop(1)
    connect(cluster.addresses, timeout=500, attempt_timeout=500).put(key, "held for longer than a test may take")

    assert connect(healthy.addresses, timeout=30).put(key, "free")


@pytest.mark.parametrize("date", ["2001-01-01", "2101-01-01"])
def test_writes_finish_during_and_after_frozen_time(cluster: Cluster, connect: Connect, key: str, date: str) -> None:
    with freeze_time(date):
        store = connect(cluster.addresses, timeout=30)
        store.put(key, "0")
        cluster.drop(1)
        store.put(key, "1")

    assert connect(cluster.addresses, timeout=30).add(key) == 2


def test_held_write_finishes_in_a_frozen_event_loop(cluster: Cluster, key: str) -> None:
    async def count() -> int:
        async with a3_store.connect_async(cluster.addresses, timeout=30) as store:
            await store.put(key, "0")
            cluster.drop(1)
            await store.put(key, "1")
            return await store.add(key)

    with freeze_time("2001-01-01"):
        assert asyncio.run(count()) == 2


def test_only_a_large_upload_names_attempt_timeout(silent: str, connect: Connect) -> None:
    store = connect(silent, timeout=0.3)

    assert "attempt_timeout" in str(pytest.raises(StoreError, store.put, "large", "x" * 500_000).value)
    assert "attempt_timeout" not in str(pytest.raises(StoreError, store.put, "small", "x").value)
